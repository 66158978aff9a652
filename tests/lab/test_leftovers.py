"""Taking a lab down in the middle of everything."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarmctl.lab.leftovers import find_leftovers

pytestmark = pytest.mark.lab


@pytest.mark.long
def test_running_containers_go_with_the_lab() -> None:
    """Their monitors are found despite having their own namespaces and environment."""
    with clean_lab("left") as lab:
        lab.up(managers=1, workers=0)
        cluster = Cluster(lab)
        cluster.network("net")
        cluster.serve("m1", "web", "net")
        assert any("conmon" in line for line in find_leftovers(lab.state.name))


def test_a_lab_collects_its_daemons_and_no_other_children() -> None:
    """``subprocess`` reports 0 for a child whose exit status somebody else has collected."""
    with subprocess.Popen(["sh", "-c", "exit 7"]) as other:
        os.waitid(os.P_PID, other.pid, os.WEXITED | os.WNOWAIT)
        with clean_lab("reap") as lab:
            lab.forks_daemons = False
            lab.build(["m1", "w1"])
            killed, removed = (Path(f"/proc/{host.pid}") for host in lab.state.hosts.values())
            lab.kill("m1")
            assert (killed.exists(), removed.exists()) == (False, True)
        assert not removed.exists()
    assert other.returncode == 7
