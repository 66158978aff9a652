import pytest
from support.managers.scheduling.simulated_swarm import running_world


@pytest.fixture
def world():
    """Three nodes and a scheduler in virtual time.

    The simulation's checks apply to every commit.
    """
    with running_world() as made:
        yield made
