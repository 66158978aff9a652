"""The manager's gRPC server, which authorizes, forwards and dispatches calls.

A handler has one method per RPC, with the same name. Streams are generators::

    async def GetNetwork(self, request, caller) -> GetNetworkResponse: ...
    async def Watch(self, request, caller) -> AsyncGenerator[WatchResponse]: ...

Handlers raise :class:`swarm.errors.SwarmError`, which the server converts to a gRPC status.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable
from contextlib import ExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import quote

import grpc
import grpc.aio
import structlog
from google.protobuf import message_factory
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import DecodeError, Message

from manager.dispatcher.admission import TermEndedError
from manager.rpc.access import Access, Authorize, Caller, access_of
from manager.rpc.forwarding import LEADER_CHANGED, Context, Forwarder
from manager.rpc.quota import UPLOAD_FACTOR, UPLOADS, Quota
from swarm.contract import DENIAL_KEY, FROM_MANAGER_KEY, RETRY_AFTER_KEY
from swarm.errors import (
    BusyError,
    InvalidArgumentError,
    InvariantError,
    SwarmError,
    UnimplementedError,
)
from swarm.identity.certs import Role
from swarm.net import grpc_options
from swarm.net.pacer import Pacer

MAX_REQUEST_BYTES: Final = 4 * 1024 * 1024
"""Maximum size of a request, in bytes. SwarmKit has the same limit."""

STOP_SECONDS: Final = 0.5
"""Grace period for running calls when the server stops, in seconds."""

HEARTBEAT: Final = "Heartbeat"

MAX_METADATA: Final = 16 * 1024
MAX_ERROR: Final = 7000
"""Maximum size of an encoded error message, in bytes.

At 8 KiB or more, clients would get a transport error instead.
"""
OPTIONS: Final = grpc_options.ACCEPT_PINGS

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class CallLimits:
    """Per-connection limits of one gRPC server.

    There is no shared limit, because one client could exhaust it. The listener limits the number of
    connections (:class:`swarm.net.listener.ListenerLimits`).
    """

    calls: int
    """Maximum number of concurrent calls per connection. Further calls wait in the client."""
    request_bytes: int = MAX_REQUEST_BYTES


PUBLIC: Final = CallLimits(calls=4, request_bytes=16 * 1024)
"""Limits for unauthenticated clients, which can only join.

