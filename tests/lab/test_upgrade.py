"""A cluster with the example application is upgraded from the last release and goes back.

No request fails, no task restarts, and no packet, row or write to the store is lost.
"""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest
from support.application.installation import site_on
from support.docker.mixed import engine_lab
from support.lab.cluster import PROGRAM, Cluster
from support.lab.majority import MANAGERS, await_managers, await_writes, leader_of, others
from support.lab.mesh_connections import open_connections
from support.lab.releases import LAST, Release, downgrade, source_of, upgrade
from support.lab.writer import Ledger, Writer, check
from support.waiting import eventually

from swarmctl.lab.engine import destroy_engines, start_engines

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release]

HOSTS = (*MANAGERS, "w1")


@pytest.fixture
def release(tmp_path: Path) -> Release:
    return Release.extract(LAST, tmp_path / LAST)


@pytest.fixture
def site(release):
    with engine_lab("upg") as lab:
        with release.daemons():
            lab.up(managers=len(MANAGERS), workers=1)
        assert all(source_of(lab, host) == release.source for host in HOSTS)
        engines = start_engines(lab, HOSTS)
        try:
            web = {"deploy": {"update_config": {"parallelism": 0}}}  # saves time
            with site_on(lab, web=web) as site:
                site.install()
                yield site
        finally:
            destroy_engines(engines.values())


@pytest.mark.timeout(1200)
def test_upgrade_and_go_back(site, release) -> None:
    """The leader comes last, as the documentation says; traffic crosses all nodes meanwhile."""
    lab, stack, cluster = site.lab, site.stack, Cluster(site.lab)
    # The application has no containers without an image.
    cluster.network("blue")
    cluster.swarm(
        *("m1", "service", "create", "--name", "plain", "--network", "blue", "-p", "8081:8080"),
        *("--constraint", "node.hostname==w1", "--", *PROGRAM, "serve", "8080"),
    )
    plain_tasks = partial(cluster.swarm, "m1", "service", "ps", "-q", "--no-trunc", "plain")
    plain_task = eventually(plain_tasks, bool)
    pings, ledger = [], Ledger()

    def answered(host: str, name: str) -> list[int]:
        output = cluster.swarm(host, "process", "logs", name)
        return [int(n) for n in re.findall(r"from .* icmp_seq=(\d+) ttl", output)]

    def replace_daemons(name: str, install) -> None:
        # The other release takes over containers that this one has started.
        tasks, address = stack.running(), cluster.serve("w1", name, "blue")
        for host in MANAGERS:
            run = ("process", "run", "-d", "--name", f"to-{name}", "--network", "blue")
            cluster.swarm(host, *run, "--", "ping", "-n", "-i", "0.1", address)
            pings.append((host, f"to-{name}"))
        for ping in pings:  # the first requests may leave before gossip has arrived
            eventually(partial(answered, *ping), bool)
        leader = leader_of(lab, "m1")
        with (
            Writer(lab, MANAGERS, name, ledger, attachable=False).running(),
            open_connections(lab, HOSTS, 8081),
        ):
            for host in (*others(leader), leader, "w1"):
                await_writes(ledger, 3)
                install(lab, host)
                await_managers(lab, host if host in MANAGERS else leader, len(MANAGERS))
            await_writes(ledger, 3)
        lab.await_ready("m1", len(HOSTS))
        for target in (name, "plain"):
            assert cluster.eventually_fetches("m3", "blue", f"http://{target}:8080/")
        assert stack.running() == tasks

    with site.client.undisturbed():
        replace_daemons("old", upgrade)
        stack.deploy("2")
        stack.await_update("web")
        replace_daemons("new", partial(downgrade, release=release))
        stack.back_up()
    assert site.client.requests[-1].release == "2"
    site.check_dumps()
    assert plain_tasks() == plain_task
    for host in MANAGERS:
        check(lab, host, ledger)

    for ping in pings:
        before = len(answered(*ping))
        numbers = eventually(partial(answered, *ping), lambda now, old=before: len(now) > old)
        lost = set(range(min(numbers), max(numbers))) - set(numbers)
        assert not lost, f"{ping} has lost packets"
