"""The managers lose many nodes at once: the real dispatcher and scheduler in virtual time."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, running, seconds_until
from support.managers.scheduling.simulated_swarm import running_world

from manager.clock import Clock
from manager.dispatcher.dispatcher import Dispatcher
from manager.dispatcher.mass_loss import is_mass_loss
from manager.dispatcher.sessions import SECOND
from swarm.model import NodeAvailability, NodeRole, NodeState, TaskState


class Swarm:
    """Five nodes that send heartbeats, each with one replica."""

    def __init__(self, world):
        self.world = world
        clock = Clock(wall=world.now, monotonic=world.now)
        self._dispatcher = Dispatcher(world.store, dict, clock, world.rng)
        self._sessions = {}
        self.lead()
        deploy(world, world.spec("web", replicas=5))
        self._original = {task.id for task in running(world)}

    def lead(self):
        self._leader = self.world.loop.spawn(self._dispatcher.run())
        for node in self.world.store.view.nodes:
            self.world.run(0.9)  # so that their deadlines differ
            if node.id not in self.world.agents.cut_off:
                self.connect(node.id)

    def resign(self):
        for task in (*self._sessions.values(), self._leader):
            task.cancel()
        self.world.loop.turn()
        self.world.run(0.1)

    def connect(self, node_id):
        self._sessions[node_id] = self.world.loop.spawn(self._send_heartbeats(node_id))
        self.world.agents.reconnect(node_id)

    def lose(self, *node_ids):
        """Cut nodes off, and check that they are declared down as quickly as ever."""
        for node_id in node_ids:
            self._sessions[node_id].cancel()
            self.world.agents.cut_off.add(node_id)
        self.world.run(18)
        for node_id in node_ids:
            assert self.world.store.view.nodes.require(node_id).status.state is NodeState.DOWN

    def drain(self, *node_ids):
        for node_id in node_ids:
            self.world.set_availability(node_id, NodeAvailability.DRAIN)
        self.world.run(5)

    def replaced(self):
        tasks = map(self.world.store.view.tasks.require, self._original)
        return sum(task.desired_state is not TaskState.RUNNING for task in tasks)

    async def _send_heartbeats(self, node_id):
        node = self.world.store.view.nodes.require(node_id)
        stream = self._dispatcher.session(node_id, "", node.description, node.status.addr)
        async with aclosing(stream):
            session_id = (await anext(stream)).session_id
            while True:
                period = self._dispatcher.heartbeat(node_id, session_id)
                await asyncio.sleep(period / SECOND)


@pytest.fixture
def swarm():
    with running_world(nodes=5) as world:
        world.run(0.1)
        made = Swarm(world)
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
