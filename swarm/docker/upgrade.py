"""Engine API requests that upgrade their HTTP connection to a raw bidirectional stream."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from pathlib import Path
from typing import Final

from swarm.docker import sockets
from swarm.docker.client import EngineError, error_message
from swarm.errors import UnavailableError

TIMEOUT: Final = 60.0
"""Timeout for the engine's response to an upgrade request, in seconds."""

MAX_HEAD: Final = 64 * 1024
READ_SIZE: Final = 64 * 1024


class RawStream:
    """A raw bidirectional connection to the engine, after an HTTP upgrade.

    Unlike an asyncio transport, it does not discard unread data when a write fails.
    """

    def __init__(self, sock: socket.socket, received: bytes = b"") -> None:
        self._socket = sock
        self._received = received

    async def read(self) -> bytes:
        """Return the next chunk of data, or ``b""`` at EOF."""
        data, self._received = self._received, b""
        try:
            return data or await asyncio.get_running_loop().sock_recv(self._socket, READ_SIZE)
        except ConnectionError:  # the engine has closed it with unread input
            return b""

    async def write(self, data: bytes) -> None:
        """Send data. It is discarded if the engine has closed the connection."""
        with contextlib.suppress(ConnectionError):
            await asyncio.get_running_loop().sock_sendall(self._socket, data)

    def end_input(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._socket.close()


async def upgrade(engine: Path, path: str, body: object = None) -> RawStream:
    """POST an optional JSON body to the engine and upgrade the connection to a raw stream.

    Raises:
        EngineError: the engine rejected the call.
        UnavailableError: it does not answer.
    """
    data = b"" if body is None else json.dumps(body).encode()
    request = (
        f"POST {path} HTTP/1.1\r\nHost: engine\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(data)}\r\n\r\n"
    )
    with contextlib.ExitStack() as stack:
        try:
            async with asyncio.timeout(TIMEOUT):
                sock = stack.enter_context(await sockets.connect(engine))
                await RawStream(sock).write(request.encode() + data)
                received = await _read_response(RawStream(sock))
        except OSError as error:
            raise UnavailableError(f"the container engine at {engine} is not responding") from error
        stack.pop_all()
    return RawStream(sock, received)


async def _read_response(stream: RawStream) -> bytes:
    """Read the HTTP response headers and return any data that was received after them."""
    received = b""
    while b"\r\n\r\n" not in received:
        if len(received) > MAX_HEAD:
            raise ConnectionError
        data = await stream.read()
        if not data:
            raise ConnectionError
        received += data
    head, _, rest = received.partition(b"\r\n\r\n")
    _, _, after_version = head.partition(b" ")
    status = after_version[:3]
    if status in {b"101", b"200"}:
        return rest
    stream.end_input()  # This makes the engine close the connection after its error message.
    while len(rest) < MAX_HEAD and (data := await stream.read()):
        rest += data
    raise EngineError(int(status) if status.isdigit() else 500, error_message(rest))
