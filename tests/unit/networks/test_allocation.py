"""Attachments that managers allocate, lose and stop."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest
from support.samples.networks import SampleNode, network, request
from support.waiting import until

from manager.raft.node import NO_LEADER
from swarm.errors import (
    ConflictError,
    DeadlineError,
    NotFoundError,
    PreconditionError,
    UnavailableError,
)
from swarm.model import (
    NetworkAttachmentSpec,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)


async def test_the_error_without_a_session_says_why(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.networks.allocation.SESSION_TIMEOUT", 0.01)
    world.session.up.clear()
    world.session.last_error = "connection refused by 192.0.2.1:2377"
    async with world.start() as networks:
        with pytest.raises(UnavailableError, match=r"connection refused by 192.0.2.1:2377"):
            await networks.connector.attach(request())


@pytest.mark.usefixtures("steady_clock")
async def test_an_attachment_that_is_assigned_too_late_is_released(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.networks.allocation.ATTACH_TIMEOUT", 0.01)
    world.session.delay = True
    async with world.start() as networks:
        with pytest.raises(DeadlineError, match="backend1"):
            await networks.connector.attach(request())
        world.session.assign(world.session.delayed[0])
        await until(lambda: ("release", "task2") in world.log)


@pytest.mark.usefixtures("steady_clock")
async def test_an_attachment_that_is_assigned_during_another_attach_is_released(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It belongs to an earlier attach of the same container, which has failed."""
    monkeypatch.setattr("agent.networks.allocation.ATTACH_TIMEOUT", 0.01)
    world.session.delay = True
    async with world.start() as networks:
        with pytest.raises(DeadlineError):
            await networks.connector.attach(request())
        monkeypatch.undo()
        waiting = asyncio.ensure_future(networks.connector.attach(request("backend2")))
        await until(lambda: len(world.session.delayed) == 2)
        world.log.clear()
        for task in world.session.delayed:
            world.session.assign(task)
        await waiting
        await until(lambda: ("release", "task2") in world.log)
        assert [each.attachment_id for each in networks.attachments()] == ["task3"]


@pytest.mark.parametrize("leased", [False, True])
@pytest.mark.parametrize("address", ["", "10.0.1.77"])
@pytest.mark.parametrize("arrival", ["never", "at once", "with the second call", "afterwards"])
async def test_an_attach_survives_the_end_of_the_session(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch, arrival: str, address: str, leased: bool
) -> None:
    """A call whose reply was lost may have created an attachment, which arrives sooner or later."""
    monkeypatch.setattr("agent.networks.allocation.RETRY", 0.01)
    session, attach = world.session, world.session.attach_network

    async def first(*arguments: Any) -> str:
        session.attach_network, session.delay = second, True
        if arrival != "never":
            await attach(*arguments)
        session.delay = False
        if arrival == "at once":
            session.assign(session.delayed.pop())
        raise UnavailableError("manager 192.0.2.1:2377: the session ended")

    async def second(*arguments: Any) -> str:
        taken = address and session.delayed
        if session.delayed and (taken or arrival == "with the second call"):
            asyncio.get_running_loop().call_soon(session.assign, session.delayed.pop())
        if taken:
            raise ConflictError("the address is in use")
        return await attach(*arguments)

    session.attach_network = first
    async with world.start() as networks:
        if leased:
            task_id, found = await networks.reservations.obtain(
                network().id, (address,) if address else ()
            )
        else:
            attachment = await networks.connector.attach(request(ipv4=address))
            task_id, found = attachment.attachment_id, attachment.addresses
        assert found[0].startswith(address)
        for task in session.delayed:
            session.assign(task)
        await until(lambda: list(session.known) == [task_id])
    assert ("release", task_id) not in world.log


