"""What tasks wait for when they start, and what a leaving node waits for, in simulated time."""

import asyncio
from dataclasses import replace

import pytest
from unit.tasks import test_runner
from unit.tasks.test_runner import ID, RunnerRig, task

from agent.tasks.runner import LEAVE_STEP_SECONDS
from agent.tasks.spec import workload_id
from agent.tasks.start_limiter import MAX_STARTS, StartLimiter
from swarm.model import Annotations, TaskState

GRACE = 900


@pytest.fixture
def world(virtual_clock, monkeypatch):
    monkeypatch.setattr(test_runner, "FAST", replace(test_runner.FAST, grace=GRACE, poll=1))
    world = RunnerRig()
    world.statuses = {}
    world.session.report = world.statuses.__setitem__
    world.runtime.ignores_signals = True
    return world


async def assign(world, *tasks):
    for assigned in tasks:
        world.assign(assigned)
    await asyncio.sleep(5)


async def test_a_task_that_waits_for_a_stray_says_so_and_holds_no_place(world, monkeypatch):
    monkeypatch.setattr("agent.tasks.runner.StartLimiter", lambda: StartLimiter(1))
    async with world.start(GRACE):
        await assign(world, task())
        world.remove("t1")
        other = task(id="db", service_id="s2", service_annotations=Annotations(name="db"))
        await assign(world, task(id="t2"), task(id="t3"), other)
        assert world.statuses["db"].state >= TaskState.STARTING
        await asyncio.sleep(60)
        assert world.statuses["t2"].err == "waiting for the earlier task web.1.t1 to stop"
        world.runtime.end(ID, 0)
        await asyncio.sleep(5)
        assert world.statuses["t2"].state >= TaskState.STARTING
        assert not world.statuses["t2"].err


async def test_the_start_limit_has_a_ceiling(virtual_clock, monkeypatch):
    monkeypatch.setattr("os.cpu_count", lambda: 256)
    limiter = StartLimiter()
    starts = [asyncio.create_task(limiter.acquire(str(number))) for number in range(100)]
    await asyncio.sleep(1)
    assert sum(start.done() for start in starts) == MAX_STARTS
    await asyncio.wait(starts)


@pytest.mark.parametrize("before", ["nothing", "a stop has begun", "no manager was reached"])
async def test_a_leaving_node_signals_each_task_once_and_waits_for_it(world, before):
    async with world.start():
        await assign(world, task())
    if before == "no manager was reached":
        world.session.known.clear()
        world.session.has_all_tasks = False
    async with world.start(GRACE) as runner:
        await asyncio.sleep(5)
        if before == "a stop has begun":
            await assign(world, task(desired_state=TaskState.SHUTDOWN))
        stopping = asyncio.create_task(runner.stop_all())
        await asyncio.sleep(GRACE / 2)
        assert [name[-2:] for name in runner.stopping] == ["t1"]
        world.runtime.end(ID, 0)
        await stopping
    assert world.runtime.graces == [GRACE]
    if world.session.known:
        assert world.statuses["t1"].state is TaskState.SHUTDOWN


async def test_a_deletion_that_hangs_keeps_neither_the_node_nor_another_container(world):
    remove = world.runtime.remove

    async def hang_on_first(reference, **options):
        await (asyncio.Future() if reference == ID else remove(reference, **options))

    world.runtime.remove = hang_on_first
    async with world.start(GRACE) as runner:
        await assign(world, task(), task(id="t2"))
        assert list(world.runtime.workloads) == [ID, workload_id("t2")]
        await asyncio.wait_for(runner.leave(), 2 * LEAVE_STEP_SECONDS)
    assert list(world.runtime.workloads) == [ID]
