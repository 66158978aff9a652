"""Labs for tests: a name of their own in every process, and nothing left of them afterwards."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support import forks
from swarmctl.lab import processes
from swarmctl.lab.cluster import Lab
from swarmctl.lab.leftovers import find_leftovers

SWARM = Path(__file__).with_name("swarm_command.py")


class ForkingLab(Lab):
    """Runs ``swarm`` commands as forks of one process, which takes a fifth of the CPU time."""

    def run(
        self, host: str, *argv: str, timeout: float = 60.0, stdin: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        if argv[0] != "swarm":
            return super().run(host, *argv, timeout=timeout, stdin=stdin)
        state = self.state
        state.require(host)
        return forks.run(
            SWARM,
            *(str(state.netns(host)), str(state.uts(host)), *argv[1:]),
            environment=processes.environment(state, host),
            stdin=stdin or "",
            timeout=timeout * processes.TIMEOUT_FACTOR,
        )


@contextmanager
def clean_lab(purpose: str) -> Iterator[Lab]:
    """Provide a lab that must leave nothing behind; ``purpose`` has up to 5 letters."""
    if os.geteuid() != 0:
        pytest.skip("needs root: makes network namespaces")
    lab = ForkingLab(f"{purpose}{os.getpid()}")
    try:
        yield lab
    finally:
        lab.down()
    assert find_leftovers(lab.name) == []