@pytest.mark.usefixtures("steady_clock")
async def test_an_attach_without_a_new_session_ends_with_the_reason(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.networks.allocation.ATTACH_TIMEOUT", 0.01)
    world.session.errors = [UnavailableError("the session ended")]
    async with world.start() as networks:
        with pytest.raises(UnavailableError, match="the session ended"):
            await networks.connector.attach(request())


@pytest.mark.usefixtures("steady_clock")
@pytest.mark.parametrize("has_session_at_first", [False, True])
@pytest.mark.parametrize(
    ("reason", "prefix"),
    [
        (f"manager 192.0.2.1:2377: {NO_LEADER}", ""),
        ("connection refused", "this node is not connected to the swarm's leader: "),
    ],
)
async def test_an_attach_says_why_there_is_no_session(
    world, monkeypatch, has_session_at_first, reason, prefix
):
    async def active(**_):
        if not world.session.errors:
            await asyncio.Event().wait()

    monkeypatch.setattr("agent.networks.allocation.SESSION_TIMEOUT", 0.01)
    monkeypatch.setattr("agent.networks.allocation.ATTACH_TIMEOUT", 0.01)
    async with world.start() as networks:
        world.session.errors = [UnavailableError("the session ended")] * has_session_at_first
        world.session.active, world.session.last_error = active, reason
        with pytest.raises(UnavailableError) as raised:
            await networks.connector.attach(request())
    assert str(raised.value) == prefix + reason


async def test_an_attachment_that_is_assigned_before_the_reply_is_kept(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        world.service.events.assignments_complete()
        await asyncio.sleep(0)
    assert ("release", "task2") not in world.log


async def test_an_attach_does_not_search_all_tasks(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would take longer with every container on the node."""
    looked: list[int] = []
    tasks = world.session.tasks

    def counting() -> tuple[Task, ...]:
        looked.append(1)
        return tasks()

    async with world.start() as networks:
        await asyncio.sleep(0)
        monkeypatch.setattr(world.session, "tasks", counting)
        await networks.connector.attach(request())
        await networks.connector.attach(request(container_id="d" * 64, container_name="other"))
        assert looked == []
        world.session.errors = [NotFoundError("gone")]
        with pytest.raises(NotFoundError, match="gone"):
            await networks.connector.attach(request("backend2"))
        assert looked == []


async def test_a_rejected_attachment_has_the_managers_reason(world: SampleNode) -> None:
    world.session.delay = True
    async with world.start() as networks:
        waiting = asyncio.ensure_future(networks.connector.attach(request()))
        await until(lambda: bool(world.session.delayed))
        await asyncio.sleep(0)
        rejected = replace(
            world.session.delayed[0],
            status=TaskStatus(state=TaskState.REJECTED, err="pool is full"),
        )
        world.session.assign(rejected)
        with pytest.raises(PreconditionError, match="pool is full"):
            await waiting


async def test_releases_are_retried(world: SampleNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.networks.allocation.RETRY", 0.001)
    async with world.start() as networks:
        attachment = await networks.connector.attach(request())
        world.session.detach_errors = [UnavailableError("away"), UnavailableError("still away")]
        await networks.detacher.detach(attachment.endpoint_id)
        await until(lambda: ("release", "task2") in world.log)


async def test_an_attachment_without_an_endpoint_is_released(world: SampleNode) -> None:
    async with world.start():
        orphan = Task(
            id="old",
            spec=TaskSpec(attachment=NetworkAttachmentSpec(container_id="e" * 64)),
            status=TaskStatus(state=TaskState.RUNNING),
        )
        world.session.assign(orphan)
        await until(lambda: ("release", "old") in world.log)


async def test_an_endpoint_is_detached_when_the_manager_stops_its_task(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        task = replace(world.session.known["task2"], desired_state=TaskState.SHUTDOWN)
        world.session.assign(task)
        await until(lambda: not networks.attachments())


async def test_a_lost_attachment_is_allocated_again(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        world.session.known.clear()
        world.log.clear()
        world.service.events.assignments_complete()
        await until(lambda: world.session.statuses.get("task3") is TaskState.RUNNING)
        assert ("allocate", network().id, ("10.0.1.2",)) in world.log
        assert not [
            entry for entry in world.log if entry[0] in {"attach", "detach", "put", "delete"}
        ]
        assert [each.attachment_id for each in networks.attachments()] == ["task3"]
        assert [each.attachment_id for each in world.run.attachments()] == ["task3"]


async def test_an_endpoint_whose_address_is_taken_is_detached(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        world.session.known.clear()
        world.session.errors = [ConflictError("address 10.0.1.2 is taken")]
        world.service.events.task_removed("task2")
        await until(lambda: not networks.attachments())
        assert world.dataplane.endpoints == {}
