"""The gRPC server: access, errors and limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import grpc.aio
import pytest
from grpc_health.v1 import health_pb2 as grpc_health_pb2

from manager.rpc.access import MAY_NOT_FORWARD, Access, Authorize, Caller, Metadata
from manager.rpc.forwarding import Forwarder
from manager.rpc.quota import Quota
from manager.rpc.server import MAX_REQUEST_BYTES, RpcServer, RpcService, serve
from swarm import errors
from swarm.api.docker.swarmkit import (
    dispatcher_pb2,
    dispatcher_pb2_grpc,
    health_pb2,
    health_pb2_grpc,
    logbroker_pb2,
    logbroker_pb2_grpc,
)
from swarm.errors import InvariantError, PermissionDeniedError, SwarmError
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarm.net.pacer import Pacer

HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"]


def authorize(access: Access, peer: str, metadata: Metadata) -> Caller:
    return Caller(peer=PeerIdentity(address="192.0.2.1:1"), local=True)


class Handler:
    """Answers, or raises an error."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error
        self.callers: list[Caller] = []

    async def Check(self, request: Any, caller: Caller) -> Any:  # noqa: N802
        self.callers.append(caller)
        if self.error is not None:
            raise self.error
        return health_pb2.HealthCheckResponse(status=health_pb2.HealthCheckResponse.SERVING)


@asynccontextmanager
async def serving(
    directory: Path,
    handler: object | None,
    on_fatal: Callable[[InvariantError], None],
    authorize: Authorize = authorize,
) -> AsyncIterator[health_pb2_grpc.HealthStub]:
    service = RpcService(descriptor=HEALTH, handler=handler)
    server = RpcServer(authorize=authorize, on_fatal=on_fatal).build([service])
    server.add_insecure_port(f"unix:{directory}/s")
    await server.start()
    channel = grpc.aio.insecure_channel(f"unix:{directory}/s")
    try:
        yield health_pb2_grpc.HealthStub(channel)
    finally:
        await channel.close()
        await server.stop(None)


@pytest.fixture
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("e")


async def outcome(stub: health_pb2_grpc.HealthStub) -> tuple[str, str]:
    try:
        await stub.Check(health_pb2.HealthCheckRequest(), timeout=10)
    except grpc.aio.AioRpcError as error:
        return error.code().name, error.details() or ""
    return "OK", ""


OWN_ERRORS = [
    kind
    for kind in vars(errors).values()
    if isinstance(kind, type) and issubclass(kind, SwarmError) and kind is not InvariantError
]


@pytest.mark.parametrize("kind", OWN_ERRORS)
async def test_errors_keep_their_status_and_text(directory: Path, kind: type[SwarmError]) -> None:
    async with serving(directory, Handler(kind("what to do, in words: é")), _never) as stub:
        assert await outcome(stub) == (kind.status, "what to do, in words: é")


async def test_unexpected_errors_reveal_no_details(directory: Path) -> None:
    async with serving(directory, Handler(KeyError("secret")), _never) as stub:
        assert await outcome(stub) == ("INTERNAL", "internal error: KeyError")


async def test_a_broken_invariant_ends_the_process(directory: Path) -> None:
    seen: list[InvariantError] = []
    async with serving(directory, Handler(InvariantError("x is 3")), seen.append) as stub:
        assert (await outcome(stub))[0] == "INTERNAL"
    assert str(seen[0]) == "x is 3"


async def test_a_refused_call_never_reaches_its_handler(directory: Path) -> None:
    def closed(access: Access, peer: str, metadata: Metadata) -> Caller:
        raise PermissionDeniedError("no")

    handler = Handler()
    async with serving(directory, handler, _never, closed) as stub:
        assert await outcome(stub) == ("PERMISSION_DENIED", "no")
    assert handler.callers == []


async def test_requests_are_bounded(directory: Path) -> None:
    async with serving(directory, Handler(), _never) as stub:
        request = health_pb2.HealthCheckRequest(service="x" * MAX_REQUEST_BYTES)
        with pytest.raises(grpc.aio.AioRpcError) as refusal:
            await stub.Check(request)
        assert refusal.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await outcome(stub) == ("OK", "")


async def test_unsupported_services_are_unimplemented(directory: Path) -> None:
    async with serving(directory, None, _never) as stub:
        assert (await outcome(stub))[0] == "UNIMPLEMENTED"


async def test_a_server_does_not_start_if_an_rpc_has_no_handler_or_access_rule() -> None:
    server = RpcServer(authorize=authorize, on_fatal=_never)
    with pytest.raises(InvariantError, match="has no handler"):
        server.build([RpcService(descriptor=HEALTH, handler=object())])
    undeclared: Any = grpc_health_pb2.DESCRIPTOR.services_by_name["Health"]
    with pytest.raises(InvariantError, match="does not declare who may call it"):
        server.build([RpcService(descriptor=undeclared, handler=object())])


class _NoTurns(Pacer):
    """There is always something else to do first."""

    async def next(self) -> None:
        await asyncio.Event().wait()


class _Heartbeats:
    """A dispatcher that answers all calls."""

    def __getattr__(self, name: str) -> Any:
        async def answer(request: Any, caller: Caller) -> Any:
            return dispatcher_pb2.HeartbeatResponse()

        return answer


