"""Earlier releases, taken from the git history, and lab daemons that run them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

import pytest

from swarmctl.lab import processes
from swarmctl.lab.cluster import Lab

PROJECT = Path(__file__).resolve().parents[3]

# The commits of the releases.
V0_1_INITIAL = "f8a804e"  # also called 0.1.0
V0_1 = "b3cab31"
V0_2 = "bd1c1e4"
V0_3 = "5dc0dcb6"
V0_4 = "45639281"
V0_5 = "30a853f2"
V0_6 = "e59a49f5"
V0_7 = "3d811896"
V0_8 = "babed8ae"
V0_9 = "1ed5234f"
V0_10 = "148a983b"
V0_11 = "f2215ad6"
V0_12 = "2896ed31"
V0_13 = "2cfb66c5"
LAST = V0_13

_WITHOUT_PROCESS_GROUP = {V0_1_INITIAL, V0_1, V0_2, V0_3, V0_4, V0_5}
_UNKNOWN_OPTIONS = {V0_1_INITIAL: ("--engine", "--api-addr", "--share")}
"""What the lab passes to daemons, and a release does not know."""


@dataclass(frozen=True)
class Release:
    commit: str
    source: Path

    @classmethod
    def extract(cls, commit: str, directory: Path) -> Release:
        """Write the source of a release, with its generated code, to a new directory."""
        archive = subprocess.run(
            ["git", "archive", commit], cwd=PROJECT, capture_output=True, check=False
        )
        if archive.returncode:
            pytest.skip(
                f"needs commit {commit}, which this checkout lacks: clone the whole history"
            )
        directory.mkdir()
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        for script in sorted(directory.glob("deploy/build_*.py")):
            subprocess.run([sys.executable, script], cwd=directory, check=True)
        return cls(commit, directory)

    @property
    def python(self) -> tuple[str, ...]:
        """The command for a Python that imports this release, as its child processes do."""
        return "env", "-C", str(self.source), f"PYTHONPATH={self.source}", sys.executable

    def swarm(self, lab: Lab, host: str, *words: str) -> str:
        """Run this release's ``swarm`` command, which must succeed."""
        package = "swarmctl" if (self.source / "swarmctl").is_dir() else "swarm"
        main = f"from {package}.cli.main import main; main()"
        result = lab.run(host, *self.python, "-c", main, *words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def process(self, lab: Lab, host: str, *words: str) -> str:
        """Run a command that is now under ``swarm process``, which must succeed."""
        group = () if self.commit in _WITHOUT_PROCESS_GROUP else ("process",)
        return self.swarm(lab, host, *group, *words)

    @contextmanager
    def daemons(self) -> Iterator[None]:
        """Make the daemons that labs start in this block run this release."""
        current, unknown = processes.command, _UNKNOWN_OPTIONS.get(self.commit, ())

        def command(lab, host: str, argv: Sequence[str]) -> list[str]:
            if "agent" in argv:
                known = [
                    word
                    for before, word in pairwise(argv)
                    if word not in unknown and before not in unknown
                ]
                argv = [*self.python, *known]
            return current(lab, host, argv)

        with patch.object(processes, "command", command):
            yield


def source_of(lab: Lab, host: str) -> Path:
    """Return the directory from which the daemon of a host has its code."""
    (pid,) = processes.find_module(lab.state, host, "agent")
    variables = Path(f"/proc/{pid}/environ").read_text().split("\0")
    found = [each.partition("=")[2] for each in variables if each.startswith("PYTHONPATH=")]
    return Path(found[0].partition(os.pathsep)[0]) if found else PROJECT


def upgrade(lab: Lab, host: str) -> None:
    """Do what the package does: stop the old daemon, and start the new one."""
    _restart(lab, host)
    assert source_of(lab, host) == PROJECT


def downgrade(lab: Lab, host: str, release: Release) -> None:
    with release.daemons():
        _restart(lab, host)
    assert source_of(lab, host) == release.source


def stop(lab: Lab, host: str) -> None:
    """Stop a daemon as a service manager does, and wait for its end."""
    stopped = lab.kill(host, number=signal.SIGTERM)
    processes.wait_until(
        lambda: not any(map(processes.start_time, stopped)),
        seconds=30,
        what=f"the daemon of {host} does not end",
    )


def _restart(lab: Lab, host: str) -> None:
    stop(lab, host)
    lab.start(host)
