"""A change costs the same on a full host, and has the result of a full computation."""

import asyncio
import contextlib
import random
from dataclasses import replace

import pytest
from support.harness.work import assert_no_growth, counting_lines
from support.samples.networks import FakeGossip, network, service_request

from agent.networks import NetworksGate, Stage
from agent.networks.expected import TaskEndpoint
from agent.networks.gate import MAX_WAIT_SECONDS, WAIT_SECONDS
from agent.status import StandaloneStatus
from swarm.model import NetworkAttachment

pytestmark = pytest.mark.usefixtures("virtual_clock")


def endpoint(number, subnet=1):
    request = replace(service_request(), container_id=f"{number:x}".ljust(64, "z"))
    assigned = NetworkAttachment(network=network(subnet), addresses=(f"10.0.{subnet}.{number}/24",))
    return TaskEndpoint(task_id=f"t{number}", request=request, assigned=assigned)


async def test_a_task_costs_the_same_beside_many_others(world):
    async def start(stack, number):
        task = endpoint(number)
        stack.enter_context(networks.expected.expecting(task.request.container_id, [task]))
        assert networks.expected.with_address(network().id, f"10.0.1.{number}") is task
        await networks.connector.attach_task(task.request, task.task_id, task.assigned)
        networks.backends.set_stage(networks.task_container(task.task_id), Stage.SERVING)

    costs = []
    async with world.start() as networks, contextlib.AsyncExitStack() as others:
        for numbers in (range(2, 10), range(10, 190)):
            for number in numbers:
                await start(others, number)
            await asyncio.sleep(0.01)
            with counting_lines() as lines, contextlib.ExitStack() as stack:
                await start(stack, 250)
                await networks.detacher.detach_container(networks.task_container("t250"))
                world.service.events.task_removed("t250")
                assert not networks.error
            costs.append(lines)
    assert_no_growth(*costs, added=180)


@pytest.mark.parametrize("seed", range(5))
async def test_indexes_and_announcements_equal_a_full_computation(world, seed):
    rng = random.Random(seed)
    async with world.start() as networks:
        local = networks.local
        for step in range(60):
            task = endpoint(rng.randrange(2, 6), rng.randrange(1, 3))
            own = await networks.connector.attach_task(task.request, task.task_id, task.assigned)
            match rng.randrange(5):
                case 0:
                    await networks.detacher.detach(own.endpoint_id)
                case 1:
                    networks.detacher.withdraw([own])
                case 2:
                    networks.store.amend(own, attachment_id=f"t{step}", netns=f"/{step}")
                case 3:
                    await networks.editor.change(own.endpoint_id, aliases=(f"a{step}",))
                case _:
                    networks.backends.set_stage(own.container_id, rng.choice(list(Stage)))
            everything = [each for net in local.in_use() for each in net.attachments.values()]
            everything.sort(key=lambda each: each.order)
            assert networks.attachments() == everything
            for field, groups in (
                ("container_id", local.index.by_container),
                ("attachment_id", local.index.by_task),
                ("sandbox", local.index.by_sandbox),
            ):
                for key in {getattr(each, field) for each in (own, *everything)}:
                    assert groups[key] == [e for e in everything if getattr(e, field) == key]
            if rng.random() < 0.3:
                announced, world.gossip = dict(world.gossip.entries), FakeGossip([])
                local.set_gossip(world.gossip)
                assert world.gossip.entries == announced


@pytest.mark.parametrize(
    ("progress", "wait"), [(0, WAIT_SECONDS), (30, 30), (3600, MAX_WAIT_SECONDS)]
)
async def test_a_container_waits_for_as_long_as_the_start_makes_progress(progress, wait):
    now = asyncio.get_running_loop().time
    began = now()
    status = StandaloneStatus(is_starting_networks=True)
    asyncio.get_running_loop().call_later(progress, setattr, status, "is_starting_networks", False)
    assert await NetworksGate(status).wait() is None
    assert now() - began == pytest.approx(wait, abs=1.5)
