"""Calls to other managers: join the Raft group, report a new address, check health.

While a manager joins, its port serves only health checks, which the leader uses to test the
address.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio
import structlog
from grpc_health.v1 import health_pb2 as grpc_health_pb2
from grpc_health.v1 import health_pb2_grpc as grpc_health_pb2_grpc

from manager.replication import Log, LogIdentity, LogStatus
from manager.rpc.access import authorize_by_certificate
from manager.rpc.health import DockerHealth
from manager.rpc.membership import NEW_MEMBER, RAFT_ID_KEY
from manager.rpc.server import RpcServer, RpcService, serve
from manager.store import Store
from swarm.api.docker.swarmkit import (
    ca_pb2,
    ca_pb2_grpc,
    health_pb2,
    health_pb2_grpc,
    membership_pb2,
    membership_pb2_grpc,
)
from swarm.api.overswarm.v1 import log_pb2, log_pb2_grpc
from swarm.contract import VERSION_KEY
from swarm.errors import (
    InvariantError,
    PermissionDeniedError,
    PreconditionError,
    SwarmError,
    UnavailableError,
)
from swarm.identity.certs import Credentials, Identity
from swarm.net.dialer import TlsDialer
from swarm.net.grpc_errors import explain
from swarm.net.listener import ListenerFactory, Server, server_socket
from swarm.net.sockets import split_target
from swarm.release import version

CALL_SECONDS: Final = 15.0
"""Timeout of a call to another manager, in seconds.

It allows for the leader's health check and an election.
"""

HEALTH_SECONDS: Final = 5.0
JOIN_SECONDS: Final = 20.0
"""Seconds to keep trying to join while no manager is reachable or there is no leader."""

JOIN_RETRY_SECONDS: Final = 0.5
ADDRESS_RETRY_SECONDS: Final = 1.0
POLL_SECONDS: Final = 0.2
END_CHECKS: Final = 20
END_CHECK_SECONDS: Final = 0.01
"""Seconds between checks that a manager's port has closed.

The process that serves the port exits shortly after the manager.
"""

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoinedGroup:
    """The result of joining the manager group.

    ``addresses`` maps the other managers' Raft IDs to their addresses.
    """

    identity: LogIdentity
    addresses: Mapping[int, str]
    unlock_key: bytes | None = field(repr=False)
    access: bytes = field(repr=False)
    """The etcd connection settings, or empty for Raft.

    See :attr:`manager.replication.Log.access`.
    """


async def join_raft_group(
    managers: Sequence[str], *, addr: str, identity: Identity, dialer: TlsDialer
) -> JoinedGroup:
    """Join the Raft group through any of ``managers``, advertising the address ``addr``."""
    now = asyncio.get_running_loop().time
    deadline = now() + JOIN_SECONDS
    while True:
        for target in managers:
            try:
                async with _connection(dialer, target) as channel:
                    return await _join(channel, addr, identity)
            except SwarmError as error:
                if not error.retryable or now() > deadline:
                    raise
                log.info("join.retry", manager=target, detail=str(error))
        await asyncio.sleep(JOIN_RETRY_SECONDS)


async def _join(channel: grpc.aio.Channel, addr: str, identity: Identity) -> JoinedGroup:
    key = await ca_pb2_grpc.CAStub(channel).GetUnlockKey(
        ca_pb2.GetUnlockKeyRequest(), timeout=CALL_SECONDS
    )
    response = await membership_pb2_grpc.RaftMembershipStub(channel).Join(
        membership_pb2.JoinRequest(addr=addr),
        metadata=((RAFT_ID_KEY, NEW_MEMBER), (VERSION_KEY, version())),
        timeout=CALL_SECONDS,
    )
    if not 0 < response.raft_id < 1 << 63:
        raise UnavailableError("the leader returned an invalid raft id")
    # Request access only after joining. Until then, the managers could move to another log.
    access = await log_pb2_grpc.LogStub(channel).GetAccess(
        log_pb2.GetAccessRequest(), timeout=CALL_SECONDS
    )
    addresses = {member.raft_id: member.addr for member in response.members}
    addresses.pop(response.raft_id, None)
    return JoinedGroup(
        identity=LogIdentity(
            cluster_id=identity.cluster_id, raft_id=response.raft_id, node_id=identity.node_id
        ),
        addresses=addresses,
        unlock_key=bytes(key.unlock_key) or None,
        access=bytes(access.access),
    )


@contextlib.asynccontextmanager
async def serve_health(
    store: Store,
    listener_of: ListenerFactory,
    directory: Path,
    listen: tuple[str, int],
    credentials: Credentials,
    on_fatal: Callable[[InvariantError], None],
) -> AsyncGenerator[None]:
    """Serve only health checks to other managers for the duration of the context.

    The server's Unix socket is created in ``directory``.
    """
    identity = credentials.identity
    assert identity is not None  # noqa: S101  # the caller has checked it
    listener = listener_of(directory=directory, credentials=credentials, listen=[listen])
    authorize = authorize_by_certificate(store, identity.cluster_id)
    health = RpcService(
        descriptor=health_pb2.DESCRIPTOR.services_by_name["Health"],
        handler=DockerHealth(lambda: True),
    )
    server = RpcServer(authorize=authorize, on_fatal=on_fatal).build([health])
    listener.bind()
    server.add_insecure_port(f"unix:{server_socket(directory, Server.MANAGERS)}")
    async with asyncio.TaskGroup() as group:
        started = asyncio.Event()
        tasks = [group.create_task(serve(server, started))]
        await started.wait()
        tasks.append(group.create_task(listener.run()))
        yield
        for task in tasks:
            task.cancel()


async def check_health(dialer: TlsDialer, addr: str, service: str) -> None:
    """Run a gRPC health check against another manager, and raise an error if it fails.

    An empty service name means the process as a whole.
    """
    async with _connection(dialer, addr) as channel:
        response = await health_pb2_grpc.HealthStub(channel).Check(
            health_pb2.HealthCheckRequest(service=service), timeout=HEALTH_SECONDS
        )
    if response.status != health_pb2.HealthCheckResponse.SERVING:
        raise UnavailableError(f"the manager at {addr} is not ready")


async def is_current(dialer: TlsDialer, addr: str) -> bool:
    """Return whether another manager serves ``Releases``, which it answers even without a leader.

    Compatibility with 0.13: its managers do not state their release, but are the first to serve it.
    """
    request = grpc_health_pb2.HealthCheckRequest(service="overswarm.v1.Releases")
    try:
        async with _connection(dialer, addr) as channel:
            stub: Any = grpc_health_pb2_grpc.HealthStub(channel)
            await stub.Check(request, timeout=HEALTH_SECONDS)
    except PreconditionError:  # It has answered, and does not know the service.
        return False
    return True


async def has_ended(dialer: TlsDialer, addr: str) -> bool:
    """Wait until the connection to another manager closes, and return whether it has exited.

    A manager counts as exited if it responded earlier and now refuses new connections.
    """
    answered = False
    with contextlib.suppress(SwarmError):
        async with _connection(dialer, addr) as channel:
            stub: Any = grpc_health_pb2_grpc.HealthStub(channel)
            async for _ in stub.Watch(grpc_health_pb2.HealthCheckRequest()):
                answered = True
    if not answered:
        return False
    host, port = split_target(addr)
    for _ in range(END_CHECKS):
        try:
            async with asyncio.timeout(HEALTH_SECONDS):
                _, writer = await asyncio.open_connection(host, port)
        except ConnectionRefusedError:
            return True
        except OSError:  # including TimeoutError
            return False
        writer.close()
        await asyncio.sleep(END_CHECK_SECONDS)
    return False


async def get_access(dialer: TlsDialer, addr: str) -> bytes:
    """Fetch another manager's etcd connection settings, which are empty if it uses Raft."""
    async with _connection(dialer, addr) as channel:
        response = await log_pb2_grpc.LogStub(channel).GetAccess(
            log_pb2.GetAccessRequest(), timeout=HEALTH_SECONDS
        )
    return bytes(response.access)


