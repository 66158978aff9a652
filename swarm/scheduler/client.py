"""The scheduler API client, which connects to managers over TLS or through a local socket.

Calls are retried, if necessary with another manager, until they are answered or the time is up.
Each call has a request id, so it takes effect only once.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import grpc
import grpc.aio

from swarm import errors
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.docker.swarmkit.control_pb2_grpc import ControlStub
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.api.overswarm.v1.scheduler_pb2_grpc import ClientCertificatesStub, SchedulerStub
from swarm.contract import REQUEST_ID_KEY
from swarm.model import Network, Node, Service, ServiceSpec, TaskState, Version
from swarm.net import grpc_options
from swarm.net.grpc_errors import explain
from swarm.scheduler.codec import (
    decode_create_tasks,
    decode_result,
    decode_update,
)
from swarm.scheduler.model import (
    Conditions,
    CreateTasksResult,
    Lease,
    LeaseLostError,
    PlacementResult,
    Refusal,
    Refusals,
    TaskPlacement,
    WatchKind,
    WatchUpdate,
)
from swarm.util import text
from swarm.util.backoff import Backoff

if TYPE_CHECKING:  # TLS is slow to import, and users of this package's other modules need none.
    from swarm.identity.certs import Credentials

CALL_TIMEOUT: Final = 30.0
"""Default deadline for a call and its retries, in seconds. An election takes 1 to 2 seconds."""

ATTEMPT_TIMEOUT: Final = 10.0
MIN_PAUSE: Final = 0.2
MAX_PAUSE: Final = 2.0
"""Maximum delay between retries, in seconds. The delay doubles after each attempt."""

MAX_PLACEMENTS: Final = 1000
"""Maximum number of task placements that managers accept in one request."""

LEASE_SECONDS: Final = 15.0
STANDBY_PAUSE: Final = 1.0
"""Delay between a standby's attempts to acquire a lease, in seconds."""

RELEASE_TIMEOUT: Final = 3.0
"""Maximum wait for the release of a lease, in seconds."""

_CONDITIONAL_CALLS: Final = {
    "CreateTasks": "create_tasks",
    "SetDesiredState": "set_desired_state",
    "Release": "release",
    "Explain": "explain",
}
"""Maps each method to its field in the messages of ``ConditionalCall``."""

_RETRYABLE: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.CANCELLED,
    }
)
_CHANNEL_OPTIONS: Final = grpc_options.client()
_KEEPALIVE: Final = grpc_options.keepalive(interval=5, timeout=ATTEMPT_TIMEOUT)
"""Channel options that end a watch whose manager hangs or is cut off."""

log = logging.getLogger("swarm.scheduler")


