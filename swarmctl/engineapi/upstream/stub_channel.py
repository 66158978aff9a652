"""Lets gRPC's generated stubs send their calls through a function, which chooses the transport."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeAlias, cast

import grpc.aio
from google.protobuf.message import Message

Send: TypeAlias = Callable[[str, bytes, float], Awaitable[bytes]]
"""Returns the response to a call, given its method's path, its request and its timeout."""


def stub_channel(send: Send, default_timeout: float) -> grpc.aio.Channel:
    """Return a channel for a stub's unary methods. Their only option is ``timeout``."""
    return cast("grpc.aio.Channel", _Channel(send, default_timeout))


class _Channel:
    """The part of a channel that a stub's constructor uses."""

    def __init__(self, send: Send, default_timeout: float) -> None:
        self._send = send
        self._default_timeout = default_timeout

    def unary_unary(
        self, path: str, response_deserializer: Callable[[bytes], Message], **_: object
    ) -> Callable[[Message], Awaitable[Message]]:
        async def call(
            request: Message,
            *,
            timeout: float = self._default_timeout,  # noqa: ASYNC109  # gRPC's name
        ) -> Message:
            response = await self._send(path, request.SerializeToString(), timeout)
            return response_deserializer(response)

        return call

    def _omit(self, _path: str, **_: object) -> None:
        """Leave a streaming method out of the stub. It needs a real channel."""

    unary_stream = stream_unary = stream_stream = _omit
