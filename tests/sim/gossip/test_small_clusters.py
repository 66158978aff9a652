"""In a small cluster, no node has to wait for a periodic sync to learn of the others."""

from __future__ import annotations

import pytest
from support.gossip.simulation import Simulation

from agent.gossip import LAN


@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 40), marks=pytest.mark.long)])
def test_nodes_that_join_a_network_together_find_each_other_at_once(seeds: range) -> None:
    """This happens whenever a service starts on a new network."""
    for seed in seeds:
        sim = Simulation(seed, timing=LAN)
        hosts = sim.start_hosts(8, seeds=["10.0.0.1"])
        sim.converge(4.0)
        for host in hosts:
            sim.join(host, "net")
            sim.put(host, "net", host.address, b"x")
        sim.converge(4.0)