class SchedulerClient:
    """A client for the managers' scheduler API, with automatic retries and failover.

    Create one with :func:`connect` or :func:`connect_local`.

    Args:
        targets: the addresses of the managers, which are tried in turn.
        open_channel: opens a channel to one of them.
        call_timeout: the deadline for a call and its retries, in seconds.
    """

    def __init__(
        self,
        targets: Sequence[str],
        open_channel: Callable[[str], grpc.aio.Channel],
        *,
        call_timeout: float = CALL_TIMEOUT,
    ) -> None:
        if not targets:
            raise errors.InvalidArgumentError("a scheduler needs the address of a manager")
        self._targets = list(targets)
        self._open_channel = open_channel
        self._call_timeout = call_timeout
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._turn = 0  # selects the current manager

    # Tasks

    async def create_tasks(
        self,
        placements: Iterable[TaskPlacement],
        *,
        atomic: bool = False,
        request_id: str = "",
        lease: Lease | None = None,
        require_empty_slots: bool = False,
        strict: bool = False,
    ) -> CreateTasksResult:
        """Create tasks on the chosen nodes, at most :data:`MAX_PLACEMENTS` per call.

        Args:
            placements: the tasks to create, each with its node.
            atomic: create either all of them or none.
            request_id: pass the same id after a restart of the scheduler to repeat a request
                safely.
            lease: make the change only while this lease is held; see :meth:`lease`.
            require_empty_slots: refuse each placement whose slot has a live task.
            strict: refuse each placement for which :meth:`explain` reports a violation.

        Raises:
            InvalidArgumentError: the request is malformed.
            ConflictError: the request id was used for a different request.
            LeaseLostError: the lease has ended.
            UnavailableError: no manager has answered in time. The tasks may have been created;
                repeat the request with the same request id to find out.
            SwarmError: the whole request was refused.
        """
        request = scheduler_pb2.CreateTasksRequest(
            request_id=request_id or secrets.token_hex(16),
            placements=map(codec.encode, placements),
            atomic=atomic,
        )
        conditions = Conditions(lease=lease, require_empty_slots=require_empty_slots, strict=strict)
        return decode_create_tasks(await self._call_if(conditions, "CreateTasks", request))

    async def explain(
        self,
        placements: Iterable[TaskPlacement],
        *,
        require_empty_slots: bool = False,
        strict: bool = False,
    ) -> tuple[PlacementResult, ...]:
        """Perform a dry run of :meth:`create_tasks`. Its results also list their violations."""
        request = scheduler_pb2.ExplainRequest(placements=map(codec.encode, placements))
        conditions = Conditions(require_empty_slots=require_empty_slots, strict=strict)
        answer = await self._call_if(conditions, "Explain", request)
        return tuple(map(decode_result, answer.results))

    async def set_desired_state(
        self,
        task_ids: Iterable[str],
        state: TaskState,
        *,
        request_id: str = "",
        lease: Lease | None = None,
    ) -> Refusals:
        """Advance the desired state of tasks. Return any refusals, with the change's ``version``.

        The exceptions are those of :meth:`create_tasks`.
        """
        request = scheduler_pb2.SetDesiredStateRequest(
            request_id=request_id or secrets.token_hex(16),
            task_ids=task_ids,
            desired_state=int(state),  # type: ignore[arg-type]  # same numbers
        )
        answer = await self._call_if(Conditions(lease=lease), "SetDesiredState", request)
        refusals = Refusals(codec.decode(Refusal, refusal) for refusal in answer.refused)
        refusals.version = answer.version
        return refusals

    async def release(
        self,
        task_ids: Iterable[str],
        *,
        force: bool = False,
        request_id: str = "",
        lease: Lease | None = None,
    ) -> int:
        """Shut down and delete tasks. Return the store version that includes the change.

        With ``force``, the tasks are deleted immediately, so the caller must be sure that they are
        not running. The exceptions are those of :meth:`create_tasks`.
        """
        request = scheduler_pb2.ReleaseRequest(
            request_id=request_id or secrets.token_hex(16), task_ids=task_ids, force=force
        )
        answer = await self._call_if(Conditions(lease=lease), "Release", request)
        return int(answer.version)

    async def watch(
        self, *, since: int = 0, kinds: Iterable[WatchKind] = (), services: Iterable[str] = ()
    ) -> AsyncIterator[WatchUpdate]:
        """Yield the cluster's state and then its changes, resuming after a change of leader.

        Args:
            since: yield only changes after this version, if the managers still have them.
            kinds: the kinds of objects to watch, or empty for all.
            services: yield only tasks of services with these ids.

        Raises:
            SwarmError: the managers refuse the watch.
        """
        kinds = tuple(kinds)
        services = tuple(services)
        backoff = Backoff(MIN_PAUSE, MAX_PAUSE)
        while True:
            request = scheduler_pb2.WatchRequest(
                since=since,
                kinds=[int(kind) for kind in kinds],  # type: ignore[misc]  # same numbers
                service_ids=services,
            )
            turn, channel = self._channel()
            call: Any = SchedulerStub(channel).Watch(request)
            try:
                async for message in call:
                    update = decode_update(message)
                    # A watch can only resume after a complete reset.
                    if update.version:
                        since = update.version
                    elif update.reset:
                        since = 0
                    backoff.reset()
                    yield update
            except grpc.aio.AioRpcError as error:
                if error.code() not in _RETRYABLE:
                    raise _translated(error) from error
            finally:
                call.cancel()
            self._use_next(turn)
            await asyncio.sleep(backoff.failed())

    # Leases and certificates

    @asynccontextmanager
    async def lease(
        self, name: str, *, holder: str = "", seconds: float = LEASE_SECONDS
    ) -> AsyncIterator[Lease]:
        """Wait for the lease on a name, renew it during the block, and then release it.

        Pass the lease to every change, and plan only once your watch has reached its ``version``.
        If it expires, the next change raises :class:`LeaseLostError`.

        Args:
            name: the name that all copies of the scheduler share.
            holder: describes this copy to people; by default, its host name and process ID.
            seconds: how long the lease lasts without a renewal.

        Raises:
            SwarmError: the managers refuse the lease. While none answers, this keeps waiting.
        """
        request = scheduler_pb2.AcquireLeaseRequest(
            name=name,
            holder=holder or f"{socket.gethostname()}:{os.getpid()}",
            duration_ns=round(seconds * 1e9),
        )
        lease = await self._acquire(request)
        renewing = asyncio.create_task(self._keep_renewing(lease, (seconds or LEASE_SECONDS) / 4))
        try:
            yield codec.decode(Lease, lease)
        finally:
            renewing.cancel()
            await asyncio.wait([renewing])
            with suppress(errors.SwarmError, TimeoutError):  # the lease then expires
                async with asyncio.timeout(RELEASE_TIMEOUT):
                    release = scheduler_pb2.ReleaseLeaseRequest(lease=lease)
                    await self._call(SchedulerStub, "ReleaseLease", release)

    async def _acquire(self, request: scheduler_pb2.AcquireLeaseRequest) -> scheduler_pb2.Lease:
        while True:
            try:
                answer: scheduler_pb2.AcquireLeaseResponse
                answer = await self._call(SchedulerStub, "AcquireLease", request)
                if answer.HasField("lease"):
                    return answer.lease
            except errors.SwarmError as error:
                if not error.retryable:
                    raise
                log.warning("cannot acquire the lease on %s: %s", request.name, error)
            await asyncio.sleep(STANDBY_PAUSE)

    async def _keep_renewing(self, lease: scheduler_pb2.Lease, interval: float) -> None:
        request = scheduler_pb2.RenewLeaseRequest(lease=lease)
        while True:
            await asyncio.sleep(interval)
            try:
                await self._call(
                    SchedulerStub, "RenewLease", request, min(interval, ATTEMPT_TIMEOUT)
                )
            except errors.SwarmError as error:
                log.warning("cannot renew the lease on %s: %s", lease.name, error)
                if isinstance(error, errors.PreconditionError | errors.PermissionDeniedError):
                    return

    async def renew_certificate(self, certificate: bytes) -> bytes:
        """Return the successor of this client's PEM certificate. :func:`connect` calls this."""
        request = scheduler_pb2.RenewClientCertificateRequest(certificate=certificate)
        answer = await self._call(ClientCertificatesStub, "RenewClientCertificate", request)
        return bytes(answer.certificate)

    # Services

    async def create_service(self, spec: ServiceSpec) -> Service:
        """Create a service, and return it with its allocated virtual addresses and ports.

        Raises:
            ConflictError: the name is in use.
            SwarmError: the manager refuses the service.
        """
        request = control_pb2.CreateServiceRequest(spec=codec.encode(spec))
        answer = await self._call(ControlStub, "CreateService", request)
        return codec.decode(Service, answer.service)

    async def update_service(self, service: Service, spec: ServiceSpec) -> Service:
        """Replace a service's spec.

        Raises:
            SwarmError: the service has changed since it was read, or the manager refuses the spec.
        """
        request = control_pb2.UpdateServiceRequest(
            service_id=service.id,
            service_version=codec.encode(Version(index=service.meta.version.index)),
            spec=codec.encode(spec),
        )
        answer = await self._call(ControlStub, "UpdateService", request)
        return codec.decode(Service, answer.service)

    async def remove_service(self, service_id: str) -> None:
        request = control_pb2.RemoveServiceRequest(service_id=service_id)
        await self._call(ControlStub, "RemoveService", request)

    async def services(self, *names: str) -> tuple[Service, ...]:
        """Return the services with the given names, or all services if no names are given."""
        request = control_pb2.ListServicesRequest()
        request.filters.names.extend(names)
        answer = await self._call(ControlStub, "ListServices", request)
        return tuple(codec.decode(Service, service) for service in answer.services)

    async def nodes(self) -> tuple[Node, ...]:
        answer = await self._call(ControlStub, "ListNodes", control_pb2.ListNodesRequest())
        return tuple(codec.decode(Node, node) for node in answer.nodes)

    async def networks(self) -> tuple[Network, ...]:
        answer = await self._call(ControlStub, "ListNetworks", control_pb2.ListNetworksRequest())
        return tuple(codec.decode(Network, network) for network in answer.networks)

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()
        self._channels.clear()

    def _channel(self) -> tuple[int, grpc.aio.Channel]:
        target = self._targets[self._turn % len(self._targets)]
        channel = self._channels.get(target)
        if channel is None:
            channel = self._channels[target] = self._open_channel(target)
        return self._turn, channel

    def _use_next(self, failed_turn: int) -> None:
        """Switch to the next manager, unless another call has already done so."""
        if self._turn == failed_turn:
            self._turn += 1

    async def _call_if(self, conditions: Conditions, method: str, request: Any) -> Any:
        """Call a method of the Scheduler service, through ``ConditionalCall`` if necessary."""
        if conditions == Conditions():
            return await self._call(SchedulerStub, method, request)
        field = _CONDITIONAL_CALLS[method]
        call = scheduler_pb2.ConditionalCallRequest(
            conditions=codec.encode(conditions), **{field: request}
        )
        try:
            return getattr(await self._call(SchedulerStub, "ConditionalCall", call), field)
        except errors.PreconditionError as error:
            if conditions.lease is None:
                raise
            raise LeaseLostError(str(error)) from error

    async def _call(
        self,
        stub: Callable[[grpc.aio.Channel], Any],
        method: str,
        request: Any,
        attempt_timeout: float = ATTEMPT_TIMEOUT,
    ) -> Any:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._call_timeout
        backoff = Backoff(MIN_PAUSE, MAX_PAUSE)
        metadata = ((REQUEST_ID_KEY, secrets.token_hex(12)),)
        while True:
            left = deadline - loop.time()
            turn, channel = self._channel()
            try:
                call = getattr(stub(channel), method)
                return await call(request, timeout=min(attempt_timeout, left), metadata=metadata)
            except grpc.aio.AioRpcError as error:
                left = deadline - loop.time()
                if error.code() not in _RETRYABLE or left <= backoff.pause:
                    raise _translated(error) from error
            self._use_next(turn)
            await asyncio.sleep(backoff.failed())


