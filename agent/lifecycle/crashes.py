"""Detects that the daemon keeps dying, from a record of its starts in the run directory.

A clean stop deletes the record, and so does a start by the operator. Times are those of the
monotonic clock, which lasts as long as that directory.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

STARTS_FILE: Final = "daemon.starts"
RESTARTS_FILE: Final = "daemon.restarts"
"""Holds systemd's count of automatic restarts at the previous start that followed a crash."""

SYSTEMD_TIMEOUT: Final = 10.0

SHORT_RUN: Final = 60.0
"""Seconds from one start to the next below which a run counts as failed."""

LOOP_RUNS: Final = 3
"""Number of consecutive failed runs that make a crash loop."""


@dataclass(frozen=True, slots=True)
class Crashes:
    """The latest starts since the daemon last stopped cleanly, including the current one."""

    starts: tuple[float, ...] = ()

    @property
    def is_repeated(self) -> bool:
        """Whether the daemon has crashed, and its next run has failed too."""
        return len(self.starts) > 2 and self._runs[-1] < SHORT_RUN

    @property
    def is_loop(self) -> bool:
        return len(self._runs) == LOOP_RUNS and max(self._runs) < SHORT_RUN

    @property
    def probation(self) -> float:
        """Seconds for which the current run must last to count as recovered."""
        if not self.is_repeated:
            return 0.0
        return 2 * max(run for run in self._runs if run < SHORT_RUN)

    @property
    def _runs(self) -> list[float]:
        return [later - earlier for earlier, later in itertools.pairwise(self.starts)]


def read_crashes(run_dir: Path) -> Crashes:
    """Return the record as a daemon that starts now sees it. A damaged one counts as empty."""
    try:
        earlier = [float(word) for word in (run_dir / STARTS_FILE).read_bytes().split()]
    except (OSError, ValueError):
        earlier = []
    return Crashes((*earlier[-LOOP_RUNS:], time.monotonic()))


def record_start(run_dir: Path) -> Crashes:
    crashes = read_crashes(run_dir)
    with contextlib.suppress(OSError):  # A full disk must not keep the daemon from starting.
        (run_dir / STARTS_FILE).write_text(" ".join(map(str, crashes.starts)))
    return crashes


def forget_crashes(run_dir: Path) -> None:
    for name in (STARTS_FILE, RESTARTS_FILE):
        (run_dir / name).unlink(missing_ok=True)


def forget_crashes_if_started_by_hand(run_dir: Path) -> None:
    """Delete the record unless this start is one of systemd's automatic restarts.

    In a crash loop, 'systemctl restart' rarely finds a running daemon that could stop cleanly.
    """
    if not (run_dir / STARTS_FILE).exists() or (count := _count_restarts()) is None:
        return
    previous = 0
    with contextlib.suppress(OSError, ValueError):
        previous = int((run_dir / RESTARTS_FILE).read_bytes())
    # systemd resets its count at some manual starts, and leaves it unchanged at others.
    if count in {0, previous}:
        forget_crashes(run_dir)
    with contextlib.suppress(OSError):
        (run_dir / RESTARTS_FILE).write_text(str(count))


def _count_restarts() -> int | None:
    """Return systemd's count of automatic restarts, or None if it has not started this daemon."""
    invocation = os.environ.get("INVOCATION_ID")
    if not invocation:
        return None
    command = ["systemctl", "show", "--property=InvocationID,NRestarts", "swarm.service"]
    with contextlib.suppress(OSError, subprocess.SubprocessError, LookupError, ValueError):
        output = subprocess.check_output(
            command, text=True, stderr=subprocess.DEVNULL, timeout=SYSTEMD_TIMEOUT
        )
        unit = dict(line.split("=", 1) for line in output.splitlines())
        if unit["InvocationID"] == invocation:
            return int(unit["NRestarts"])
    return None