async def report_address(replication: Log, addr: str, dialer: TlsDialer) -> None:
    """Report changes of this manager's address to the other managers, until cancelled.

    Nodes receive the new address through their sessions.
    """

    def has_changed(status: LogStatus) -> bool:
        member = status.members.get(status.id)
        return member is not None and member.addr != addr

    while True:
        await wait_for_status(replication, has_changed, poll=None)
        status = replication.status
        try:
            if status.leader_id == status.id:
                await replication.update_member(raft_id=status.id, addr=addr)
            else:
                others = [m.addr for m in status.members.values() if m.raft_id != status.id]
                await _report_address(others, status.id, addr, dialer)
        except InvariantError:
            raise
        except SwarmError as error:
            log.info("address.not_reported", detail=str(error))
        await asyncio.sleep(ADDRESS_RETRY_SECONDS)


async def _report_address(
    managers: Sequence[str], raft_id: int, addr: str, dialer: TlsDialer
) -> None:
    """Report an address to the first manager that accepts it."""
    failure: SwarmError | None = None
    for target in managers:
        try:
            async with _connection(dialer, target) as channel:
                await membership_pb2_grpc.RaftMembershipStub(channel).Join(
                    membership_pb2.JoinRequest(addr=addr),
                    metadata=((RAFT_ID_KEY, f"{raft_id:x}"),),
                    timeout=CALL_SECONDS,
                )
                return
        except SwarmError as error:
            failure = error
    if failure is not None:
        raise failure


async def wait_for_status(
    replication: Log, condition: Callable[[LogStatus], bool], poll: float | None = POLL_SECONDS
) -> None:
    """Wait until the replicated log's status satisfies ``condition``.

    ``poll`` is the polling interval in seconds. It may be None if the condition depends only on the
    membership, whose changes trigger a notification.
    """
    changed = asyncio.Event()
    unsubscribe = replication.on_status(lambda _: changed.set())
    try:
        while not condition(replication.status):
            changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(poll):
                    await changed.wait()
    finally:
        unsubscribe()


@contextlib.asynccontextmanager
async def _connection(dialer: TlsDialer, target: str) -> AsyncIterator[grpc.aio.Channel]:
    """Open a channel to a manager, and convert gRPC errors to SwarmError."""
    channel = dialer.channel(target)
    try:
        yield channel
    except grpc.aio.AioRpcError as error:
        code = error.code()
        text = explain(error, "it")
        if code in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
            failure = dialer.last_error(target) or UnavailableError(f"manager {target}: {text}")
            raise failure from error
        if code is grpc.StatusCode.ABORTED:
            raise UnavailableError(f"manager {target}: {text}") from error
        if code is grpc.StatusCode.PERMISSION_DENIED:
            raise PermissionDeniedError(text) from error
        raise PreconditionError(text) from error
    finally:
        await channel.close()
