"""Attack: one address occupies all connections for nodes that want to join."""

from __future__ import annotations

import pytest
from support.lab.cluster import Cluster
from support.security.stranger import attack

pytestmark = pytest.mark.lab


@pytest.mark.long
def test_others_can_join_during_the_attack(cluster: Cluster) -> None:
    address = cluster.lab.state.require("m1").address
    token = cluster.swarm("m1", "join-token", "--quiet", "worker").strip()
    outdated = token[: token.rindex("-")] + "-" + "0" * 25
    with attack(cluster, "w2", "connections", 520):
        # It reaches the last step of joining, and changes nothing.
        refusal = cluster.refused("w3", "join", "--token", outdated, address)
    assert "replaced by a newer token" in refusal
