"""A cluster of slow nodes recovers from a partition, and still notices a dead host."""

from __future__ import annotations

import gc

import pytest
from support.gossip.overload import BudgetedSimulation


def recover(sim: BudgetedSimulation, cut_off: int, seconds: float) -> None:
    """Cut some nodes off and heal the partition. The cluster must converge, and stay so."""
    hosts = sim.living()
    sim.partition(hosts[:cut_off], hosts[cut_off:])
    sim.run(40.0)
    assert sim.deaths() >= cut_off * (len(hosts) - cut_off) // 2
    sim.heal()
    for _ in range(round(seconds / 5)):
        sim.run(5.0)
        if not sim.problems():
            break
    assert not sim.problems()
    deaths = sim.deaths()
    sim.run(20.0)
    assert sim.deaths() == deaths


@pytest.mark.long
@pytest.mark.parametrize(("share", "seconds"), [(0.02, 45.0), (0.004, 180.0)])
def test_slow_cluster_recovers_from_a_partition(share: float, seconds: float) -> None:
    """At the smaller share, the probes of an idle node alone take a quarter of its CPU time."""
    sim = BudgetedSimulation(1, share=share)
    sim.populate(40, entries=4, tombstones=4)
    recover(sim, 5, seconds)


@pytest.mark.long
@pytest.mark.release
@pytest.mark.timeout(1800)
def test_thousand_slow_nodes_recover_from_a_partition() -> None:
    gc.disable()  # searching the tables of all nodes would take most of the time
    try:
        sim = BudgetedSimulation(1, share=0.05)
        sim.populate(1000, entries=1, tombstones=0)
        recover(sim, 5, 45.0)
    finally:
        gc.enable()


@pytest.mark.long
def test_slow_cluster_notices_a_dead_host_within_15_seconds() -> None:
    sim = BudgetedSimulation(1, share=0.02)
    hosts = sim.populate(40, entries=4, tombstones=4)
    sim.kill(hosts[7])
    sim.converge(15.0)
    assert sim.deaths() == len(hosts) - 1
