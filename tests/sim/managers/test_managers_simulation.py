"""Simulated managers under every kind of fault at once; ``make soak`` runs more seeds.

No invariant breaks, no acknowledged write is lost, and clients see a possible history.
"""

import pytest
from support.harness import seeds
from support.managers import register, scenario


@pytest.mark.parametrize("block", seeds.blocks(quick=3, long=50, size=25))
def test_raft_cores_survive_all_faults(block: range) -> None:
    seeds.run(register.simulate, block, "CORES=1")


@pytest.mark.parametrize("block", seeds.blocks(quick=2, long=20, size=10))
def test_managers_survive_all_faults(block: range) -> None:
    seeds.run(scenario.simulate, block)


def test_an_abandoned_write_is_no_unhandled_error_when_its_manager_stops() -> None:
    scenario.simulate(4939490)
