"""Thousands of nodes reconnect to a restarted leader at once.

Uses the real dispatcher and store, with virtual time and a slow disk.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import aclosing
from typing import Any, Final, TypeAlias

import pytest
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop

from manager.clock import Clock
from manager.dispatcher.dispatcher import Dispatcher
from manager.dispatcher.sessions import RECONNECT_PERIODS
from manager.store import Store, Transaction
from swarm.errors import BusyError, SwarmError
from swarm.model import (
    Cluster,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    Task,
    TaskState,
    TaskStatus,
)
from swarm.util.durations import SECOND

NODES: Final = 1000
PATIENCE: Final = 5.0
"""Seconds after which agents and Docker engines give up."""


class Disk:
    """A log that takes a fixed time for each entry."""

    def __init__(self, seconds: float) -> None:
        self.store = Store(clock_ns=lambda: 1)
        self._seconds = seconds
        self._index = 0

    async def propose(self, data: bytes) -> Any:
        await asyncio.sleep(self._seconds)
        self._index += 1
        return self.store.apply(self._index, data)

    async def read_barrier(self) -> int:
        return self._index

    async def settled(self) -> None:
        return


class Fleet:
    """Nodes that behave like agents, or like Docker engines, which do not know when to retry."""

    def __init__(self, *, seconds: float, engines: bool) -> None:
        self.clock = VirtualClock()
        self.loop = VirtualLoop(self.clock)
        self.rng = random.Random(4)
        self.engines = engines
        self.disk = Disk(seconds)
        self.sessions: set[str] = set()
        self.refused: Counter[str] = Counter()
        self.ever_down: set[str] = set()
        self.reachable = True
        """Whether nodes can connect."""
        self.tasks = [self.loop.spawn(self.disk.store.run(self.disk))]
        self.loop.spawn(self.disk.store.transact(self._create))
        self.clock.run(5000)
        self.dispatcher = Dispatcher(
            self.disk.store,
            dict,
            Clock(wall=lambda: 1, monotonic=lambda: self.clock.now * 1_000_000),
            self.rng,
        )
        self.tasks.append(self.loop.spawn(self.dispatcher.run()))

    @staticmethod
    def _create(tx: Transaction) -> None:
        tx.create(Cluster(id="cluster"))
        for number in range(NODES):
            tx.create(Node(id=str(number), status=NodeStatus(state=NodeState.READY)))

    def start(self, first: int = 0) -> None:
        """Have the nodes return, from the ``first`` one on."""
        self.tasks += [self.loop.spawn(self.node(str(each))) for each in range(first, NODES)]

    def close(self) -> None:
        """End all tasks."""
        for task in reversed(self.tasks):
            task.cancel()
        self.loop.turn()

    async def node(self, node_id: str) -> None:
        """Open a session and keep it, for ever."""
        backoff = 0.0
        description = NodeDescription(hostname=node_id)
        while True:
            pause = 0.0
            stream = self.dispatcher.session(node_id, "", description, "192.0.2.1")
            async with aclosing(stream):
                try:
                    async with asyncio.timeout(PATIENCE):
                        if not self.reachable:
                            await asyncio.sleep(2 * PATIENCE)
                        session = (await anext(stream)).session_id
                    self.sessions.add(node_id)
                    while self.reachable:
                        period = self.dispatcher.heartbeat(node_id, session)
                        await asyncio.sleep(period / SECOND)
                except (SwarmError, TimeoutError) as error:
                    backoff = min(0.1 + 2 * backoff, 8)
                    pause = self.rng.random() * backoff
                    if isinstance(error, BusyError):
                        self.refused[node_id] += 1
                        pause = pause if self.engines else error.retry_after
            self.sessions.discard(node_id)
            await asyncio.sleep(pause)

    def states(self) -> Counter[NodeState]:
        return Counter(node.status.state for node in self.disk.store.view.nodes.all())

    def run(self, seconds: int) -> None:
        """Let time pass, and note which nodes are declared down."""
        for _ in range(seconds):
            self.clock.run(1000)
            for node in self.disk.store.view.nodes.all():
                if node.status.state is NodeState.DOWN:
                    self.ever_down.add(node.id)


MakeFleet: TypeAlias = Callable[..., Fleet]


@pytest.fixture
def make() -> Iterator[MakeFleet]:
    fleets: list[Fleet] = []

    def make(**options: Any) -> Fleet:
        fleets.append(Fleet(**options))
        return fleets[-1]

    yield make
    for fleet in fleets:
        fleet.close()


@pytest.mark.long
@pytest.mark.parametrize("engines", [False, True], ids=["agents", "engines"])
def test_all_return_and_none_is_declared_down(make: MakeFleet, engines: bool) -> None:
    fleet = make(seconds=0.3, engines=engines)  # 53 sessions per second
    fleet.start()
    fleet.run(120)
    assert len(fleet.sessions) == NODES
    assert fleet.refused  # the manager could not serve all at once
    assert not fleet.ever_down
    assert fleet.states() == {NodeState.READY: NODES}


def test_only_nodes_that_do_not_return_are_down(make: MakeFleet) -> None:
    fleet = make(seconds=0.001, engines=False)
    fleet.start(first=10)
    period = NODES // 200
    fleet.run(period + 3)
    assert fleet.states() == {NodeState.READY: NODES - 10, NodeState.UNKNOWN: 10}
    fleet.run(RECONNECT_PERIODS * period)
    assert fleet.ever_down == set(map(str, range(10)))


def test_nobody_is_down_after_the_manager_stood_still(make: MakeFleet) -> None:
    fleet = make(seconds=0.001, engines=False)
    fleet.start()
    fleet.run(10)
    fleet.loop.paused = True
    fleet.run(100)
    fleet.loop.paused = False
    fleet.run(30)
    assert not fleet.ever_down
    assert len(fleet.sessions) == NODES


@pytest.mark.long
def test_tasks_for_many_nodes_do_not_keep_others_waiting(make: MakeFleet) -> None:
    """Between the messages for two nodes, Raft can send its heartbeats."""
    fleet, nodes = make(seconds=0.001, engines=False), 100
    received, at_once = 0, 0

    async def listen(node_id: str) -> None:
        nonlocal received
        description = NodeDescription(hostname=node_id)
        async with aclosing(
            fleet.dispatcher.session(node_id, "", description, "192.0.2.1")
        ) as session:
            session_id = (await anext(session)).session_id
            async for message in fleet.dispatcher.assignments(node_id, session_id):
                if message.updates:
                    received += 1
                    if received == 1:
                        do_something_else(received)

    def do_something_else(before: int) -> None:
        nonlocal at_once
        at_once = max(at_once, received - before)
        if received < nodes:
            fleet.loop.call_soon(do_something_else, received)

    def create(tx: Transaction) -> None:
        for number in range(nodes):
            status = TaskStatus(state=TaskState.ASSIGNED)
            tx.create(Task(id=f"t{number}", node_id=str(number), status=status))

    fleet.tasks += [fleet.loop.spawn(listen(str(number))) for number in range(nodes)]
    fleet.run(2)
    fleet.loop.spawn(fleet.disk.store.transact(create))
    fleet.run(1)
    assert received == nodes
    assert at_once == 1


@pytest.mark.long
@pytest.mark.parametrize("busy", [True, False])
def test_nodes_that_cannot_connect_are_down_unless_the_managers_port_is_busy(
    make: MakeFleet, busy: bool
) -> None:
    """All lose their connections, and for a minute, no handshake ends in time."""
    fleet = make(seconds=0.001, engines=False)
    fleet.start()
    fleet.run(10)
    fleet.reachable = False
    for _ in range(60):
        if busy:
            fleet.dispatcher.postpone()
        fleet.run(1)
    fleet.reachable = True
    fleet.run(30)
    assert len(fleet.sessions) == NODES
    assert len(fleet.ever_down) == (0 if busy else NODES)
