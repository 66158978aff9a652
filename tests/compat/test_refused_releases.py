"""Real nodes from before the previous release are refused, and keep their containers."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.lab.releases import LAST, V0_12, Release, downgrade, upgrade

from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.release, pytest.mark.timeout(500)]

NODES = "{{.Hostname}} {{.Status}} {{.ManagerStatus}} {{.Message}}"


def test_an_outdated_manager_and_worker_are_refused_until_they_are_upgraded(tmp_path):
    """Compatibility with 0.13: Raft tells its managers from those of 0.12 by asking them."""
    last, outdated = (Release.extract(commit, tmp_path / commit) for commit in (LAST, V0_12))
    command = "/bin/sh", "-c", "sleep 900; true", str(tmp_path)
    with clean_lab("relref") as lab:
        cluster = Cluster(lab)

        def await_nodes(*rows: str) -> None:
            def listing() -> str:
                return cluster.attempt("m1", "node", "ls", "--format", NODES).stdout

            wait_until(lambda: all(row in listing() for row in rows), seconds=90, what=listing)

        def tasks() -> list[str]:
            form = "{{.Node}} {{.ID}} {{.DesiredState}}"
            return sorted(cluster.swarm("m1", "service", "ps", "--format", form, "web").split("\n"))

        with last.daemons():
            lab.build(["m1", "m2", "m3", "w1"])
            lab.form(["m1", "m2", "m3", "w1"])
        last.swarm(lab, "m1", "service", "create", "--name=web", "--replicas=4", "--", *command)
        wait_until(lambda: len(running(command)) == 4, seconds=60, what=lambda: str(tasks()))
        before = tasks(), running(command)
        for host in ("m3", "w1"):
            downgrade(lab, host, outdated)
            lab.await_ready("m1", 4)
        for host in ("m2", "m1"):
            upgrade(lab, host)

        await_nodes(
            "m3 Disconnected Unreachable refused: m3 has Overswarm 0.12.0",
            "w1 Disconnected  refused: w1 has Overswarm 0.12.0",
        )
        assert "upgrade it to 0.13.0 first" in cluster.attempt("m1", "doctor").stdout
        assert (tasks(), running(command)) == before

        for host in ("m3", "w1"):
            downgrade(lab, host, last)
        await_nodes("m3 Ready Reachable", "w1 Ready")
        assert (tasks(), running(command)) == before


def running(command: tuple[str, ...]) -> set[str]:
    """Return the IDs of the processes that run a command."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "cmdline").read_bytes() == "\0".join((*command, "")).encode():
                found.add(process.name)
    return found