async def test_heartbeats_do_not_wait_for_other_work_of_nodes(directory: Path) -> None:
    """A node ends its session after 5 seconds without a reply; reconnecting takes much longer."""
    identity = Identity(node_id="n1", cluster_id="c1", role=Role.WORKER)
    peer = PeerIdentity(address="192.0.2.1:1", identity=identity)
    server = RpcServer(
        authorize=lambda access, _, metadata: Caller(peer=peer), on_fatal=_never, pacer=_NoTurns()
    )
    descriptor = dispatcher_pb2.DESCRIPTOR.services_by_name["Dispatcher"]
    running = server.build([RpcService(descriptor=descriptor, handler=_Heartbeats())])
    running.add_insecure_port(f"unix:{directory}/s")
    await running.start()
    async with grpc.aio.insecure_channel(f"unix:{directory}/s") as channel:
        stub: Any = dispatcher_pb2_grpc.DispatcherStub(channel)
        await stub.Heartbeat(dispatcher_pb2.HeartbeatRequest(), timeout=20)
        with pytest.raises(grpc.aio.AioRpcError, match="Deadline Exceeded"):
            await stub.UpdateTaskStatus(dispatcher_pb2.UpdateTaskStatusRequest(), timeout=0.1)
    await running.stop(None)


@pytest.mark.parametrize("value", ["x" * 100_000, "\U0001f40b" * 2000, "\udcff"], ids=len)
async def test_an_error_arrives_whatever_it_quotes(directory: Path, value: str) -> None:
    error = errors.InvalidArgumentError(f"name {value} is invalid")
    async with serving(directory, Handler(error), _never) as stub:
        code, text = await outcome(stub)
    assert (code, text[:5], text[-11:]) == ("INVALID_ARGUMENT", "name ", " is invalid")


async def test_the_uploads_of_a_worker_are_limited(directory: Path, monkeypatch) -> None:
    received = asyncio.Queue()

    class Broker(_Heartbeats):
        async def PublishLogs(self, requests, caller):  # noqa: N802
            async for request in requests:
                received.put_nowait(request.subscription_id)

    monkeypatch.setattr("manager.rpc.quota.BYTES", 1)
    identity = Identity(node_id="n1", cluster_id="c1", role=Role.WORKER)
    caller = Caller(peer=PeerIdentity(address="192.0.2.1:1", identity=identity))
    server = RpcServer(authorize=lambda *_: caller, on_fatal=_never, uploads=Quota(streams=1))
    descriptor = logbroker_pb2.DESCRIPTOR.services_by_name["LogBroker"]
    running = server.build([RpcService(descriptor=descriptor, handler=Broker())])
    running.add_insecure_port(f"unix:{directory}/s")
    await running.start()
    async with grpc.aio.insecure_channel(f"unix:{directory}/s") as channel:
        stub = logbroker_pb2_grpc.LogBrokerStub(channel)
        upload = stub.PublishLogs()
        for text in ("small", "large" * 1000):
            await upload.write(logbroker_pb2.PublishLogsMessage(subscription_id=text))
        assert await received.get() == "small"
        assert await stub.PublishLogs().code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert received.empty()
        upload.cancel()
    await running.stop(None)


def _never(error: InvariantError) -> None:
    raise AssertionError(error)


@pytest.mark.parametrize(
    ("grace", "duration", "status"), [(60, 0.1, "OK"), (0.1, 60, "UNAVAILABLE")]
)
async def test_a_stopping_server_gives_calls_a_grace_period(
    directory, monkeypatch, grace, duration, status
):
    monkeypatch.setattr("manager.rpc.server.STOP_SECONDS", grace)

    class SlowHandler(Handler):
        async def Check(self, request, caller):  # noqa: N802
            running.cancel()
            await asyncio.sleep(duration)
            return await super().Check(request, caller)

    handler, started = SlowHandler(), asyncio.Event()
    service = RpcService(descriptor=HEALTH, handler=handler)
    server = RpcServer(authorize=authorize, on_fatal=pytest.fail).build([service])
    server.add_insecure_port(f"unix:{directory}/s")
    running = asyncio.create_task(serve(server, started))
    await started.wait()
    async with grpc.aio.insecure_channel(f"unix:{directory}/s") as channel:
        call = asyncio.create_task(outcome(health_pb2_grpc.HealthStub(channel)))
        await asyncio.wait({running})
        assert bool(handler.callers) is (status == "OK")
        assert (await call)[0] == status


@pytest.mark.parametrize(
    "error",
    [
        PermissionDeniedError("no", denial=errors.Denial.MAY_NOT_FORWARD),
        PermissionDeniedError(MAY_NOT_FORWARD),  # Compatibility with 0.13: it sends only words.
    ],
)
async def test_a_manager_that_the_leader_has_demoted_is_unavailable(directory, error):
    leader = SimpleNamespace(addr=f"unix:{directory}/s")
    tracker = SimpleNamespace(current=leader, on_change=lambda _: None)
    context = SimpleNamespace(time_remaining=lambda: None)
    caller = authorize(None, "", ())
    async with (
        serving(directory, Handler(error), pytest.fail),
        grpc.aio.insecure_channel(leader.addr) as channel,
    ):
        forwarder = Forwarder(tracker, SimpleNamespace(channel=lambda *_, **__: channel), float)
        with pytest.raises(errors.UnavailableError, match="use a manager"):
            await forwarder._forward(leader, HEALTH.methods_by_name["Check"], b"", caller, context)
