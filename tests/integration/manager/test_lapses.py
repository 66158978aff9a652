"""Nodes without heartbeats; the test moves the clock."""

from __future__ import annotations

import asyncio
import time
from ipaddress import ip_address
from typing import Any

import pytest

from manager.clock import Clock
from manager.cluster.nodes import set_presence
from manager.dispatcher.sessions import ORPHAN_AFTER
from manager.process.task_reaper import ATTACHMENT_SECONDS
from swarm.api.docker.swarmkit import (
    control_pb2,
    dispatcher_pb2,
    dispatcher_pb2_grpc,
    specs_pb2,
    types_pb2,
)
from swarm.api.overswarm.v1 import scheduler_pb2, scheduler_pb2_grpc
from swarm.model import NodeState, TaskState
from swarm.presence import Presence
from swarm.util.durations import SECOND


class Shifted:
    """The real monotonic clock plus an offset."""

    def __init__(self) -> None:
        self.offset = 0

    def __call__(self) -> int:
        return time.monotonic_ns() + self.offset


@pytest.fixture
async def shifted(stopped_swarm: Any) -> Shifted:
    made = Shifted()
    stopped_swarm.clock = Clock(wall=lambda: time.time_ns() + made.offset, monotonic=made)
    await stopped_swarm.start()
    return made


async def test_a_node_that_returns_while_its_absence_is_written_is_ready(
    stopped_swarm: Any, shifted: Shifted, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = stopped_swarm
    engine = await swarm.worker()
    session = await engine.register()
    replication = swarm.manager.replication
    propose, commit = replication.propose, asyncio.Event()

    async def propose_later(data: bytes) -> Any:
        await commit.wait()
        return await propose(data)

    monkeypatch.setattr(replication, "propose", propose_later)
    absence = asyncio.ensure_future(
        swarm.manager.store.transact(
            lambda tx: set_presence(tx, engine.node_id, Presence.AWAITED, "absent")
        )
    )
    returning = asyncio.ensure_future(engine.register(session.id))
    await asyncio.wait({returning}, timeout=0.5)  # it must not be done before the absence is stored
    commit.set()
    await absence
    await returning
    await swarm.until(
        lambda: swarm.view.nodes.require(engine.node_id).status.state is NodeState.READY
    )


async def test_a_silent_node_goes_down_and_registers_again(
    stopped_swarm: Any, shifted: Shifted, code_of: Any
) -> None:
    swarm = stopped_swarm
    engine = await swarm.worker()
    session = await engine.register()
    shifted.offset += 17 * SECOND
    await swarm.until(
        lambda: swarm.view.nodes.require(engine.node_id).status.state is NodeState.DOWN,
    )
    status = swarm.view.nodes.require(engine.node_id).status
    assert status.message == "heartbeat failure"
    assert status.addr == "127.0.0.1"
    await session.session.until(lambda j: j.end)
    beat = dispatcher_pb2_grpc.DispatcherStub(engine.conn).Heartbeat(
        dispatcher_pb2.HeartbeatRequest(session_id=session.id)
    )
    assert (await code_of(beat))[0] == "NOT_FOUND"
    await engine.register(session.id)
    assert swarm.view.nodes.require(engine.node_id).status.state is NodeState.READY


async def test_a_disconnected_node_is_not_down_yet(stopped_swarm: Any, shifted: Shifted) -> None:
    swarm = stopped_swarm
    silent, engine = await swarm.worker(), await swarm.worker()

    def state(node: Any) -> NodeState:
        return swarm.view.nodes.require(node.node_id).status.state

    await silent.register()
    shifted.offset += 12 * SECOND
    await (await engine.register()).close()
    shifted.offset += 5 * SECOND
    await swarm.until(lambda: state(silent) is NodeState.DOWN)  # so the dispatcher has looked
    assert state(engine) is NodeState.READY
    shifted.offset += 12 * SECOND
    await swarm.until(lambda: state(engine) is NodeState.DOWN)


async def test_a_node_that_never_registers_goes_down(stopped_swarm: Any, shifted: Shifted) -> None:
    swarm = stopped_swarm
    engine = await swarm.worker()
    shifted.offset += 31 * SECOND
    await swarm.until(
        lambda: swarm.view.nodes.require(engine.node_id).status.state is NodeState.DOWN,
    )


async def test_attachments_are_deleted_after_a_day_without_the_node(
    stopped_swarm: Any, shifted: Shifted
) -> None:
    swarm = stopped_swarm
    await swarm.network("web")
    engine = await swarm.worker()
    session = await engine.register()
    task = await engine.attach("web")
    await session.close()
    shifted.offset += 17 * SECOND
    await swarm.until(
        lambda: swarm.view.nodes.require(engine.node_id).status.state is NodeState.DOWN,
    )
    assert swarm.view.tasks.get(task) is not None
    shifted.offset += ORPHAN_AFTER
    await swarm.until(lambda: swarm.view.tasks.get(task) is None)
    assert len(swarm.view.nodes.require(engine.node_id).attachments) == 1


async def test_a_task_on_a_lost_node_becomes_orphaned_and_frees_its_address(
    stopped_swarm: Any, shifted: Shifted
) -> None:
    """It keeps the address for a day, because it may still be running."""
    swarm = stopped_swarm
    blue = await swarm.network("blue")
    engine = await swarm.worker()
    session = await engine.register()
    stub = scheduler_pb2_grpc.SchedulerStub(swarm.local)
    spec = specs_pb2.ServiceSpec(annotations=types_pb2.Annotations(name="web"))
    spec.task.container.image = "nginx:1"
    spec.task.networks.add(target="blue")
    spec.replicated.replicas = 0
    web = (await swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))).service
    placement = scheduler_pb2.TaskPlacement(node_id=engine.node_id, service_id=web.id, slot=1)
    placement.networks.add(target="blue", addresses=["10.0.1.9"])
    request = scheduler_pb2.CreateTasksRequest(placements=[placement], atomic=True)
    (result,) = (await stub.CreateTasks(request)).results
    task = result.placed.task_id
    await session.close()
    shifted.offset += 17 * SECOND
    await swarm.until(
        lambda: swarm.view.nodes.require(engine.node_id).status.state is NodeState.DOWN,
    )
    (pool,) = swarm.view.pools(blue.id)
    wished = int(ip_address("10.0.1.9"))
    assert pool.holders[wished] == f"task {task}"
    shifted.offset += ORPHAN_AFTER
    await swarm.until(lambda: swarm.view.tasks.require(task).status.state is TaskState.ORPHANED)
    assert wished not in pool.holders


