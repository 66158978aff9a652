"""A node of an outdated release is refused: the real dispatcher and scheduler in virtual time."""

import pytest
from support.managers.scheduling.dispatched import DispatchedSwarm
from support.managers.scheduling.queries import running, seconds_until
from support.managers.scheduling.simulated_swarm import running_world

from manager.dispatcher.sessions import MAX_HOLD
from swarm.model import NodeState
from swarm.util.durations import SECOND

HOLD = MAX_HOLD // SECOND


@pytest.fixture
def swarm():
    with running_world(nodes=5) as world:
        made = DispatchedSwarm(world)
        yield made
        made.resign()


def status(swarm):
    return swarm.world.store.view.nodes.require("n5").status


def elsewhere(swarm):
    return sum(task.node_id != "n5" for task in running(swarm.world))


def test_it_keeps_its_tasks_for_as_long_as_it_asks_for_a_session(swarm):
    for _ in range(3):
        reason = swarm.refuse("n5")
        swarm.world.run(HOLD - 5)
        assert (status(swarm).state, status(swarm).message) == (NodeState.DISCONNECTED, reason)
    assert "has Overswarm 0.1.0" in reason
    swarm.connect("n5")
    swarm.world.run(5)
    assert (status(swarm).state, status(swarm).message) == (NodeState.READY, "")
    assert swarm.replaced() == 0


def test_a_new_leader_waits_for_it_too(swarm):
    reason = swarm.refuse("n5")
    swarm.resign()
    swarm.lead()
    swarm.world.run(HOLD - 20)
    assert (status(swarm).message, swarm.replaced()) == (reason, 0)


def test_its_tasks_are_replaced_once_it_has_fallen_silent(swarm):
    swarm.refuse("n5")
    swarm.world.run(HOLD - 5)
    assert seconds_until(swarm.world, lambda: elsewhere(swarm) == 5) < 20
    assert status(swarm).state is NodeState.DOWN


def test_a_drain_replaces_its_tasks_only_after_they_have_ended(swarm):
    swarm.refuse("n5")
    swarm.drain("n5")
    swarm.world.run(HOLD - 20)
    assert elsewhere(swarm) == 4
    swarm.connect("n5")
    assert seconds_until(swarm.world, lambda: elsewhere(swarm) == 5) < 20


def test_a_node_that_was_given_up_stays_down(swarm):
    swarm.lose("n5")
    reason = swarm.refuse("n5")
    assert (status(swarm).state, status(swarm).message) == (NodeState.DOWN, reason)
