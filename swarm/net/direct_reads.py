"""Read-only calls between the processes of one host, at a fraction of the CPU time of gRPC.

A connection carries one call at a time. A request is a frame with the name of an RPC and its
protobuf message, and so is the response. There are no error responses: a server that cannot answer
closes the connection, and the client repeats the call over gRPC, which waits, retries and explains
failures. The same happens if the server runs a release without this socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarm.errors import SwarmError
from swarm.net import sockets

MAX_CONNECTIONS: Final = 32
"""Maximum number of connections to a server, and so of the responses that it holds in memory."""

_HEADER: Final = struct.Struct("!BI")
"""The lengths of a frame's name and message."""

Answer: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]
"""Returns the response to an RPC's name and request. Raises SwarmError to leave it to gRPC."""

log = structlog.get_logger(__name__)


async def serve_reads(path: Path, answer: Answer) -> None:
    """Answer calls on a socket that only this user can open, until cancelled."""
    slots = asyncio.Semaphore(MAX_CONNECTIONS)

    async def handle(sock: socket.socket, _address: object) -> None:
        if not slots.locked():
            async with slots:
                await _serve_connection(sock, answer)

    def report(error: OSError) -> None:
        log.warning("accept.failed", socket=str(path), reason=str(error))

    with sockets.listen_unix(path, mode=0o600) as listener, contextlib.ExitStack() as stack:
        stack.callback(path.unlink, missing_ok=True)
        await sockets.serve(listener, handle, report)


async def _serve_connection(sock: socket.socket, answer: Answer) -> None:
    try:
        with contextlib.closing(await _Connection.open(sock)) as connection:
            while True:
                method, request = await connection.receive()
                await connection.send(method, await answer(method, request))
    except (SwarmError, OSError, EOFError):
        pass
    except Exception:
        log.exception("read.failed")


class ReadClient:
    """Calls the server at ``path``, and keeps its connections for later calls."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[_Connection] = []

    @property
    def is_connected(self) -> bool:
        """Whether a connection from an earlier call is available."""
        return bool(self._idle)

    async def call(self, method: str, request: bytes) -> bytes | None:
        """Return the response, or None if the call must go over gRPC. The caller sets a timeout."""
        with contextlib.suppress(OSError, EOFError):
            connection = self._idle.pop() if self._idle else await self._connect()
            try:
                await connection.send(method, request)
                _, response = await connection.receive()
            except BaseException:
                connection.close()  # A late response must not be taken for that of the next call.
                raise
            self._idle.append(connection)
            return response
        return None

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()

    async def _connect(self) -> _Connection:
        return await _Connection.open(await sockets.connect_unix(self._path))


class _Connection:
    """Sends and receives frames. Raises OSError or EOFError if the peer has closed its end."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, sock: socket.socket) -> _Connection:
        """Take over a connected socket."""
        owned = socket.socket(fileno=sock.detach())
        return cls(*await asyncio.open_unix_connection(sock=owned))

    async def send(self, method: str, message: bytes) -> None:
        if self._writer.is_closing():  # uvloop would raise RuntimeError
            raise ConnectionResetError
        name = method.encode()
        self._writer.write(_HEADER.pack(len(name), len(message)) + name + message)
        await self._writer.drain()

    async def receive(self) -> tuple[str, bytes]:
        read = self._reader.readexactly
        name_size, message_size = _HEADER.unpack(await read(_HEADER.size))
        name = await read(name_size)
        return name.decode(), await read(message_size)

    def close(self) -> None:
        self._writer.transport.abort()
