"""Decides whether the manager process that an earlier daemon started is hung.

A manager listens on its liveness socket once it has loaded, and answers there even without its disk
or a quorum. Time is counted in samples, so a pause of the whole host does not count.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Final

from agent.lifecycle.processes import readable
from swarm.contract import MANAGER_LIVENESS_SOCKET
from swarm.net.sockets import connect_unix

SAMPLE_SECONDS: Final = 1.0

IDLE_SAMPLES: Final = 15
"""Number of samples after which a silent manager is hung if none of its threads was running."""

BUSY_SAMPLES: Final = 60
"""Number of samples after which a silent manager is hung even though it was running."""

# Thread states in proc_pid_stat(5).
_RUNNING: Final = "R"
_WAITING_FOR_DISK: Final = "D"
_STOPPED: Final = "T"


class Silence:
    """Counts the samples in which a manager has not answered."""

    def __init__(self) -> None:
        self._idle = 0
        self._busy = 0

    def add(self, thread_states: Collection[str]) -> None:
        """Count a sample, unless a thread waits for a disk: it may hold the interpreter's lock."""
        if _WAITING_FOR_DISK in thread_states:
            return
        if _RUNNING in thread_states:
            self._busy += 1
        else:
            self._idle += 1

    @property
    def is_too_long(self) -> bool:
        return self._idle >= IDLE_SAMPLES or self._busy >= BUSY_SAMPLES


async def is_hung(pid: int, run_dir: Path) -> bool:
    """Wait until the manager answers, or has been silent for too long. Loading has no limit."""
    silence = Silence()
    while not silence.is_too_long:
        try:
            probe = await connect_unix(run_dir / MANAGER_LIVENESS_SOCKET)
        except OSError:  # It is still loading.
            await asyncio.sleep(SAMPLE_SECONDS)
            if _STOPPED in (states := _thread_states(pid)):
                silence.add(states)
            continue
        with probe:
            while not silence.is_too_long:
                if await readable(probe.fileno(), within=SAMPLE_SECONDS):
                    return False
                silence.add(_thread_states(pid))
    return True


def _thread_states(pid: int) -> set[str]:
    states = set()
    with contextlib.suppress(OSError):  # The process has ended.
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                stat = (thread / "stat").read_text(encoding="ascii", errors="replace")
                states.add(stat.rpartition(")")[2].split()[0])
    return states
