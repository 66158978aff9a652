"""``swarm trace`` on real daemons: a path that works, and faults that need no broken network."""

from __future__ import annotations

import pytest
from support.lab import services
from support.lab.cluster import Cluster
from support.lab.traces import trace

from swarmctl.diagnose.trace import trace as follow
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab


def test_a_path_is_followed_to_the_listening_process(cluster: Cluster) -> None:
    """Covers names, addresses, a port without a listener, and a worker's partial view."""
    cluster.network("tr-a")
    address = cluster.serve("w1", "tr-web", "tr-a")
    cluster.swarm(
        "w2", "process", "run", "-d", "--name", "tr-client", "--network", "tr-a", "sleep", "100"
    )
    wait_until(
        lambda: first_fault(cluster, "m1", "tr-web", 8080) == "",
        seconds=20,
        what="the name does not spread",
    )
    found = trace(cluster, "tr-client", address, "--port", "8080")
    assert found["Works"], found
    hops = {hop["Name"]: hop["Text"] for hop in found["Hops"]}
    assert "w2 and w1" in hops["underlay"]
    assert "accepts connections to port 8080" in hops["process"]
    assert first_fault(cluster, "m1", "tr-web", 81) == "not-listening"
    assert first_fault(cluster, "m1", "tr-nobody") == "unknown-name"
    with cluster.lab.client("w2") as client:
        seen_by_worker = {hop.status for hop in follow(client, "tr-client", "tr-web").hops}
    assert seen_by_worker == {"ok", "unknown"}
    cluster.remove("w1", "tr-web")
    cluster.remove("w2", "tr-client")
    cluster.remove_network("tr-a")


def first_fault(cluster: Cluster, host: str, target: str, port: int = 0) -> str:
    """Return the fault that a trace finds, without starting a command."""
    with cluster.lab.client(host) as client:
        failure = follow(client, "tr-client", target, port).failure
    return "" if failure is None else failure.fault


@pytest.mark.long
def test_names_and_networks_that_do_not_fit(cluster: Cluster) -> None:
    """Covers duplicate names, and containers on another network or a non-attachable one."""
    for name in ("tr-b", "tr-c"):
        cluster.network(name)
    cluster.swarm("m1", "network", "create", "tr-closed")
    for host, name, network in (
        ("w1", "tr-one", "tr-b"),
        ("w1", "tr-twin", "tr-b"),
        ("w2", "tr-twin", "tr-b"),
        ("w2", "tr-other", "tr-c"),
    ):
        cluster.swarm(
            host, "process", "run", "-d", "--name", name, "--network", network, "sleep", "100"
        )
    service = services.make(cluster, "tr-service", "tr-closed")
    assert trace(cluster, "tr-one", "tr-service")["Fault"] == "not-running"
    service.reach("RUNNING", *service.place("w2"))
    assert trace(cluster, "tr-one", "tr-twin")["Fault"] == "duplicate-name"
    assert trace(cluster, "tr-one", "tr-other")["Fault"] == "other-network"
    assert trace(cluster, "tr-one", "tr-service")["Fault"] == "not-attachable"
    service.remove()
    cluster.remove("w1", "tr-one", "tr-twin")
    cluster.remove("w2", "tr-twin", "tr-other")
    cluster.remove_network("tr-b", "tr-c", "tr-closed")
