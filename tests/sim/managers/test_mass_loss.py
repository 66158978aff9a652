"""The managers lose many nodes at once: the real dispatcher and scheduler in virtual time."""

from dataclasses import replace

import pytest
from support.managers.scheduling.dispatched import DispatchedSwarm
from support.managers.scheduling.queries import seconds_until
from support.managers.scheduling.simulated_swarm import running_world

from manager.dispatcher.mass_loss import is_mass_loss
from swarm.model import NodeRole


@pytest.fixture
def swarm():
    with running_world(nodes=5) as world:
        world.run(0.1)
        made = DispatchedSwarm(world)
        yield made
        made.resign()


def test_the_tasks_of_a_few_nodes_are_replaced_at_once(swarm):
    swarm.lose("n4", "n5")
    assert swarm.replaced() == 2
    swarm.lose("n3")  # most nodes are down now, but they were not lost together
    assert swarm.replaced() == 3


def test_nodes_that_return_one_by_one_keep_their_tasks(swarm):
    swarm.lose("n3", "n4", "n5")
    for node_id in ("n3", "n4", "n5"):
        swarm.world.run(30)
        swarm.connect(node_id)
    swarm.world.run(200)
    assert swarm.replaced() == 0


def test_losing_all_workers_is_a_mass_loss(swarm):
    for node_id in ("n1", "n2", "n3"):
        swarm.world.edit_node(node_id, lambda node: replace(node, role=NodeRole.MANAGER))
    swarm.lose("n4", "n5")
    swarm.world.run(100)
    assert swarm.replaced() == 0


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_nodes_that_stay_away_are_given_up_one_at_a_time(swarm, has_new_leader):
    swarm.lose("n3", "n4", "n5")
    if has_new_leader:
        swarm.resign()
        swarm.lead()
    assert 110 < seconds_until(swarm.world, lambda: swarm.replaced() == 1) < 122
    assert 9 < seconds_until(swarm.world, lambda: swarm.replaced() == 2) < 12
    assert 9 < seconds_until(swarm.world, lambda: swarm.replaced() == 3) < 12


def test_powering_off_drained_nodes_does_not_delay_a_dead_nodes_tasks(swarm):
    swarm.drain("n4", "n5")
    assert swarm.replaced() == 2
    swarm.lose("n3", "n4", "n5")
    assert swarm.replaced() == 3


def test_a_drained_worker_and_a_dead_one_are_not_a_loss_of_all_workers(swarm):
    swarm.drain("n5")
    for node_id in ("n1", "n2", "n3"):
        swarm.world.edit_node(node_id, lambda node: replace(node, role=NodeRole.MANAGER))
    nodes = swarm.world.store.view.nodes
    assert not is_mass_loss(nodes, silent={"n4", "n5"})


def test_drained_nodes_that_answer_show_that_the_managers_are_not_cut_off(swarm):
    swarm.drain("n1", "n2")
    swarm.lose("n4", "n5")
    assert swarm.replaced() == 4


@pytest.mark.parametrize("drained", [("n2", "n3"), ("n4", "n5")])
def test_no_node_waits_behind_drained_ones_after_a_mass_loss(swarm, drained):
    swarm.lose("n2", "n3", "n4", "n5")
    swarm.drain(*drained)
    assert swarm.replaced() == 2
    assert 105 < seconds_until(swarm.world, lambda: swarm.replaced() == 3) < 117
    assert 9 < seconds_until(swarm.world, lambda: swarm.replaced() == 4) < 12
