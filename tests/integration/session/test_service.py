"""The session with a real gRPC server."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
from support.waiting import until

from agent.session.core import SessionCore
from agent.session.events import (
    NodeChanged,
    SessionEvent,
    SessionLost,
    SessionOpened,
    TaskAssigned,
)
from agent.session.service import Session
from swarm.api.docker.swarmkit import (
    dispatcher_pb2,
    dispatcher_pb2_grpc,
    resource_pb2,
    resource_pb2_grpc,
    types_pb2,
)
from swarm.api.overswarm.v1 import networks_pb2, networks_pb2_grpc
from swarm.contract import DENIAL_KEY, RETRY_AFTER_KEY
from swarm.errors import NotFoundError, UnavailableError
from swarm.model import NodeDescription, NodeRole, NodeTLSInfo, Peer, TaskState, TaskStatus


@dataclass
class Manager(networks_pb2_grpc.AttachableNetworksServicer):
    """A dispatcher that a test controls."""

    beats: int = 0
    period: int = 5
    refusal: str = ""
    trailers: tuple[tuple[str, str], ...] = ()
    sessions: list[dispatcher_pb2.SessionRequest] = field(default_factory=list)
    statuses: list[tuple[str, int]] = field(default_factory=list)
    end: asyncio.Event = field(default_factory=asyncio.Event)
    on_beat: Callable[[Any], Awaitable[None]] = lambda _: asyncio.sleep(0)
    on_session: Callable[[Any], Awaitable[None]] = lambda _: asyncio.sleep(0)
    beat_error: grpc.StatusCode | None = None
    stream_errors: list[grpc.StatusCode] = field(default_factory=list)

    async def Session(self, request: dispatcher_pb2.SessionRequest, context: Any) -> None:  # noqa: N802
        self.sessions.append(request)
        await self.on_session(context)
        if self.refusal:
            await context.abort(grpc.StatusCode.ALREADY_EXISTS, self.refusal, self.trailers)
        message = dispatcher_pb2.SessionMessage(session_id=f"s{len(self.sessions)}")
        message.node.id = "n1"
        message.managers.add(peer=types_pb2.Peer(node_id="m", addr="m:1"), weight=10)
        await context.write(message)
        await self.end.wait()
        self.end.clear()
        await context.abort(grpc.StatusCode.ABORTED, "leadership lost", self.trailers)

    async def Assignments(self, _: Any, context: Any) -> None:  # noqa: N802
        message = dispatcher_pb2.AssignmentsMessage(results_in="1")
        message.changes.add().assignment.task.id = "t1"
        await context.write(message)
        await asyncio.get_running_loop().create_future()

    async def Heartbeat(self, _: Any, context: Any) -> dispatcher_pb2.HeartbeatResponse:  # noqa: N802
        self.beats += 1
        await self.on_beat(context)
        if self.beat_error is not None:
            code, self.beat_error = self.beat_error, None
            await context.abort(code, "node not registered")
        answer = dispatcher_pb2.HeartbeatResponse()
        answer.period.seconds = self.period
        return answer

    async def UpdateTaskStatus(  # noqa: N802
        self, request: dispatcher_pb2.UpdateTaskStatusRequest, _: Any
    ) -> dispatcher_pb2.UpdateTaskStatusResponse:
        self.statuses += [(each.task_id, each.status.state) for each in request.updates]
        return dispatcher_pb2.UpdateTaskStatusResponse()

    UpdateVolumeStatus = Tasks = None

    async def AttachNetwork(  # noqa: N802
        self, request: resource_pb2.AttachNetworkRequest, context: Any
    ) -> resource_pb2.AttachNetworkResponse:
        if request.config.target != "backend":
            await context.abort(grpc.StatusCode.NOT_FOUND, "network nope not found")
        return resource_pb2.AttachNetworkResponse(
            attachment_id=f"for {request.container_id} at {request.config.addresses[0]}"
        )

    async def WatchNetworks(self, _: Any, context: Any) -> None:  # noqa: N802
        if self.stream_errors:
            await context.abort(self.stream_errors.pop(), "no")
        await context.write(networks_pb2.WatchNetworksResponse())
        await asyncio.get_running_loop().create_future()

    async def DetachNetwork(self, _: Any, __: Any) -> resource_pb2.DetachNetworkResponse:  # noqa: N802
        return resource_pb2.DetachNetworkResponse()


@dataclass
class Dialer:
    """Channels to the unix socket that is named after the target."""

    directory: Path
    unacknowledged: set[str] = field(default_factory=set)

    def channel(
        self,
        target: str,
        *,
        server_name: str = "",
        options: Sequence[tuple[str, int | str]] = (),
    ) -> grpc.aio.Channel:
        return grpc.aio.insecure_channel(
            f"unix:{self.directory}/{target}",
            options=[*options, ("grpc.use_local_subchannel_pool", 1)],
        )

    def last_error(self, target: str) -> UnavailableError | None:
        return None

    def is_retransmitting(self, target: str) -> bool:
        return target in self.unacknowledged


@dataclass
class SessionRig:
    manager: Manager
    session: Session
    dialer: Dialer
    events: list[SessionEvent] = field(default_factory=list)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[SessionRig]:
    manager = Manager()
    server = grpc.aio.server()
    dispatcher_pb2_grpc.add_DispatcherServicer_to_server(manager, server)  # type: ignore[arg-type]
    resource_pb2_grpc.add_ResourceAllocatorServicer_to_server(manager, server)  # type: ignore[arg-type]
    networks_pb2_grpc.add_AttachableNetworksServicer_to_server(manager, server)  # type: ignore[arg-type]
    server.add_insecure_port(f"unix:{tmp_path}/m:1")
    await server.start()
    events: list[SessionEvent] = []
    core = SessionCore(
        node_id="n1",
        role=NodeRole.WORKER,
        managers=[Peer(node_id="m", addr="m:1")],
        root_pem=b"",
        rng=random.Random(1),
    )
    dialer = Dialer(tmp_path)
    session = Session(
        core,
        dialer=dialer,
        describe=lambda: NodeDescription(hostname="h1"),
        on_event=events.append,
        keeper=lambda: None,
        problem=str,
    )
    running = asyncio.ensure_future(session.run())
    try:
        async with asyncio.timeout(15):
            yield SessionRig(manager, session, dialer, events)
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running
        await server.stop(None)


async def test_session_with_heartbeat_and_assignments(world: SessionRig) -> None:
    await world.session.active()
    await until(lambda: world.session.task("t1") is not None and world.manager.beats == 1)
    assert {SessionOpened, NodeChanged, TaskAssigned} <= {type(each) for each in world.events}
    assert world.manager.sessions[0].description.hostname == "h1"


async def test_session_reconnects_and_reports_statuses_again(world: SessionRig) -> None:
    await world.session.active()
    world.session.report("t1", TaskStatus(state=TaskState.RUNNING))
    await until(lambda: ("t1", 512) in world.manager.statuses)
    world.manager.statuses.clear()
    world.manager.end.set()
    await until(lambda: len(world.manager.sessions) == 2)
    await until(lambda: ("t1", 512) in world.manager.statuses)
    assert world.manager.sessions[1].session_id == "s1"
    (lost,) = [each for each in world.events if isinstance(each, SessionLost)]
    assert "leadership lost" in lost.reason


@pytest.mark.parametrize("is_told_to_wait", [False, True])
async def test_a_node_that_is_told_to_wait_keeps_its_connection(
    world: SessionRig, is_told_to_wait: bool
) -> None:
    await until(lambda: world.session.has_all_tasks)
    with world.session.channel() as first:
        world.manager.trailers = ((RETRY_AFTER_KEY, "0.1"),) if is_told_to_wait else ()
    world.manager.end.set()
    await until(lambda: world.session.session_id == "s2")
    with world.session.channel() as second:
        assert (second is first) == is_told_to_wait


async def test_failed_heartbeat_ends_the_session(world: SessionRig) -> None:
    world.manager.beat_error = grpc.StatusCode.NOT_FOUND
    await until(lambda: len(world.manager.sessions) == 2)
    assert any(
        isinstance(each, SessionLost) and "not registered" in each.reason for each in world.events
    )


@pytest.fixture
async def other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Manager]:
    """A second manager, which answers heartbeats only after ``end`` is set.

    Every heartbeat counts as late.
    """
    peer = Peer(node_id="o", addr="other:1")
    monkeypatch.setattr(SessionCore, "other_managers", lambda _: [peer])
    monkeypatch.setattr(SessionCore, "asking_delay", lambda *_: 0)
    manager = Manager(on_beat=lambda _: manager.end.wait())
    server = grpc.aio.server()
    dispatcher_pb2_grpc.add_DispatcherServicer_to_server(manager, server)  # type: ignore[arg-type]
    server.add_insecure_port(f"unix:{tmp_path}/other:1")
    await server.start()
    yield manager
    await server.stop(None)


async def delay_a_heartbeat(
    world: SessionRig, monkeypatch: pytest.MonkeyPatch, other: Manager
) -> asyncio.Event:
    """Wait until a late heartbeat reaches ``other``; return the event that answers the original."""
    answer = asyncio.Event()
    world.manager.on_beat = lambda _: answer.wait()
    monkeypatch.setattr("agent.session.heartbeat.HOST_CHECK_INTERVAL", 0.01)
    await until(lambda: other.beats and world.manager.beats)
    return answer


async def test_a_node_stays_with_a_slow_manager_if_no_other_is_faster(
    other: Manager, world: SessionRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = await delay_a_heartbeat(world, monkeypatch, other)
    world.manager.period = 7
    answer.set()
    await until(lambda: world.session.heartbeat_period == 7)
    assert (len(world.manager.sessions), other.sessions) == (1, [])


@pytest.mark.parametrize("refusal", [None, grpc.StatusCode.NOT_FOUND])
async def test_a_node_moves_to_the_manager_that_answers_in_place_of_its_own(
    other: Manager, world: SessionRig, monkeypatch: pytest.MonkeyPatch, refusal: Any
) -> None:
    await delay_a_heartbeat(world, monkeypatch, other)
    other.beat_error = refusal
    other.end.set()
    await until(lambda: other.sessions)
    assert (len(world.manager.sessions), other.sessions[0].session_id) == (1, "s1")


async def test_a_node_leaves_a_manager_whose_host_is_silent(
    other: Manager, world: SessionRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await delay_a_heartbeat(world, monkeypatch, other)
    world.dialer.unacknowledged.add("m:1")
    lost = await until(lambda: [each for each in world.events if isinstance(each, SessionLost)])
    assert lost[0].reason == "manager m:1: it did not answer in time"


async def test_a_slow_answer_gives_the_next_registration_more_time(
    world: SessionRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.session.active()
    latencies: list[float] = []
    monkeypatch.setattr(world.session._core, "on_answer", latencies.append)
    world.manager.on_beat = lambda _: asyncio.sleep(0.2)
    world.manager.period = 0
    await until(lambda: max(latencies, default=0) > 0.15)


async def test_a_node_gets_past_a_manager_that_hangs_during_the_registration(
    other: Manager, world: SessionRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.session.active()
    monkeypatch.setattr("agent.session.service.PROBE_PERIODS", 0)
    await until(lambda: world.session._core._heartbeat_at)
    world.manager.on_session = world.manager.on_beat = lambda _: asyncio.Event().wait()
    other.end.set()
    world.manager.end.set()
    await until(lambda: other.sessions)
    assert other.sessions[0].session_id == "s1"


async def test_attach_network_uses_the_connection_of_the_session(world: SessionRig) -> None:
    await world.session.active()
    answer = await world.session.attach_network("backend", "c1", ("10.0.0.5",))
    assert answer == "for c1 at 10.0.0.5"
    with pytest.raises(NotFoundError, match="network nope not found"):
        await world.session.attach_network("nope", "c1")
    await world.session.detach_network("t1")


@pytest.mark.parametrize(
    ("code", "sessions"),
    [(grpc.StatusCode.RESOURCE_EXHAUSTED, ["s1", "s2"]), (grpc.StatusCode.UNIMPLEMENTED, ["s2"])],
)
async def test_a_stream_is_followed_across_failures_and_sessions(
    world: SessionRig, monkeypatch: pytest.MonkeyPatch, code: grpc.StatusCode, sessions: list[str]
) -> None:
    """When the library cancels an ended session's calls, the caller must not appear cancelled."""
    monkeypatch.setattr("agent.session.service.STREAM_PAUSE", 0)
    world.manager.stream_errors.append(code)
    seen: list[str] = []
    ends: list[Exception] = []

    async def read(channel: grpc.aio.Channel) -> None:
        stub = networks_pb2_grpc.AttachableNetworksStub(channel)
        async for _ in stub.WatchNetworks(networks_pb2.WatchNetworksRequest()):
            seen.append(world.session.session_id)  # the test reads it meanwhile

    async with asyncio.TaskGroup() as group:
        following = group.create_task(world.session.follow(read, ends.append))
        await until(lambda: ends and seen == sessions[:-1])
        world.manager.end.set()
        await until(lambda: seen == sessions)
        following.cancel()
    assert len(ends) == len(sessions)
    assert all(isinstance(each, UnavailableError) for each in ends[1:])


