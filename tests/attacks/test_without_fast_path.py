"""The attacks with VXLAN packets on nodes whose fast path is turned off.

Elsewhere it is on, as by default.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from attacks.test_tunnel_packets import *  # noqa: F403  # the tests, and their fixture
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.namespaces.conversations import (
    Conversation,
    container_netns,
    restart_with,
    router_netns,
)

from agent.fastpath import underlay
from agent.linux.rtnetlink import RouteSocket
from swarm.linux.netns import in_netns
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """Manager m1 and worker w1 without the fast path, and w2 with it."""
    with clean_lab("slow") as lab:
        lab.build(["m1", "w1", "w2"])
        for host in ("m1", "w1"):
            restart_with(lab, host, fast_path=False)
        lab.form(["m1", "w1", "w2"])
        yield Cluster(lab)


@pytest.fixture(scope="module")
def stranger(cluster: Cluster) -> str:
    return cluster.lab.add_bare("stranger").name


def test_each_node_uses_the_path_that_it_reports(cluster: Cluster) -> None:
    lab, hosts = cluster.lab, ("m1", "w2")
    network_id = cluster.network("paths")
    for host in hosts:
        cluster.swarm(
            host, "process", "run", "-d", "--name", f"on-{host}", "--network", "paths", "sleep",
            "600",
        )  # fmt: skip
    address = cluster.address("w2", "on-w2").partition("/")[0]
    slow, fast = (router_netns(lab, host, network_id) for host in hosts)
    wait_until(
        lambda: (
            not cluster.attempt(
                "m1", "process", "exec", "on-m1", "ping", "-c1", "-W1", address
            ).returncode
        ),
        seconds=30,
        what="the containers do not reach each other",
    )
    with Conversation(
        *(container_netns(lab, each, f"on-{each}") for each in hosts), address
    ) as talk:
        assert talk.bypasses([fast])
        assert not talk.bypasses([slow], attempts=5)
    assert "FastPath: on\n" in cluster.swarm("w2", "info")
    assert "FastPath: off: the daemon's option fast-path is false\n" in cluster.swarm("m1", "info")
    (report,) = json.loads(cluster.attempt("m1", "doctor", "--format", "json").stdout)
    checks = [json.dumps(each) for each in report["Checks"] if each["Name"] == "fastpath"]
    assert "off on m1, w1: the daemon's option" in checks[0]
    assert "1 node on the fast path" in checks[1]

    def is_attached() -> bool:
        with in_netns(lab.state.netns("w2")), RouteSocket() as netlink:
            return bool(underlay.find(netlink)[0])

    assert is_attached()
    cluster.remove("w2", "on-w2")
    cluster.swarm("w2", "leave")
    assert not is_attached()
    assert "clsact" not in lab.run("w2", "tc", "qdisc").stdout
    assert ": fp" not in lab.run("w2", "ip", "link").stdout
