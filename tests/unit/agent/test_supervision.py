"""Running parts of the agent."""

import asyncio

import pytest

from agent.lifecycle.supervision import first_of, supervise
from swarm.errors import HostError, InvariantError
from swarm.util.backoff import Backoff


async def test_a_part_runs_again_until_a_failure_is_final():
    reasons, seen = iter(["first", "second", "final"]), []

    async def run():
        raise ExceptionGroup("part", [HostError(next(reasons))])

    def failed(error):
        seen.append(str(error))
        if str(error) == "final":
            raise error

    with pytest.raises(HostError):
        await supervise(run, failed, Backoff(0, 0))
    assert seen == ["first", "second", "final"]


async def test_a_failure_in_a_task_group_is_not_mistaken_for_a_stop():
    async def fail():
        raise HostError("broken")

    async def run():
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    def failed(error):
        raise error

    task = asyncio.create_task(supervise(run, failed, Backoff(0, 0)))
    await asyncio.wait({task})
    assert not task.cancelled()
    assert isinstance(task.exception(), HostError)


async def test_a_bug_is_not_retried():
    async def run():
        raise InvariantError("broken")

    with pytest.RaisesGroup(InvariantError):
        await supervise(run, pytest.fail, Backoff(0, 0))


async def test_a_part_that_fails_while_it_is_cancelled_stays_stopped():
    async def run():
        try:
            await asyncio.Event().wait()
        finally:
            raise HostError("cannot clean up")

    task = asyncio.create_task(supervise(run, lambda _: None, Backoff(0, 0)))
    await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait({task}, timeout=10)
    assert task.cancelled()


async def test_the_first_to_end_cancels_the_others():
    other = asyncio.get_running_loop().create_future()
    assert await first_of(other, asyncio.sleep(0)) == 1
    assert other.cancelled()