async def test_streams_outlast_a_new_description_but_not_a_new_ca(world: SessionRig) -> None:
    session = world.session
    await session.active()
    with session.channel() as channel:
        stub = networks_pb2_grpc.AttachableNetworksStub(channel)
        stream = stub.WatchNetworks(networks_pb2.WatchNetworksRequest())
        await stream.read()
    session._describe = lambda: NodeDescription(hostname="h2")
    session.update_description()
    await until(lambda: session.session_id != "s1")
    assert world.manager.sessions[-1].description.hostname == "h2"
    assert not stream.done()
    session._describe = lambda: NodeDescription(tls_info=NodeTLSInfo(trust_root=b"new"))
    session.update_description()
    await until(stream.done)


async def test_a_problem_that_only_the_registration_saw_is_withdrawn(world: SessionRig) -> None:
    await world.session.active()
    problems = iter(["eth0 is down"] * 2)  # for the comparison, and for the registration
    world.session._problem = lambda: next(problems, "")
    world.session.update_description()
    await until(lambda: len(world.manager.sessions) == 3)
    assert [each.problem for each in world.manager.sessions] == ["", "eth0 is down", ""]


async def test_only_a_host_that_is_refused_as_a_clone_gives_up_its_tasks(world: SessionRig) -> None:
    await until(lambda: world.session.task("t1"))
    world.manager.refusal = "an address is in use"
    world.manager.end.set()
    await until(lambda: "in use" in world.session.last_error)
    assert world.session.task("t1") is not None
    world.manager.refusal, world.manager.trailers = "a copy", ((DENIAL_KEY, "clone"),)
    await until(lambda: "a copy" in world.session.last_error)
    assert world.session.task("t1") is None


async def test_the_session_passes_on_why_it_was_refused(world: SessionRig) -> None:
    await world.session.active()
    world.manager.trailers = ((DENIAL_KEY, "unknown-node"),)
    world.manager.end.set()
    lost = await until(lambda: [each for each in world.events if isinstance(each, SessionLost)])
    assert (lost[0].is_unknown, lost[0].is_removed) == (True, False)
