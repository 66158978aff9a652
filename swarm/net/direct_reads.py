"""Read-only calls between the processes of one host, at a fraction of the CPU time of gRPC.

A connection carries one call at a time. A request is a frame with the name of an RPC and its
protobuf message, and so is the response. There are no error responses: a server that cannot answer
closes the connection, and the client repeats the call over gRPC, which waits, retries and explains
failures. The same happens if the server runs a release without this socket. Both sides count
these fallbacks, because only the server knows why it closed a connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from swarm.errors import InvariantError, SwarmError
from swarm.net import sockets

MAX_CONNECTIONS: Final = 32
"""Maximum number of connections to a server, and so of the responses that it holds in memory."""

MANAGER_READS: Final = (
    "ListClusters",
    "ListConfigs",
    "ListNetworks",
    "ListNodes",
    "ListSecrets",
    "ListServices",
    "ListServiceStatuses",
    "ListTasks",
)
"""The methods of the Control service that a manager answers directly."""

_HEADER: Final = struct.Struct("!BI")
"""The lengths of a frame's name and message."""

Answer: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]
"""Returns the response to an RPC's name and request. Raises SwarmError to leave it to gRPC."""

log = structlog.get_logger(__name__)


class Fallbacks:
    """Counts the calls on one socket that were left to gRPC, by reason."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._counts: Counter[str] = Counter()

    def count(self, reason: str) -> None:
        """Count a call. The total is logged whenever it has doubled, so polls cause few lines."""
        self._counts[reason] += 1
        total = self._counts[reason]
        if total.bit_count() == 1:
            log.info("read.fallback", socket=str(self._path), reason=reason, total=total)


async def serve_reads(path: Path, answer: Answer) -> None:
    """Answer calls on a socket that only this user can open, until cancelled."""
    slots = asyncio.Semaphore(MAX_CONNECTIONS)
    fallbacks = Fallbacks(path)

    async def handle(sock: socket.socket, _address: object) -> None:
        if slots.locked():
            fallbacks.count("TOO_MANY_CONNECTIONS")
            return
        async with slots:
            await _serve_connection(sock, answer, fallbacks)

    def report(error: OSError) -> None:
        log.warning("accept.failed", socket=str(path), reason=str(error))

    with sockets.listen_unix(path, mode=0o600) as listener, contextlib.ExitStack() as stack:
        stack.callback(path.unlink, missing_ok=True)
        await sockets.serve(listener, handle, report)


async def _serve_connection(sock: socket.socket, answer: Answer, fallbacks: Fallbacks) -> None:
    try:
        with contextlib.closing(await _Connection.open(sock)) as connection:
            while True:
                method, request = await connection.receive()
                await connection.send(method, await answer(method, request))
    except (ConnectionError, EOFError):
        pass  # The client has gone.
    except Exception as error:
        status = error.status if isinstance(error, SwarmError) else InvariantError.status
        fallbacks.count(status)
        if status == InvariantError.status:
            log.exception("read.failed")


class ReadClient:
    """Calls the server at ``path``, and keeps its connections for later calls."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._idle: list[_Connection] = []
        self.fallbacks = Fallbacks(path)

    async def call(self, method: str, request: bytes) -> bytes | None:
        """Return the response, or None if the call must go over gRPC. The caller sets a timeout."""
        try:
            connection = self._idle.pop() if self._idle else await self._connect()
        except OSError:
            self.fallbacks.count("CANNOT_CONNECT")
            return None
        try:
            await connection.send(method, request)
            _, response = await connection.receive()
        except (OSError, EOFError):
            connection.close()
            self.fallbacks.count("CLOSED_BY_SERVER")
            return None
        except BaseException:
            connection.close()  # A late response must not be taken for that of the next call.
            raise
        self._idle.append(connection)
        return response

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
        frame = await read(name_size + message_size)
        return frame[:name_size].decode(), frame[name_size:]

    def close(self) -> None:
        self._writer.transport.abort()
