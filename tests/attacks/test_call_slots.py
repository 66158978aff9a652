"""Attack: a stranger begins so many calls that the manager has no capacity left for the nodes."""

from __future__ import annotations

import pytest
from support.lab.cluster import Cluster
from support.security.stranger import attack

pytestmark = pytest.mark.lab


@pytest.mark.long
def test_nodes_are_served_during_the_attack(cluster: Cluster) -> None:
    cluster.network("slots")
    with attack(cluster, "w3", "calls", 40_000):
        cluster.swarm("w1", "process", "run", "--rm", "--network", "slots", "--", "true")
    cluster.remove_network("slots")
