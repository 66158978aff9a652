"""Two hosts claim one node's session: real dispatcher and store, virtual time."""

from __future__ import annotations

import asyncio
import random
from contextlib import aclosing

import pytest
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop

from manager.clock import Clock
from manager.dispatcher.clones import MAX_DUPLICATES
from manager.dispatcher.dispatcher import Dispatcher
from manager.store import Store
from swarm.errors import BusyError, Denial, SwarmError
from swarm.model import Cluster, Node, NodeDescription, NodeState
from swarm.util.durations import SECOND
from swarmctl.diagnose.health.cluster import judge_cluster
from swarmctl.diagnose.health.cluster_facts import ClusterFacts

FIRST, SECOND_ADDRESS = "192.0.2.1", "192.0.2.2"


class Host:
    """Keeps the session of node ``n``.

    While ``is_frozen``, it is silent and its stream stays open.
    """

    def __init__(self, leader, address, session_id):
        self.address, self.session_id = address, session_id
        self.sessions, self.error, self.is_frozen = 0, "", False
        self.task = leader.spawn(self._run(leader))

    async def _run(self, leader):
        while True:
            pause = 2
            stream = leader.dispatcher.session(
                "n", self.session_id, NodeDescription(), self.address
            )
            async with aclosing(stream):
                try:
                    self.session_id = (await anext(stream)).session_id
                    self.sessions, self.error = self.sessions + 1, ""
                    while not self.is_frozen:
                        period = leader.dispatcher.heartbeat("n", self.session_id)
                        await asyncio.sleep(period / SECOND)
                    await asyncio.Event().wait()
                except SwarmError as error:
                    self.error, self.denial = str(error), error.denial
                    pause = error.retry_after if isinstance(error, BusyError) else pause
            await asyncio.sleep(pause)


class Leader:
    """A dispatcher with a log in memory."""

    def __init__(self):
        self.clock = VirtualClock()
        self.loop = VirtualLoop(self.clock)
        self.store = Store(clock_ns=lambda: 1)
        self.tasks = []
        self.was_down = False
        self.spawn(self.store.run(self))
        self.spawn(
            self.store.transact(lambda tx: (tx.create(Cluster(id="c")), tx.create(Node(id="n"))))
        )
        self.clock.run(10)
        self.start()

    def start(self):
        clock = Clock(wall=lambda: 1, monotonic=lambda: self.clock.now * 1_000_000)
        self.dispatcher = Dispatcher(self.store, dict, clock, random.Random(1))
        self.term = self.spawn(self.dispatcher.run())
        self.clock.run(10)

    async def propose(self, data):
        results = self.store.apply(self.store.index + 1, data)
        self.was_down |= any(n.status.state is NodeState.DOWN for n in self.store.view.nodes)
        return results

    async def read_barrier(self):
        return self.store.index

    async def settled(self):
        """Proposals are committed one at a time."""

    def spawn(self, coroutine):
        self.tasks.append(self.loop.spawn(coroutine))
        return self.tasks[-1]

    def host(self, address, session_id="", *, seconds=1):
        host = Host(self, address, session_id)
        self.run(seconds)
        return host

    def run(self, seconds):
        self.clock.run(int(seconds * 1000))

    @property
    def node(self):
        return self.store.view.nodes.require("n")


@pytest.fixture
def leader():
    made = Leader()
    yield made
    for task in reversed(made.tasks):
        task.cancel()
    made.loop.turn()


def test_a_clone_is_refused_and_reported_until_it_is_gone(leader):
    original = leader.host(FIRST)
    clone = leader.host(SECOND_ADDRESS, seconds=120)
    assert (original.sessions, clone.sessions) == (1, 0)
    assert f"this host is a clone of node n, which runs at {FIRST}" in clone.error
    assert clone.denial is Denial.CLONE
    assert leader.node.status.state is NodeState.READY
    checks = judge_cluster(ClusterFacts(nodes={"w1": leader.node}, now=0))
    assert f"w1: a clone with the same node id is refused at {SECOND_ADDRESS}" in str(list(checks))
    clone.task.cancel()
    leader.run(65)
    assert leader.node.status.message == ""


@pytest.mark.parametrize("new_leader", [False, True])
def test_a_clone_does_not_take_over_while_the_original_reconnects(leader, new_leader):
    original = leader.host(FIRST)
    clone = leader.host(SECOND_ADDRESS, seconds=20)
    original.task.cancel()
    if new_leader:
        leader.term.cancel()
        leader.start()
    leader.run(8)
    assert leader.host(FIRST, seconds=20).sessions == 1
    assert clone.sessions == 0
    assert SECOND_ADDRESS in leader.node.status.message


def test_a_clone_replaces_an_original_that_is_down(leader):
    original = leader.host(FIRST)
    clone = leader.host(SECOND_ADDRESS, seconds=20)
    original.task.cancel()
    leader.run(20)
    assert clone.sessions == 1
    assert (leader.node.status.addr, leader.node.status.message) == (SECOND_ADDRESS, "")


@pytest.mark.parametrize("is_live_copy", [True, False], ids=["memory", "NAT"])
def test_a_copy_that_looks_like_the_node_takes_over_only_once(leader, is_live_copy):
    original = leader.host(FIRST)
    looks = (SECOND_ADDRESS, original.session_id) if is_live_copy else (FIRST, "")
    copy = leader.host(*looks, seconds=120)
    assert (original.sessions, copy.sessions) == (1, 1)
    assert "this host is a clone" in original.error
    assert FIRST in leader.node.status.message


def test_a_node_changes_its_address_at_once_and_back(leader):
    host = leader.host(FIRST)
    for address in (SECOND_ADDRESS, FIRST):
        host.is_frozen = True
        host = leader.host(address, host.session_id, seconds=0.1)
        assert (host.sessions, leader.node.status.addr) == (1, address)


def test_a_node_that_reboots_with_a_new_address_is_never_down(leader):
    leader.host(FIRST).is_frozen = True
    assert leader.host(SECOND_ADDRESS, seconds=30).sessions == 1
    assert (leader.was_down, leader.node.status.message) == (False, "")


def test_the_number_of_reported_clones_is_limited(leader):
    leader.host(FIRST)
    clones = [leader.host(f"198.51.100.{n}", seconds=0) for n in range(MAX_DUPLICATES + 1)]
    leader.run(20)
    assert not any(clone.sessions for clone in clones)
    assert leader.node.status.message.count("198.51.100.") == MAX_DUPLICATES