@asynccontextmanager
async def connect(
    targets: Sequence[str],
    credentials: Credentials,
    *,
    directory: Path,
    call_timeout: float = CALL_TIMEOUT,
) -> AsyncIterator[SchedulerClient]:
    """Connect to the managers of a cluster with a client certificate.

    The certificate is renewed before it expires. If it comes from :func:`load_credentials`, the new
    one replaces ``cert.pem``.

    Args:
        targets: ``host:port`` of one or more managers.
        credentials: created by ``swarm client-cert create``; see :func:`load_credentials`.
        directory: the directory for the client's unix sockets. No other client may use it.
        call_timeout: the deadline for a call and its retries, in seconds.

    Raises:
        HostError: the credentials cannot be loaded.
    """
    from swarm.net.dialer import TlsDialer
    from swarm.scheduler.renewal import keep_renewed

    dialer = TlsDialer(directory=directory, credentials=credentials, logger=log)

    def open_channel(target: str) -> grpc.aio.Channel:
        return dialer.channel(target, options=(*_CHANNEL_OPTIONS, *_KEEPALIVE))

    client = SchedulerClient(targets, open_channel, call_timeout=call_timeout)
    # A TaskGroup would wrap the exceptions of the caller's block in an ExceptionGroup.
    running = asyncio.create_task(dialer.run())
    try:
        async with keep_renewed(credentials, client.renew_certificate, dialer.reload):
            yield client
    finally:
        try:
            await client.close()
        finally:
            running.cancel()
            await asyncio.wait([running])
            dialer.close()  # The task may have been cancelled before it began.
            if not running.cancelled():
                log.error("the connections have failed", exc_info=running.exception())


