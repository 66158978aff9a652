"""The loop that writes changes, repeats what fails, and reports why."""

import asyncio
import contextlib
from types import SimpleNamespace

import pytest
from support.managers.clock import VirtualClock
from support.managers.loop import VirtualLoop
from support.samples.networks import SampleNode, service_endpoint
from support.waiting import until

from agent.dataplane.key_exchange import KeyExchange
from agent.lifecycle.supervision import MAX_PAUSE, WORK_SHARE, RetryLoop, Throttle, cancel
from swarm.errors import HostError


@contextlib.asynccontextmanager
async def running(loop, *outcomes):
    """Each round raises or returns the next outcome.

    Yields the errors that the rounds began with.
    """
    errors, left = [], list(outcomes)

    async def work():
        errors.append(loop.error)
        if isinstance(outcome := left.pop(0), Exception):
            raise outcome
        return outcome

    task = asyncio.create_task(loop.run(work))
    yield errors
    assert not task.done()
    await cancel(task)


async def test_an_error_is_reported_until_a_retry_succeeds():
    loop = RetryLoop("ports", "ports.failed", 0)
    async with running(loop, HostError("one"), HostError("two"), 0, None) as errors:
        await until(lambda: len(errors) == 4)
    assert errors == ["", "ports: one", "ports: two", ""]


async def test_a_failure_outside_the_loop_is_retried():
    loop = RetryLoop("ports", "ports.failed", 3600)
    async with running(loop, None, None) as errors:
        await until(lambda: errors)
        loop.failed("refused")
        await until(lambda: not loop.error)
    assert errors == ["", "ports: refused"]


@pytest.mark.parametrize(("eager", "rounds"), [(False, 1), (True, 3)])
async def test_new_work_ends_the_pause_only_if_the_loop_is_eager(eager, rounds):
    loop = RetryLoop("ports", "ports.failed", 3600, eager=eager)
    async with running(loop, *[HostError("refused")] * 9) as errors:
        for _ in range(2):
            loop.set()
            for _ in range(20):
                await asyncio.sleep(0)
    assert len(errors) == rounds


def simulate(*, changes, every, round_takes):
    """Return when each round of a throttled loop has begun. Times are in milliseconds."""
    clock = VirtualClock()
    virtual = VirtualLoop(clock)
    loop = RetryLoop("ports", "ports.failed", 1)
    loop.throttle = Throttle()
    starts = []

    async def work():
        starts.append(clock.now)
        await asyncio.sleep(round_takes / 1000)

    task = virtual.spawn(loop.run(work))
    for _ in range(changes):
        clock.run(every)
        virtual.call_soon(loop.set)
        virtual.turn()
    clock.run(60_000)
    task.cancel()
    virtual.turn()
    return starts


def test_occasional_changes_are_written_at_once():
    assert simulate(changes=20, every=1000, round_takes=200) == list(range(0, 20_001, 1000))


@pytest.mark.parametrize("round_takes", [20, 200])
@pytest.mark.parametrize("changes", [1000, 10_000])
def test_a_stream_of_changes_takes_a_fixed_share_of_the_time(changes, round_takes):
    starts = simulate(changes=changes, every=20_000 // changes, round_takes=round_takes)
    assert len(starts) * round_takes == pytest.approx(20_000 * WORK_SHARE, rel=0.2)
    assert starts[-1] >= 20_000, "the last change is written too"


def test_no_change_waits_longer_than_the_longest_pause():
    first, second = simulate(changes=1, every=1, round_takes=30_000)
    assert second - first == pytest.approx(30_000 + 1000 * MAX_PAUSE, abs=2)


async def test_the_node_reports_a_balancer_that_cannot_write(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.balancer.balancer.RETRY_DELAY", 0.001)

    async def refuse(*_):
        raise HostError("out of memory")

    world = SampleNode(tmp_path)
    async with world.start() as networks:
        world.dataplane.tables = refuse
        await service_endpoint(networks)
        await until(lambda: "load balancing: out of memory" in networks.error)
        del world.dataplane.tables
        await until(lambda: not networks.error)


async def test_the_node_reports_a_failing_key_exchange(tmp_path):
    async def refuse(*_):
        raise HostError("out of memory")

    world = SampleNode(tmp_path)
    exchange = world.dataplane.key_exchange = KeyExchange(None, SimpleNamespace(call=refuse), None)
    async with world.start() as networks:
        task = asyncio.create_task(exchange.run())
        try:
            await until(lambda: "key exchange: out of memory" in networks.error)
        finally:
            await cancel(task)
