"""A running cluster is upgraded from the last release, one node at a time: no packet and no write is lost."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from support.cluster import Cluster
from support.labs import clean_lab
from support.majority import MANAGERS, await_managers, await_writes, leader_of, others
from support.releases import LAST, Release, source_of, upgrade
from support.writer import Writer, check

pytestmark = [pytest.mark.lab, pytest.mark.long]

WORKERS = ("w1", "w2")


@pytest.mark.timeout(400)
def test_upgrade_one_node_at_a_time(tmp_path: Path) -> None:
    """The leader comes last, as the documentation says; traffic crosses all nodes meanwhile."""
    release = Release.extract(LAST, tmp_path / LAST)
    with clean_lab("upg") as lab:
        with release.daemons():
            lab.up(managers=len(MANAGERS), workers=len(WORKERS))
        cluster = Cluster(lab)
        assert all(source_of(lab, host) == release.source for host in (*MANAGERS, *WORKERS))
        cluster.network("blue")
        address = cluster.serve("w1", "web", "blue")
        for host in (*MANAGERS, "w2"):
            ping = ("ping", "-n", "-O", "-i", "0.1", address)
            cluster.swarm(host, "run", "-d", "--name", "ping", "--network", "blue", "--", *ping)
        leader = leader_of(lab, "m1")
        with Writer(lab, MANAGERS, "new").running() as ledger:
            for host in (*others(leader), leader, *WORKERS):
                await_writes(ledger, 3)
                upgrade(lab, host)
                await_managers(lab, host if host in MANAGERS else leader, len(MANAGERS))
            await_writes(ledger, 3)
            # A container on an upgraded node is known everywhere, and the reverse.
            assert cluster.eventually_fetches("w2", "blue", "http://web:8080/")
        assert "that ran before the upgrade" in cluster.swarm("w2", "info")
        for host in MANAGERS:
            check(lab, host, ledger)
        for host in (*MANAGERS, "w2"):
            answers = cluster.swarm(host, "logs", "ping")
            assert len(re.findall(r"ttl=", answers)) > 50
            assert "no answer" not in answers, f"{host} has lost packets:\n{answers[-2000:]}"
