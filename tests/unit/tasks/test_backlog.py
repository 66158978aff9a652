"""A restarted agent resumes its running tasks in turn, and nothing urgent waits for them."""

import asyncio
import contextlib
from dataclasses import replace
from unittest.mock import create_autospec

import pytest
from unit.tasks.test_runner import RunnerRig, task

from agent.engines.detect import Event
from agent.engines.host import EnginePhase, EngineState
from agent.engines.inspections import TURN_SECONDS, Inspections
from agent.networks import Attachment
from agent.tasks import resuming
from agent.tasks.endpoints import MAX_NETWORKS
from swarm.model import ContainerStatus, TaskState, TaskStatus

pytestmark = pytest.mark.usefixtures("virtual_clock")

COUNT = 50
LAST = f"t{COUNT - 1}"


@contextlib.asynccontextmanager
async def restarted(monkeypatch):
    """Provide a node whose runtime hangs, and the IDs of the tasks that it has been asked about."""
    world, asked = RunnerRig(), []

    async def find_container(own):
        asked.append(own.task.id)
        await asyncio.Future()

    monkeypatch.setattr(resuming, "find_container", find_container)
    for number in range(COUNT):
        container = ContainerStatus(container_id=f"c{number}")
        status = TaskStatus(state=TaskState.RUNNING, container=container)
        world.assign(task(id=f"t{number}", status=status))
    world.networks.held.append(create_autospec(Attachment, instance=True))
    async with world.start():
        await asyncio.sleep(TURN_SECONDS / 2)
        assert asked == ["t0"]
        yield world, asked


async def test_tasks_that_hang_delay_the_others_by_one_turn_each(monkeypatch):
    async with restarted(monkeypatch) as (_, asked):
        await asyncio.sleep((COUNT + 1) * TURN_SECONDS)
        assert asked == [f"t{number}" for number in range(COUNT)]


async def test_no_task_gets_its_turn_while_requests_have_a_head_start(monkeypatch):
    async with restarted(monkeypatch) as (world, asked):
        for is_catching_up, expected in ((True, 1), (False, COUNT)):
            world.networks.is_catching_up = is_catching_up
            await asyncio.sleep((COUNT + 1) * TURN_SECONDS)
            assert len(asked) == expected


@pytest.mark.parametrize(
    "news", ["a new task", "an order", "a removal", "an exit", "an earlier exit", "an outage"]
)
@pytest.mark.parametrize("is_catching_up", [False, True])
async def test_news_do_not_wait_for_the_other_tasks(monkeypatch, news, is_catching_up):
    async with restarted(monkeypatch) as (world, asked):
        world.networks.is_catching_up = is_catching_up
        match news:
            case "a new task":
                world.assign(task(id="new"))
            case "an order":
                world.assign(replace(world.session.task(LAST), desired_state=TaskState.SHUTDOWN))
            case "a removal":
                world.remove(LAST)
            case "an exit":
                world.host.engine._deliver(Event("container", "die", f"c{COUNT - 1}"))
            case "an earlier exit":
                world.networks.exited_tasks = {LAST}
            case "an outage":
                world.host.engine.state.set(EngineState(phase=EnginePhase.DOWN, problem="down"))
        await asyncio.sleep(TURN_SECONDS)
        assert ("new" if news == "a new task" else LAST) in asked
        assert len(asked) == (COUNT if news == "an outage" else 3 - is_catching_up)


@pytest.mark.parametrize(
    ("networks", "waits"), [(0, True), (1, True), (2, False), (MAX_NETWORKS + 1, False)]
)
async def test_a_task_that_lacks_an_endpoint_does_not_wait(monkeypatch, networks, waits):
    """After a migration, it is cut off until it has been resumed. Here, each has one endpoint."""
    async with restarted(monkeypatch) as (world, asked):
        running = world.session.task(LAST)
        world.assign(replace(running, id="migrated", networks=running.networks * networks))
        await asyncio.sleep(TURN_SECONDS)
        assert ("migrated" not in asked) is waits


async def test_an_inspection_does_not_wait_for_those_of_all_standalone_containers():
    asked = []

    async def inspect(container_id):
        asked.append(container_id)
        await asyncio.sleep(3600 if container_id == "5" else 0)

    async with asyncio.TaskGroup() as group:
        inspections = Inspections(group, inspect)
        inspections.request_in_turn(map(str, range(COUNT)))
        await asyncio.sleep(TURN_SECONDS / 2)
        inspections.request("new")
        await asyncio.sleep(2 * TURN_SECONDS)
        assert asked.index("new") == 6
        assert len(asked) == COUNT + 1
