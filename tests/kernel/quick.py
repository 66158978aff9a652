"""The encrypted demo, adapted to the guest, where each of its forty commands would take seconds.

They and the daemons run as forks of one process, with the same arguments, namespaces and
environment.
"""

from __future__ import annotations

import sys
from unittest import mock

from support.lab.labs import ForkingLab

from swarmctl.cli.main import invoke


def run_demo() -> int:
    """Run ``swarm lab demo --encrypted`` and return its exit status."""
    ForkingLab.forks_daemons = True
    with mock.patch("swarmctl.lab.demo.Lab", ForkingLab):
        return invoke(["lab", "demo", "--encrypted"])


if __name__ == "__main__":
    sys.exit(run_demo())
