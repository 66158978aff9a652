"""Forwards leader-only calls to the leader, unchanged and on the caller's behalf.

A unary call that fails because the leader changes is retried under its request ID, here or at the
new leader. The store carries out each request once. Streams end with the leader's term and clients
open new ones; a stream that has not sent anything yet is retried like a unary call.

Source: SwarmKit ``ca/forward.go`` and ``protobuf/plugin/raftproxy``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio
import structlog
from google.protobuf.descriptor import MethodDescriptor

from manager.dispatcher.admission import TermEndedError
from manager.replication import DroppedError, NotLeaderError, QuorumLostError
from manager.rpc.access import MAY_NOT_FORWARD, Caller, forwarding_metadata
from manager.rpc.leader import Leader, LeaderTracker
from swarm.contract import DENIAL_KEY, FROM_MANAGER_KEY, OPTIONAL_KEY, REQUEST_ID_KEY
from swarm.errors import Denial, SwarmError, UnavailableError, error_of
from swarm.net import grpc_options
from swarm.net.dialer import TlsDialer
from swarm.net.grpc_errors import explain
from swarm.net.grpc_streams import copy_responses
from swarm.timing import LEADER_WAIT, STREAM_LEADER_WAIT

RETRY_SECONDS: Final = 0.1
"""Delay before a failed call is retried if the leader has not changed, in seconds."""

CALL_SECONDS: Final = 30.0
"""Timeout of a forwarded call that has no gRPC client to set one, in seconds."""

LEADER_CHANGED: Final = (NotLeaderError, QuorumLostError, DroppedError)
"""The errors raised when a leader change interrupts a write."""

OWN_METADATA: Final = "overswarm-"
"""Prefix of the gRPC metadata keys that are forwarded to the leader."""

MAX_MESSAGE: Final = grpc_options.UNLIMITED

Context: TypeAlias = "grpc.aio.ServicerContext[Any, Any]"

log = structlog.get_logger(__name__)


class LeaderLostError(TermEndedError):
    """The leader to which a call was forwarded is unreachable or has stepped down.

    ``started`` is true if the leader had already sent the first message of a stream.
    """

    def __init__(self, text: str, *, started: bool = False) -> None:
        super().__init__(text)
        self.started = started


class Forwarder:
    """Forwards calls to the leader. :meth:`run` must be running while the server is.

    ``return_pause`` returns how long a client should wait before it reopens a stream that a leader
    change has ended, or None for no delay.
    """

    def __init__(
        self, leader: LeaderTracker, dialer: TlsDialer, return_pause: Callable[[], float | None]
    ) -> None:
        self._return_pause = return_pause
        self._leader = leader
        self._dialer = dialer
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._calls: dict[Any, str] = {}  # running call -> address of the leader
        self._unused: asyncio.Queue[grpc.aio.Channel] = asyncio.Queue()
        leader.on_change(self._leader_changed)

    async def run(self) -> None:
        """Close connections to former leaders. On cancellation, close all connections."""
        try:
            while True:
                channel = await self._unused.get()
                await channel.close()
        finally:
            for channel in self._channels.values():
                await channel.close()
            self._channels.clear()

    async def call_leader(
        self,
        method: MethodDescriptor,
        request: Any,
        caller: Caller,
        context: Context,
        answer: Callable[[], Awaitable[Any]],
    ) -> Any:
        """Forward a call to the leader, or call ``answer`` if this manager is the leader.

        ``request`` is in serialized form. A streamed response is written to ``context``, and None
        is returned.
        """
        now = asyncio.get_running_loop().time
        is_stream = method.client_streaming or method.server_streaming
        max_wait = STREAM_LEADER_WAIT if is_stream else LEADER_WAIT
        remaining: float | None = context.time_remaining()
        if remaining is not None:
            max_wait = min(remaining, max_wait)
        if OPTIONAL_KEY in caller.metadata:
            max_wait = min(LEADER_WAIT - self._leader.outage_seconds, max_wait)
        deadline = now() + max_wait
        while True:
            leader = await self._leader.wait_for_leader(deadline - now())
            try:
                if leader.is_self:
                    return await answer()
                if caller.forwarded:
                    # The manager that forwarded the call finds the new leader itself.
                    raise NotLeaderError(None, leader.addr)
                return await self._forward(leader, method, request, caller, context)
            except (*LEADER_CHANGED, LeaderLostError) as error:
                if isinstance(error, LeaderLostError) and error.started:
                    error.retry_after = self._return_pause()
                if caller.forwarded or not _can_repeat(method, error) or now() >= deadline:
                    raise
                log.debug("rpc.retry", rpc=method.full_name, detail=str(error))
            if self._leader.current == leader:
                await self._leader.wait_for_change(RETRY_SECONDS)

    async def call_once(
        self, leader: Leader, method: MethodDescriptor, request: bytes, caller: Caller
    ) -> bytes:
        """Forward a unary call without retries. Any failure raises a SwarmError."""
        call = self._start(leader, method, request, caller, CALL_SECONDS)
        try:
            response: bytes = await self._during_term(leader, call, call)
        except grpc.aio.AioRpcError as error:
            raise error_of(error.code().name, explain(error, "the leader")) from error
        finally:
            call.cancel()
        return response

    def _start(
        self,
        leader: Leader,
        method: MethodDescriptor,
        request: Any,
        caller: Caller,
        seconds: float | None,
    ) -> Any:
        """Start a call to the leader on the caller's behalf."""
        channel = self._channel(leader.addr)
        make: Any = {
            (False, False): channel.unary_unary,
            (False, True): channel.unary_stream,
            (True, False): channel.stream_unary,
            (True, True): channel.stream_stream,
        }[method.client_streaming, method.server_streaming]
        metadata: list[tuple[str, str | bytes]] = list(forwarding_metadata(caller))
        metadata.append((REQUEST_ID_KEY, caller.request_id))
        for key, value in caller.metadata.items():
            if key.startswith(OWN_METADATA):
                metadata.append((key, value))
        path = f"/{method.containing_service.full_name}/{method.name}"
        return make(path)(request, metadata=tuple(metadata), timeout=seconds)

    async def _forward(
        self,
        leader: Leader,
        method: MethodDescriptor,
        request: Any,
        caller: Caller,
        context: Context,
    ) -> bytes | None:
        call = self._start(leader, method, request, caller, context.time_remaining())
        copy = _StreamCopy()
        try:
            work = copy.run(call, context) if method.server_streaming else call
            response: bytes | None = await self._during_term(leader, call, work)
        except LeaderLostError as error:
            error.started = copy.started
            raise
        except grpc.aio.AioRpcError as error:
            if _is_leader_change(error):
                dial_error = self._dialer.last_error(leader.addr)
                reason = str(dial_error) if dial_error else explain(error, "it")
                raise LeaderLostError(
                    f"the leader at {leader.addr} is not responding: {reason}", started=copy.started
                ) from error
            trailing = tuple(error.trailing_metadata() or ())
            is_demoted = (DENIAL_KEY, Denial.MAY_NOT_FORWARD) in trailing
            # Compatibility with 0.13: its managers send and expect only these words.
            is_demoted |= error.details() == MAY_NOT_FORWARD
            if is_demoted:  # Another manager would serve this caller.
                raise UnavailableError(MAY_NOT_FORWARD) from error
            # Pass the leader's status on to the caller.
            await context.abort(
                error.code(), explain(error, f"the leader at {leader.addr}"), trailing
            )
        finally:
            call.cancel()
        return response

    async def _during_term(self, leader: Leader, call: Any, work: Awaitable[Any]) -> Any:
        """Await ``work``; cancel ``call`` when the leader's term ends."""
        if self._leader.current != leader:
            call.cancel()
        self._calls[call] = leader.addr
        try:
            return await work
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise LeaderLostError("the leader of the swarm changed") from None
        finally:
            self._calls.pop(call, None)

    def _leader_changed(self, leader: Leader | None) -> None:
        addr = None if leader is None or leader.is_self else leader.addr
        for call, called_addr in tuple(self._calls.items()):
            if called_addr != addr:
                call.cancel()
        for channel_addr in list(self._channels):
            if channel_addr != addr:
                self._unused.put_nowait(self._channels.pop(channel_addr))

    def _channel(self, addr: str) -> grpc.aio.Channel:
        if addr not in self._channels:
            self._channels[addr] = self._dialer.channel(
                addr, options=grpc_options.client(MAX_MESSAGE)
            )
        return self._channels[addr]


class _StreamCopy:
    """Copies the responses of the leader to the caller."""

    started = False

    async def run(self, call: AsyncIterator[bytes], context: Context) -> None:
        async def write(message: bytes) -> None:
            self.started = True
            await context.write(message)

        await copy_responses(call, write)


def _is_leader_change(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a call did not reach a leader, or was interrupted by a change of leader."""
    for key, value in error.trailing_metadata() or ():
        if key == FROM_MANAGER_KEY:
            return value == "true"
    # A manager that stops cancels the calls it has not answered.
    return error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED}


def _can_repeat(method: MethodDescriptor, error: SwarmError) -> bool:
    """Return whether a failed call can be retried, which requires that nothing was streamed."""
    if method.client_streaming:
        return False
    if isinstance(error, LeaderLostError):
        return not error.started
    return not method.server_streaming or isinstance(error, NotLeaderError)
