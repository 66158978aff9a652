"""The background takeover gives way to requests, and reports what it finds."""

import asyncio

import pytest
from support.samples.networks import network, request
from support.waiting import until

from agent.dataplane.model import ReconcileFailure, ReconcileReport
from agent.networks import takeover
from agent.networks.operations import Operations
from agent.networks.takeover import LULL, MAX_HEAD_START, MAX_YIELD

pytestmark = pytest.mark.usefixtures("virtual_clock")


@pytest.mark.parametrize("seconds", [MAX_YIELD / 2, 3600])
async def test_a_step_waits_for_a_request_but_not_for_ever(seconds):
    operations, now = Operations(), asyncio.get_running_loop().time
    async with asyncio.TaskGroup() as operations.group:
        operations.group.create_task(operations.run(asyncio.sleep(seconds)))
        await asyncio.sleep(0)
        began = now()
        await operations.idle(MAX_YIELD)
        assert now() - began == pytest.approx(min(seconds, MAX_YIELD), abs=0.05)


@pytest.mark.parametrize(
    ("is_full", "requests", "delay"),
    [(False, 0, 0), (True, 0, LULL), (True, 3, 3 + LULL), (True, 30, MAX_HEAD_START)],
)
async def test_requests_get_a_limited_head_start_on_a_full_host(
    world, monkeypatch, is_full, requests, delay
):
    monkeypatch.setattr(takeover, "CONTAINERS_PER_STEP", 1)
    async with world.start() as networks:
        for number in range(1 + is_full):
            await networks.connector.attach(request(container_id=str(number) * 64))
    fresh, now, steps = world.restarted(), asyncio.get_running_loop().time, []

    async def step():
        steps.append(now())
        return ReconcileReport()

    fresh.dataplane.continue_takeover = step
    async with fresh.start() as networks:
        began = now()
        assert networks.is_catching_up == is_full
        for _ in range(requests):
            await asyncio.sleep(0.99)
            await networks.connector.operations.run(asyncio.sleep(0.01))
        await networks.local.taken_over.wait()
        assert steps == [pytest.approx(began + delay, abs=0.1)]
        assert not networks.is_catching_up


async def test_late_findings_are_reported_and_acted_on(world):
    async with world.start() as networks:
        attachment = await networks.connector.attach(request())
    fresh, reports = world.restarted(), asyncio.Queue()
    fresh.dataplane.continue_takeover = reports.get
    async with fresh.start() as networks:
        failure = ReconcileFailure("network", network().id, "no eth0")
        reports.put_nowait(ReconcileReport(failed=(failure,), pending=(network().id,)))
        await until(lambda: networks.error.endswith("could not be restored: no eth0"))
        assert await networks.local.takeover_warnings()
        reports.put_nowait(ReconcileReport(gone=(attachment.endpoint_id,)))
        await until(lambda: not networks.attachments())
        await networks.local.taken_over.wait()
        assert not await networks.local.takeover_warnings()
