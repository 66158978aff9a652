"""Attack: a worker that was removed from the cluster still knows its keys."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from support.lab.cluster import Cluster
from support.waiting import eventually

from agent.dataplane.names import TUNNEL_TABLE
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.lab


def keys(cluster: Cluster, host: str) -> list[str]:
    """Return the fingerprints of the gossip keys that a node uses."""
    (status,) = json.loads(cluster.swarm(host, "gossip", "--format", "json"))
    found: list[str] = status["Keys"]
    return found


def remove_w3(cluster: Cluster) -> None:
    with cluster.lab.client("m1") as client:
        (node,) = (
            each.id
            for each in client.nodes()
            if each.description and each.description.hostname == "w3"
        )
    cluster.swarm("m1", "node", "rm", "--force", node)


@pytest.fixture
def removed(cluster: Cluster) -> Iterator[list[str]]:
    """The keys of w3, which was a member for a moment."""
    lab = cluster.lab
    lab.join("w3", lab.state.require("m1").address, lab.tokens("m1")["worker"])
    eventually(lambda: cluster.attempt("w3", "gossip").returncode, 0)  # it starts after the join
    known = keys(cluster, "w3")
    remove_w3(cluster)
    yield known
    cluster.swarm("w3", "leave", "--force")


def test_its_certificate_is_refused_and_its_keys_are_rotated(
    cluster: Cluster, removed: list[str]
) -> None:
    """The first rotation is immediate; three more follow, ten seconds apart."""
    wait_until(
        lambda: all(removed[0] not in keys(cluster, host) for host in ("m1", "w1", "w2")),
        seconds=60,
        what=lambda: f"{keys(cluster, 'm1')} and {removed} have the oldest key in common",
    )
    wait_until(
        lambda: "was removed from this cluster" in cluster.attempt("w3", "info").stdout,
        seconds=60,
        what=lambda: cluster.attempt("w3", "info").stdout,
    )


@pytest.mark.release
def test_after_a_minute_no_node_accepts_its_keys(cluster: Cluster, removed: list[str]) -> None:
    def common() -> set[str]:
        return {key for host in ("m1", "w1", "w2") for key in keys(cluster, host)} & set(removed)

    wait_until(lambda: not common(), seconds=120, what=lambda: str(common()))


@pytest.fixture
def silent(cluster: Cluster) -> Iterator[str]:
    """The address of w3, which shared a network with m1 and does not announce its departure."""
    lab = cluster.lab
    lab.join("w3", lab.state.require("m1").address, lab.tokens("m1")["worker"])
    cluster.network("shared")
    for host in ("m1", "w3"):
        cluster.serve(host, f"{host}-shared", "shared")
    cluster.eventually_fetches("m1", "shared", "http://w3-shared:8080")
    lab.pause("w3")
    yield lab.state.require("w3").address
    lab.resume("w3")
    cluster.swarm("w3", "leave", "--force")
    cluster.remove("m1", "m1-shared")
    cluster.remove_network("shared")


@pytest.mark.long
def test_its_packets_are_rejected_soon(cluster: Cluster, silent: str) -> None:
    """A removed node does not get the grace period of a dead one.

    A dead node's containers may still run, so its packets are accepted for half an hour.
    """
    listing = ("nft", "list", "set", "inet", TUNNEL_TABLE, "senders")
    assert silent in cluster.lab.run("m1", *listing).stdout
    remove_w3(cluster)
    wait_until(
        lambda: silent not in cluster.lab.run("m1", *listing).stdout,
        seconds=120,
        what=lambda: cluster.lab.run("m1", *listing).stdout,
    )
