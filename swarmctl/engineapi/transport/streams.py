"""Reads and writes Unix sockets, and detects when a client hangs up."""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, Final

READ_SIZE: Final = 64 << 10


class Stream:
    """A non-blocking socket that reads only on demand.

    An asyncio transport would read ahead, which prevents handing the socket to another process. It
    would also discard an unread response when a write fails.

    Attributes:
        is_abandoned: whether we have cut the connection, or passed it to another process.
    """

    def __init__(self, sock: socket.socket, unread: bytes = b"", unsent: bytes = b"") -> None:
        sock.setblocking(False)
        self.socket = sock
        self.is_abandoned = False
        self._loop = asyncio.get_running_loop()
        self._unread = unread
        self._unsent = bytearray(unsent)
        self._has_yielded = False

    @property
    def has_buffered_data(self) -> bool:
        return bool(self._unread)

    @property
    def buffers(self) -> tuple[bytes, bytes]:
        """The bytes that were pushed back, and those that a write has yet to send."""
        return self._unread, bytes(self._unsent)

    def abandon(self) -> None:
        """Leave the socket alone from now on. Reads and writes raise ConnectionError."""
        self.is_abandoned = True

    def _require_ownership(self) -> None:
        if self.is_abandoned:
            raise ConnectionAbortedError("the connection was cut or handed over")

    async def wait_writable(self) -> None:
        await self._wait(self._loop.add_writer, self._loop.remove_writer)

    async def wait_readable(self) -> None:
        """Wait for data or EOF, without consuming either."""
        if not self._unread:
            await self._wait(self._loop.add_reader, self._loop.remove_reader)
            self._has_yielded = True

    async def read(self) -> bytes:
        """Return the next bytes, or ``b""`` at EOF. No data is lost if this is cancelled."""
        if not self._has_yielded:
            await asyncio.sleep(0)  # A peer that always has data must not starve the others.
        self._has_yielded = False
        if self._unread:
            data, self._unread = self._unread, b""
            return data
        while True:
            self._require_ownership()
            try:
                return self.socket.recv(READ_SIZE)
            except BlockingIOError:
                await self.wait_readable()
            except ConnectionError:  # The peer closed the socket with unread input.
                return b""

    def unread(self, data: bytes) -> None:
        """Push data back, so that the next read returns it."""
        self._unread = data + self._unread

    async def write(self, data: bytes) -> None:
        """Send all of ``data``. Raise ConnectionError if the peer has closed the socket."""
        self._unsent += data
        await self.flush()

    async def flush(self) -> None:
        """Finish a write that was interrupted, possibly in another process."""
        while self._unsent:
            self._require_ownership()
            try:
                del self._unsent[: self.socket.send(self._unsent)]
            except BlockingIOError:
                await self.wait_writable()

    def write_eof(self) -> None:
        with contextlib.suppress(OSError):
            self._require_ownership()
            self.socket.shutdown(socket.SHUT_WR)

    async def _wait(self, add: Callable[..., object], remove: Callable[[int], object]) -> None:
        ready = self._loop.create_future()
        descriptor = self.socket.fileno()
        add(descriptor, _resolve, ready)
        try:
            await ready
        finally:
            remove(descriptor)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


class Interrupt(asyncio.Event):
    """An event that cancels work when it is set. Unlike :func:`race`, it needs no extra tasks."""

    def __init__(self) -> None:
        super().__init__()
        self._scopes: set[asyncio.Timeout] = set()

    def set(self) -> None:
        if not self.is_set():
            super().set()
            for scope in self._scopes:
                scope.reschedule(0)

    async def run_until_set(self, work: Awaitable[object]) -> None:
        """Await ``work``. If the event is set first, cancel the work and return."""
        scope = asyncio.timeout(0 if self.is_set() else None)
        try:
            async with scope:
                self._scopes.add(scope)
                await work
        except TimeoutError:
            if not scope.expired():
                raise
        finally:
            self._scopes.discard(scope)


class ClientStream(Stream):
    """A stream to a client, with events that a :class:`HangUpWatcher` sets.

    Attributes:
        half_closed: the client will send nothing more, but may still read.
        closed: the client has gone. This implies ``half_closed``.
    """

    def __init__(self, sock: socket.socket, unread: bytes = b"", unsent: bytes = b"") -> None:
        super().__init__(sock, unread, unsent)
        self.half_closed = asyncio.Event()
        self.closed = Interrupt()


class HangUpWatcher:
    """Detects closed and half-closed sockets, even while nothing is read or written.

    Reading cannot tell the two apart, and the event loop does not expose epoll's hang-up events.
    """

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._clients: dict[int, ClientStream] = {}
        asyncio.get_running_loop().add_reader(self._epoll.fileno(), self._notify)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._epoll.fileno())
        self._epoll.close()

    @contextlib.contextmanager
    def watch(self, client: ClientStream) -> Iterator[None]:
        descriptor = client.socket.fileno()
        self._epoll.register(descriptor, select.EPOLLRDHUP | select.EPOLLET)
        self._clients[descriptor] = client
        try:
            yield
        finally:
            del self._clients[descriptor]
            self._epoll.unregister(descriptor)

    def _notify(self) -> None:
        for descriptor, events in self._epoll.poll(0):
            client = self._clients[descriptor]
            client.half_closed.set()
            if events & (select.EPOLLHUP | select.EPOLLERR):
                client.closed.set()


async def race(*coroutines: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until one returns or raises. Then cancel the others, and wait for them."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
    for result in results:
        if isinstance(result, Exception):
            raise result