A certificate request is smaller than 2 KiB.
"""

MEMBERS: Final = CallLimits(calls=256, request_bytes=1024 * 1024)
"""Limits for workers and schedulers. Only managers need larger requests, to store configs."""

MANAGERS: Final = CallLimits(calls=16_384)
"""Limits for managers. A follower forwards the calls of all its nodes on one connection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RpcService:
    """A gRPC service and its handler. A service without a handler is reported as unsupported.

    ``access`` is the rule for a third-party service, whose definition does not declare one.
    """

    descriptor: ServiceDescriptor
    handler: object | None
    access: Access | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RpcServer:
    """Builds a gRPC server from handlers. Without a forwarder, all calls are answered locally."""

    authorize: Authorize
    on_fatal: Callable[[InvariantError], None]
    forwarder: Forwarder | None = None
    quota: Quota = field(default_factory=Quota)
    uploads: Quota = field(default_factory=lambda: Quota(streams=UPLOADS, factor=UPLOAD_FACTOR))
    pacer: Pacer = field(default_factory=Pacer)
    """Starts the calls of workers and unauthenticated clients one at a time.

    Thousands can arrive at once. Heartbeats are exempt, because they are cheap and a node that gets
    no response abandons its session.
    """

    def build(
        self,
        services: Iterable[RpcService],
        limits: CallLimits = MANAGERS,
        create_server: Callable[..., grpc.aio.Server] = grpc.aio.server,
    ) -> grpc.aio.Server:
        """Return a server, or raise if an RPC has no access rule or no handler."""
        options = (
            *OPTIONS,
            *grpc_options.call_limits(limits.calls, MAX_METADATA),
            *grpc_options.message_limits(limits.request_bytes, grpc_options.UNLIMITED),
        )
        server = create_server(options=options)
        for service in services:
            methods = {
                method.name: self._method(service, method) for method in service.descriptor.methods
            }
            name = service.descriptor.full_name
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, methods),))
        return server

    def _method(
        self, service: RpcService, method: MethodDescriptor
    ) -> grpc.RpcMethodHandler[Any, Any]:
        access = service.access or access_of(method)
        handler: Any = _unsupported
        if service.handler is not None:
            handler = getattr(service.handler, method.name, None)
        if handler is None:
            raise InvariantError(f"{method.full_name} has no handler")

        async def call(request: Any, context: Context) -> Any:
            try:
                metadata: Any = context.invocation_metadata() or ()
                caller = self.authorize(access, context.peer(), metadata)
                caller = replace(caller, call=method.name)

                async def answer() -> Any:
                    parse = _parse_stream_untrusted if method.client_streaming else parse_untrusted
                    response = handler(parse(method, metered), caller)
                    if not method.server_streaming:
                        return await response
                    async with aclosing(response):
                        async for message in response:
                            await context.write(message)
                    return None

                async with self._within_quota(caller, method, request) as metered:
                    if access.leader and self.forwarder is not None:
                        return await self.forwarder.call_leader(
                            method, metered, caller, context, answer
                        )
                    return await answer()
            except Exception as error:  # noqa: BLE001  # every failure becomes a status
                await self._fail(method, error, context)

        make = {
            (False, False): grpc.unary_unary_rpc_method_handler,
            (False, True): grpc.unary_stream_rpc_method_handler,
            (True, False): grpc.stream_unary_rpc_method_handler,
            (True, True): grpc.stream_stream_rpc_method_handler,
        }[method.client_streaming, method.server_streaming]
        # Requests are parsed only where they are answered, so that they can be forwarded unchanged.
        method_handler: grpc.RpcMethodHandler[Any, Any] = make(call, response_serializer=serialize)
        return method_handler

    @asynccontextmanager
    async def _within_quota(
        self, caller: Caller, method: MethodDescriptor, request: Any
    ) -> AsyncGenerator[Any]:
        """Apply a worker's rate and stream limits to a call.

        Yield the request, or a throttled stream of requests.
        """
        identity = caller.peer.identity
        worker = identity is not None and identity.role is Role.WORKER
        if identity is None or (worker and caller.call != HEARTBEAT):
            await self.pacer.next()
        if identity is None or not worker:
            yield request
            return
        # Heartbeats have a separate quota, so that a throttled worker is not marked as down.
        key = f"{identity.node_id}/{caller.call == HEARTBEAT}"
        size = 0 if method.client_streaming else len(request)
        delay = self.quota.count(key, size, asyncio.get_running_loop().time())
        if delay > 0:
            log.debug("rpc.delayed", node=identity.node_id, rpc=caller.call, seconds=delay)
            await asyncio.sleep(delay)
        with ExitStack() as streams:
            if method.server_streaming:
                streams.enter_context(self.quota.stream(identity.node_id))
            if method.client_streaming:
                streams.enter_context(self.uploads.stream(identity.node_id))
                request = self._throttled(identity.node_id, request)
            yield request

    async def _throttled(
        self, node_id: str, requests: AsyncIterator[bytes]
    ) -> AsyncIterator[bytes]:
        now = asyncio.get_running_loop().time
        async for request in requests:
            if delay := self.uploads.count(node_id, len(request), now()):
                await asyncio.sleep(delay)
            yield request

    async def _fail(self, method: MethodDescriptor, error: Exception, context: Context) -> None:
        """Abort a call with the gRPC status that corresponds to ``error``."""
        if isinstance(error, grpc.aio.AbortError):  # the call has already ended
            raise error
        if isinstance(error, SwarmError) and not isinstance(error, InvariantError):
            text = _shortened(str(error))
            log.debug("rpc.failed", rpc=method.full_name, code=error.status, detail=text)
            if method.server_streaming:  # Thousands of streams end when a leader's term does.
                await self.pacer.next()
            metadata = [(FROM_MANAGER_KEY, str(isinstance(error, LEADER_CHANGED)).lower())]
            if isinstance(error, BusyError | TermEndedError) and error.retry_after is not None:
                metadata.append((RETRY_AFTER_KEY, f"{error.retry_after:.1f}"))
            if error.denial is not None:
                metadata.append((DENIAL_KEY, error.denial.value))
            await context.abort(grpc.StatusCode[error.status], text, tuple(metadata))
        log.error("rpc.internal_error", rpc=method.full_name, exc_info=error)
        if isinstance(error, InvariantError):
            self.on_fatal(error)
        await context.abort(grpc.StatusCode.INTERNAL, f"internal error: {type(error).__name__}")


async def serve(
    server: grpc.aio.Server, started: asyncio.Event, may_stop: asyncio.Event | None = None
) -> None:
    """Run a gRPC server until cancelled, and set ``started`` once it accepts calls.

    After the cancellation, it keeps running until ``may_stop`` is set.
    """
    await server.start()
    started.set()
    try:
        # Cancelling the server's wait_for_termination() would also cancel the wait in stop().
        await asyncio.get_running_loop().create_future()
    finally:
        try:
            if may_stop is not None:
                await may_stop.wait()
        finally:
            await server.stop(STOP_SECONDS)


def _shortened(text: str) -> str:
    """Shorten an oversized error message by removing its middle."""
    text = text.encode(errors="replace").decode()
    if len(text) <= MAX_ERROR and len(quote(text, safe=" ,:")) <= MAX_ERROR:
        return text
    return f"{text[:250]} ... {text[-250:]}"


def _unsupported(_request: Message, _caller: Caller) -> Any:
    raise UnimplementedError("this manager does not support the service")


def parse_untrusted(method: MethodDescriptor, request: bytes) -> Message:
    """Parse an RPC's request, or raise InvalidArgumentError."""
    kind: type[Message] = message_factory.GetMessageClass(method.input_type)
    try:
        return kind.FromString(request)
    except DecodeError as error:
        raise InvalidArgumentError(f"the request is not a {kind.__name__}") from error


async def _parse_stream_untrusted(
    method: MethodDescriptor, requests: AsyncIterator[bytes]
) -> AsyncIterator[Message]:
    async for request in requests:
        yield parse_untrusted(method, request)


def serialize(message: Message | bytes) -> bytes:
    """Serialize a handler's response, unless the handler has done so."""
    return message if isinstance(message, bytes) else message.SerializeToString()
