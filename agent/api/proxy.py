"""Forwards manager RPCs unchanged to this node's manager process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio

from agent.api.errors import Context
from agent.member.manager_client import explain_outage, open_channel
from agent.status import NodeStatus
from swarm.errors import PreconditionError
from swarm.net.grpc_errors import explain
from swarm.net.grpc_streams import copy_responses

EXEC: Final = ("/overswarm.v1.Exec/Run", "/overswarm.v1.Exec/RunOneOff")
"""The forwarded RPCs that use bidirectional streaming."""

PREFIXES: Final = (
    "/docker.swarmkit.v1.Control/",
    "/docker.swarmkit.v1.CA/GetUnlockKey",
    "/docker.swarmkit.v1.Logs/",
    "/overswarm.v1.Events/",
    "/overswarm.v1.Images/",
    "/overswarm.v1.Keys/",
    "/overswarm.v1.Plans/",
    "/overswarm.v1.Projects/",
    "/overswarm.v1.Slots/",
    "/overswarm.v1.Releases/",
    "/overswarm.v1.Rollouts/",
    "/overswarm.v1.Log/Move",
    "/overswarm.v1.Networks/",
    "/overswarm.v1.ClientCertificates/",
    "/overswarm.v1.Scheduler/",
    "/overswarm.v1.Diagnostics/Ask",
    *EXEC,
)
STREAMS: Final = frozenset(
    {
        "/docker.swarmkit.v1.Logs/SubscribeLogs",
        "/overswarm.v1.Diagnostics/Ask",
        "/overswarm.v1.Events/WatchEvents",
        "/overswarm.v1.Images/PushImage",
        "/overswarm.v1.Scheduler/Watch",
    }
)
"""The forwarded RPCs that return a stream of responses."""

TIMEOUT: Final = 60.0
"""Maximum duration of a forwarded unary call, in seconds."""

START_SECONDS: Final = 10.0
"""Maximum time that a call waits for a manager process that is starting."""

START_POLL_SECONDS: Final = 0.1

CLOSE_GRACE: Final = 1.0
"""Grace period for pending calls when a failed channel is closed, in seconds."""

_CREATE_NETWORK: Final = "/docker.swarmkit.v1.Control/CreateNetwork"
_Forward: TypeAlias = Callable[[], Awaitable[bytes]]


class ManagerProxy(grpc.GenericRpcHandler):
    """Forwards RPCs to the local manager process without decoding the messages.

    Args:
        run_dir: contains the manager process's socket.
        status: says whether this node is a manager, and why its manager does not serve.
        create_network: runs a ``CreateNetwork`` call, given the function that forwards it.
    """

    def __init__(
        self,
        run_dir: Path,
        status: NodeStatus,
        create_network: Callable[[_Forward], Awaitable[bytes]],
    ) -> None:
        self._run_dir = run_dir
        self._status = status
        self._create_network = create_network
        self._channel: grpc.aio.Channel | None = None

    def service(self, handler_call_details: Any) -> Any:
        method: str = handler_call_details.method
        if not method.startswith(PREFIXES):
            return None
        if method in EXEC:
            return grpc.stream_stream_rpc_method_handler(partial(self._stream, method))
        if method in STREAMS:
            return grpc.unary_stream_rpc_method_handler(partial(self._stream, method))
        return grpc.unary_unary_rpc_method_handler(partial(self._call, method))

    async def close(self) -> None:
        if self._channel is not None:
            await self._channel.close()

    async def _stream(self, method: str, request: object, context: Context) -> None:
        channel = await self._connect()
        make_stub = channel.stream_stream if method in EXEC else channel.unary_stream
        stream: Any = make_stub(method)
        call = stream(request, metadata=context.invocation_metadata())
        try:
            await copy_responses(call, context.write)
        except grpc.aio.AioRpcError as error:
            await self._fail(error, context)
        finally:
            call.cancel()

    async def _call(self, method: str, request: bytes, context: Context) -> bytes:
        forward = partial(self._forward, method, request, context)
        return await (self._create_network(forward) if method == _CREATE_NETWORK else forward())

    async def _forward(self, method: str, request: bytes, context: Context) -> bytes:
        call: Any = (await self._connect()).unary_unary(method)
        try:
            response: bytes = await call(
                request,
                timeout=min(context.time_remaining() or TIMEOUT, TIMEOUT),
                metadata=context.invocation_metadata(),
            )
        except grpc.aio.AioRpcError as error:
            await self._fail(error, context)
            raise
        return response

    async def _fail(self, error: grpc.aio.AioRpcError, context: Context) -> None:
        """Abort a call with the manager's error, or with the reason why the manager is down."""
        code = error.code()
        text = explain(error, "the manager of this node")
        metadata = tuple(error.trailing_metadata() or ())
        if outage := explain_outage(error, self._status.manager_problem):
            code, text = grpc.StatusCode.UNAVAILABLE, outage
        await context.abort(code, text, metadata)

    async def _connect(self) -> grpc.aio.Channel:
        """Return the channel to the manager, after a bounded wait if the manager is starting."""
        deadline = time.monotonic() + START_SECONDS
        while True:
            channel = await self._usable_channel()
            if not self._status.is_manager_starting or time.monotonic() >= deadline:
                return channel
            if channel.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
                return channel
            await asyncio.sleep(START_POLL_SECONDS)

    async def _usable_channel(self) -> grpc.aio.Channel:
        """Return the channel to the manager, replacing it if it has failed.

        A failed channel would reject calls until its next connection attempt.
        """
        if refusal := self._status.why_no_manager_role:
            raise PreconditionError(refusal)
        old = self._channel
        if old is not None and old.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self._channel = None
            await old.close(CLOSE_GRACE)
        # Nothing is awaited from here on, or a concurrent call could close the returned channel.
        if self._channel is None:
            self._channel = open_channel(self._run_dir)
        return self._channel