async def test_an_ended_attachment_is_deleted_after_a_minute(
    stopped_swarm: Any, shifted: Shifted
) -> None:
    swarm = stopped_swarm
    await swarm.network("web")
    engine = await swarm.worker()
    session = await engine.register()
    failed, running = await engine.attach("web"), await engine.attach("web")
    await engine.report(session.id, failed, 704)
    await engine.report(session.id, running, 512)
    assert swarm.view.tasks.get(failed) is not None
    stub = dispatcher_pb2_grpc.DispatcherStub(engine.conn)
    for _ in range(6):
        shifted.offset += ATTACHMENT_SECONDS * SECOND // 6
        await stub.Heartbeat(dispatcher_pb2.HeartbeatRequest(session_id=session.id))
    await swarm.until(lambda: swarm.view.tasks.get(failed) is None)
    assert swarm.view.tasks.get(running) is not None
    await session.assignments.until(lambda _: set(session.known()) == {running})


async def test_more_than_three_sessions_at_once_must_wait(
    stopped_swarm: Any, shifted: Shifted, code_of: Any
) -> None:
    engine = await stopped_swarm.worker()
    for _ in range(3):
        await engine.register()
    assert (await code_of(engine.register()))[0] == "UNAVAILABLE"
    shifted.offset += 8 * SECOND
    await engine.register()
