"""Nodes that open sessions at the same time."""

from __future__ import annotations

import asyncio
import random

import pytest

from manager.clock import Clock as ManagerClock
from manager.dispatcher.admission import (
    AT_ONCE,
    MANY_NODES,
    MAX_WAIT,
    RETRY_SECONDS,
    Admission,
    TermEndedError,
    return_pause,
)
from manager.dispatcher.dispatcher import Dispatcher
from manager.dispatcher.sessions import JITTER, MISSED_HEARTBEATS, heartbeat_period
from manager.store import Store
from swarm.errors import BusyError
from swarm.model import NodeDescription
from swarm.timing import STREAM_LEADER_WAIT
from swarm.util.durations import SECOND


class Clock:
    """A clock that only a test advances."""

    now = 0

    def __call__(self) -> int:
        return self.now


class Nodes:
    """Nodes that keep their place until :meth:`finish`."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.admission = Admission(self.clock, random.Random(3))
        self.opened: list[int] = []
        self.refused: dict[int, BusyError] = {}
        self._free = asyncio.Semaphore(0)

    async def open(self, number: int) -> None:
        try:
            async with self.admission.slot():
                self.opened.append(number)
                await self._free.acquire()
        except BusyError as error:
            self.refused[number] = error

    async def finish(self, count: int) -> None:
        for _ in range(count):
            self._free.release()
        await settle()


async def settle() -> None:
    """Let all tasks continue until they wait for something."""
    for _ in range(10):
        await asyncio.sleep(0)


async def test_sessions_are_opened_in_order_and_a_few_at_a_time() -> None:
    nodes = Nodes()
    async with asyncio.TaskGroup() as group:
        for number in range(3 * AT_ONCE):
            group.create_task(nodes.open(number))
        await settle()
        assert nodes.opened == list(range(AT_ONCE))
        await nodes.finish(1)
        assert nodes.opened == list(range(AT_ONCE + 1))
        await nodes.finish(3 * AT_ONCE)
    assert nodes.opened == list(range(3 * AT_ONCE))
    assert not nodes.refused


async def test_one_session_that_opens_slowly_shows_that_the_manager_is_busy() -> None:
    nodes = Nodes()
    async with asyncio.TaskGroup() as group:
        group.create_task(nodes.open(0))
        await settle()
        nodes.clock.now = MAX_WAIT
        assert nodes.admission.busy
        await nodes.finish(1)
    assert not nodes.admission.busy


async def test_later_nodes_are_told_when_to_try_again() -> None:
    nodes = Nodes()
    async with asyncio.TaskGroup() as group:
        for number in range(AT_ONCE + 5):
            group.create_task(nodes.open(number))
        await settle()
        assert not nodes.admission.busy
        nodes.clock.now = MAX_WAIT + 1
        assert nodes.admission.busy
        for number in range(100, 150):
            group.create_task(nodes.open(number))
        await settle()
        assert set(nodes.refused) == set(range(100, 150))
        times = {error.retry_after for error in nodes.refused.values()}
        assert len(times) > 40  # they do not return all at once
        assert RETRY_SECONDS[0] <= min(times)
        assert max(times) <= RETRY_SECONDS[1]
        error = nodes.refused[100]
        assert f"try again in {error.retry_after:.0f} seconds" in str(error)
        await nodes.finish(AT_ONCE + 5)
        assert nodes.opened == list(range(AT_ONCE + 5))  # those that waited are served
        assert not nodes.admission.busy
        group.create_task(nodes.open(200))
        await nodes.finish(1)
    assert nodes.opened[-1] == 200


async def test_the_time_that_calls_wait_for_the_cpu_counts() -> None:
    admission = Nodes().admission
    async with admission.slot(MAX_WAIT):
        pass
    with pytest.raises(BusyError):
        async with admission.slot(MAX_WAIT + 1):
            pass


def test_nodes_of_a_small_swarm_return_at_once() -> None:
    assert return_pause(MANY_NODES - 1, random.Random(3)) is None


@pytest.mark.parametrize("nodes", [MANY_NODES, 10_000])
def test_nodes_of_a_large_swarm_return_one_by_one_and_in_time(nodes: int) -> None:
    """Even if their follower is cut off, and the leader still counts their heartbeats."""
    rng = random.Random(3)
    pauses = [return_pause(nodes, rng) or 0 for _ in range(200)]
    period = heartbeat_period(1, nodes) / SECOND
    assert min(pauses) < period / 10
    assert period / 2 < max(pauses) < period
    left = (MISSED_HEARTBEATS - 1) * period * (1 - 1 / JITTER)
    election, another_attempt = 2, 5
    assert election + max(pauses) + STREAM_LEADER_WAIT + another_attempt <= left


async def test_a_node_that_calls_before_the_new_leader_serves_is_told_when_to_return(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("manager.dispatcher.admission.MANY_NODES", 0)
    dispatcher = Dispatcher(Store(clock_ns=lambda: 1), dict, ManagerClock(), random.Random(3))
    with pytest.raises(TermEndedError, match="dispatcher is stopped") as refused:
        await anext(dispatcher.session("n1", "", NodeDescription(), "192.0.2.1"))
    assert refused.value.retry_after is not None


async def test_a_node_that_gives_up_leaves_its_place() -> None:
    nodes = Nodes()
    tasks = [asyncio.create_task(nodes.open(number)) for number in range(2 * AT_ONCE)]
    await settle()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    nodes.clock.now = 100 * SECOND
    assert not nodes.admission.busy
    async with nodes.admission.slot():
        pass
