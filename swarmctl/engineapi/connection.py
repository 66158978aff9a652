"""Routes a client connection, which carries one request, to a handler or to the engine.

For the engine, bytes are relayed unchanged in both directions, so uploads, streams and terminals
need no special handling.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from typing import Any, Final
from urllib.parse import unquote

from swarm.net.relay import RelayConnection
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.head import Head, parse_head_untrusted
from swarmctl.engineapi.host import NO_ENGINE, HostEngine, split
from swarmctl.engineapi.request import COMMON_HEADERS
from swarmctl.engineapi.routes import find_handler
from swarmctl.engineapi.versions import Version, text, translate_query

HEAD_SECONDS: Final = 30.0
"""Timeout for receiving the request line and headers."""


class Connection(asyncio.Protocol):
    """A client connection that reads the request headers and then routes the request.

    Args:
        engine: receives the requests that have no handler.
        handler: creates the protocol that parses a request for our handlers.
        spawn: starts a task that the server owns.
        connected: called with the transport when the client connects.
    """

    def __init__(
        self,
        engine: HostEngine,
        handler: Callable[[], asyncio.Protocol],
        spawn: Callable[[Any], object],
        connected: Callable[[asyncio.BaseTransport], None],
    ) -> None:
        self._engine = engine
        self._handler = handler
        self._spawn = spawn
        self._connected = connected
        self._received = bytearray()
        self._transport: Any = None
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport
        self._connected(transport)
        self._timer = asyncio.get_running_loop().call_later(HEAD_SECONDS, transport.close)

    def connection_lost(self, _: Exception | None) -> None:
        self._stop_timer()

    def data_received(self, data: bytes) -> None:
        self._received += data
        try:
            parsed = parse_head_untrusted(self._received)
            if parsed is None:
                return
            head, body = parsed
            # Decode the path as the engine would. Otherwise, an encoded request could reach the
            # engine and make it join the swarm alongside our daemon.
            version, path = split(unquote(head.path))
        except RefusedError as error:
            self._refuse(error)
            return
        self._stop_timer()
        if find_handler(head.method, path) is not None:
            protocol = self._handler()
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            protocol.data_received(bytes(head) + body)
            return
        self._transport.pause_reading()
        self._spawn(self._join_engine(version, path, head, body))

    async def _join_engine(self, version: Version, path: str, head: Head, body: bytes) -> None:
        """Forward the request to the engine, and relay data in both directions."""
        socket = self._engine.find()
        try:
            gap = await self._engine.gap(version)
            query = translate_query(gap, head.method, path, head.query)
        except RefusedError as error:
            self._refuse(error)
            return
        _, encoded_path = split(head.path)
        head = head._replace(path=f"/v{text(gap.engine)}{encoded_path}", query=query)
        if b"upgrade" not in b"".join(head.values(b"connection")):
            others = (header for header in head.headers if header[0].lower() != b"connection")
            head = head._replace(headers=[*others, (b"Connection", b"close")])
        client = RelayConnection()
        engine = RelayConnection()
        client.half_open = True  # needed for: echo text | docker run -i
        if socket is None:
            self._refuse(RefusedError(503, NO_ENGINE))
            return
        try:
            await asyncio.get_running_loop().create_unix_connection(lambda: engine, str(socket))
        except OSError as error:
            self._refuse(RefusedError(503, f"cannot connect to {socket}: {error.strerror}"))
            return
        engine.write(bytes(head) + body)
        client.take_over(self._transport)
        client.connect_to(engine)
        engine.connect_to(client)

    def _refuse(self, error: RefusedError) -> None:
        self._transport.write(response_to(error))
        self._transport.close()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def response_to(error: RefusedError) -> bytes:
    """Serialise an error as a complete HTTP response."""
    body = json.dumps(error.body).encode()
    headers = {
        **COMMON_HEADERS,
        "Content-Type": "application/json",
        "Content-Length": str(len(body)),
        "Connection": "close",
    }
    lines = [f"HTTP/1.1 {error.code} Refused"]
    for name, value in headers.items():
        lines.append(f"{name}: {value}")
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body
