"""A running cluster is upgraded from the last release and goes back, one node at a time: no packet and no write is lost."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest
from support.cluster import PROGRAM, Cluster
from support.labs import clean_lab
from support.majority import MANAGERS, await_managers, await_writes, leader_of, others
from support.releases import LAST, Release, downgrade, source_of, upgrade
from support.waiting import eventually
from support.writer import Writer, check

pytestmark = [pytest.mark.lab, pytest.mark.long]

HOSTS = (*MANAGERS, "w1")


@pytest.mark.timeout(900)
def test_upgrade_and_go_back(tmp_path: Path) -> None:
    """The leader comes last, as the documentation says; traffic crosses all nodes meanwhile."""
    release = Release.extract(LAST, tmp_path / LAST)
    with clean_lab("upg") as lab:
        with release.daemons():
            lab.up(managers=len(MANAGERS), workers=1)
        cluster = Cluster(lab)
        assert all(source_of(lab, host) == release.source for host in HOSTS)
        cluster.network("blue")
        cluster.swarm(
            *("m1", "service", "create", "--name", "shop", "--network", "blue", "-p", "8080:8080"),
            *("--constraint", "node.hostname==w1", "--", *PROGRAM, "serve", "8080"),
        )
        tasks = partial(cluster.swarm, "m1", "service", "ps", "-q", "--no-trunc", "shop")
        task = eventually(tasks, bool)
        pings = []

        def answered(host: str, name: str) -> list[int]:
            output = cluster.swarm(host, "logs", name)
            return [int(n) for n in re.findall(r"from .* icmp_seq=(\d+) ttl", output)]

        with Writer(lab, MANAGERS, "new").running() as ledger:
            for name, install in (("old", upgrade), ("new", partial(downgrade, release=release))):
                # The other release takes over containers that this one has started.
                address = cluster.serve("w1", name, "blue")
                for host in MANAGERS:
                    run = ("run", "-d", "--name", f"to-{name}", "--network", "blue")
                    cluster.swarm(host, *run, "--", "ping", "-n", "-i", "0.1", address)
                    pings.append((host, f"to-{name}"))
                for ping in pings:  # the first requests may leave before gossip has arrived
                    eventually(partial(answered, *ping), bool)
                leader = leader_of(lab, "m1")
                for host in (*others(leader), leader, "w1"):
                    await_writes(ledger, 3)
                    install(lab, host)
                    await_managers(lab, host if host in MANAGERS else leader, len(MANAGERS))
                await_writes(ledger, 3)
                lab.await_ready("m1", len(HOSTS))
                for target in (name, "shop", lab.state.require("m2").address):
                    assert cluster.eventually_fetches("m3", "blue", f"http://{target}:8080/")
        assert tasks() == task
        for host in MANAGERS:
            check(lab, host, ledger)

        for ping in pings:
            before = len(answered(*ping))
            numbers = eventually(partial(answered, *ping), lambda now, old=before: len(now) > old)
            lost = set(range(min(numbers), max(numbers))) - set(numbers)
            assert not lost, f"{ping} has lost packets"