@asynccontextmanager
async def connect_local(
    path: Path, *, call_timeout: float = CALL_TIMEOUT
) -> AsyncIterator[SchedulerClient]:
    """Connect to the daemon's or manager's unix socket on a manager node. This requires root."""
    client = SchedulerClient(
        [f"unix:{path}"],
        lambda target: grpc.aio.insecure_channel(target, options=_CHANNEL_OPTIONS),
        call_timeout=call_timeout,
    )
    try:
        yield client
    finally:
        await client.close()


def load_credentials(directory: Path) -> Credentials:
    """Load ``ca.pem``, ``cert.pem`` and ``key.pem``, written by ``swarm client-cert create``.

    Raises:
        HostError: a file is missing or cannot be read.
    """
    from swarm.identity.certs import Credentials

    try:
        root, cert, key = (
            text.pem((directory / name).read_bytes(), name)
            for name in ("ca.pem", "cert.pem", "key.pem")
        )
    except (OSError, errors.InvalidArgumentError) as error:
        raise errors.HostError(f"no client certificate in {directory}: {error}") from error
    cert_path = directory.absolute() / "cert.pem"
    return Credentials(root_pem=root, cert_pem=cert, key_pem=key, cert_path=cert_path)


def load_managers(directory: Path) -> tuple[str, ...]:
    """Read the managers' addresses that ``swarm client-cert create`` wrote, one per line.

    Raises:
        HostError: the file is missing or cannot be read.
    """
    try:
        lines = text.decode((directory / "managers").read_bytes(), "managers").split()
    except (OSError, errors.InvalidArgumentError) as error:
        raise errors.HostError(f"no list of managers in {directory}: {error}") from error
    return tuple(lines)


def _translated(error: grpc.aio.AioRpcError) -> errors.SwarmError:
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        return errors.UnimplementedError(
            f"a manager does not support this call ({error.details()}); upgrade all managers"
        )
    return errors.error_of(error.code().name, explain(error, "the manager"))
