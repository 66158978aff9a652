"""Serves persistent HTTP/1.1 connections, authorising and routing each request separately."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NamedTuple, TypeAlias

import structlog

from swarm.process.stream_garbage import stream_ended
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport import succession
from swarmctl.engineapi.transport.exchange import Exchange, format_refusal
from swarmctl.engineapi.transport.head import is_one_head, parse_head_untrusted, read_head
from swarmctl.engineapi.transport.responses import answer
from swarmctl.engineapi.transport.streams import ClientStream, HangUpWatcher, Interrupt, Stream

HEAD_SECONDS: Final = 300.0
"""Timeout for the request line and headers, counted from their first byte, as in dockerd."""

LINGER_SECONDS: Final = 0.5
"""How long to drain input before closing, so that a client in mid-upload gets the response."""

STOP_SECONDS: Final = 3.0
"""How long a stopping daemon waits for requests that have no response yet."""

STREAM_STOP_SECONDS: Final = 0.5
"""How long a stopping daemon waits for responses that have begun, which may be endless."""

Authorise: TypeAlias = Callable[[Exchange], None]
"""Checks a request, and may sanitise it. Raises RefusedError if it is not allowed."""

log = structlog.get_logger(component="engineapi")


class _Connection(NamedTuple):
    """The task that serves a client. A remote client's TLS session ties it to this process."""

    task: asyncio.Task[None]
    is_local: bool


class Connections:
    """Owns the client connections of a server, and passes their requests to ``handle``."""

    def __init__(self, handle: Callable[[Exchange], Awaitable[None]]) -> None:
        self._handle = handle
        self._hang_ups = HangUpWatcher()
        self._tasks: set[asyncio.Task[None]] = set()
        self._clients: dict[ClientStream, _Connection] = {}
        self._exchanges: set[Exchange] = set()
        self._stopping = Interrupt()
        self._idle_sockets: list[socket.socket] = []
        self._clock = asyncio.get_running_loop().time
        self._last_closed = self._clock()

    @property
    def unused_seconds(self) -> float:
        """Seconds since the last client disconnected, or zero while any is connected."""
        return 0.0 if self._tasks else self._clock() - self._last_closed

    @property
    def is_empty(self) -> bool:
        return not self._tasks and not self._idle_sockets

    def add(self, sock: socket.socket, authorise: Authorise | None = None) -> ClientStream:
        """Take over a Unix socket and serve it. Without ``authorise``, it has full access."""
        client = ClientStream(sock)
        self._start(client, authorise, None)
        return client

    def inherit(self, channel: socket.socket) -> None:
        """Continue the requests that a retired process sends on ``channel``."""

        async def receive() -> None:
            try:
                with channel, contextlib.suppress(ConnectionError):
                    async for exchange in succession.receive(Stream(channel)):
                        self._start(exchange.client, None, exchange)
            except Exception:
                log.exception("succession.failed")

        self._spawn(receive())

    async def retire(self) -> None:
        """Read no further requests, and wait briefly for current ones that may need the daemon."""
        self._stopping.set()
        deadline = self._clock() + STOP_SECONDS
        while self._tasks and self._clock() < deadline:
            await self.wait(STREAM_STOP_SECONDS)
            if all(exchange.is_response_started for exchange in self._exchanges):
                break

    async def wait(self, seconds: float) -> None:
        """Wait up to ``seconds`` until no connection is being served."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=seconds)

    def take_idle(self) -> list[socket.socket]:
        """Remove and return the local connections that are idle after :meth:`retire`."""
        sockets, self._idle_sockets = self._idle_sockets, []
        return sockets

    async def hand_over(self, successor: Stream) -> None:
        """Pass on the requests that can move, and break off other streams that might never end.

        A remote client's stream can never move, so it stays here unless that client reconnects.
        :mod:`swarmctl.engineapi.remote` cuts it if the client loses its access.
        """
        for exchange in tuple(self._exchanges):
            await successor.wait_writable()
            if exchange not in self._exchanges or exchange.client.is_abandoned:
                continue
            connection = self._clients[exchange.client]
            is_expendable = exchange.reconnects or (exchange.follows and connection.is_local)
            if connection.is_local and exchange.can_move():
                try:
                    succession.send(successor, exchange)
                except OSError as error:
                    log.warning("succession.failed", reason=str(error))
                else:
                    connection.task.cancel()
            elif is_expendable and exchange.is_response_started:
                log.info("stream.ended", path=exchange.head.path[:256])
                connection.task.cancel()

    async def close(self) -> None:
        """Cut all connections."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for sock in self.take_idle():
            sock.close()
        self._hang_ups.close()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _start(
        self, client: ClientStream, authorise: Authorise | None, inherited: Exchange | None
    ) -> None:
        task = self._spawn(self._serve(client, authorise, inherited))
        self._clients[client] = _Connection(task, is_local=authorise is None)

    async def _serve(
        self, client: ClientStream, authorise: Authorise | None, inherited: Exchange | None
    ) -> None:
        try:
            with client.socket, self._hang_ups.watch(client):
                if inherited is not None and not await self._answer(inherited):
                    await _linger(client)
                    return
                while await self._wait_for_request(client):
                    if not await self._serve_request(client, authorise):
                        await _linger(client)
                        return
                if authorise is None:
                    self._idle_sockets.append(client.socket.dup())
        except (ConnectionError, TimeoutError):
            pass
        except Exception:
            log.exception("connection.failed")
        finally:
            del self._clients[client]
            self._last_closed = self._clock()

    async def _wait_for_request(self, client: ClientStream) -> bool:
        """Wait for the first byte of a request. Return False if the server stops first."""
        if client.has_buffered_data:
            return True
        await self._stopping.run_until_set(client.wait_readable())
        return not self._stopping.is_set()

    async def _serve_request(self, client: ClientStream, authorise: Authorise | None) -> bool:
        """Serve one request, and return whether the connection can carry another."""
        data = await client.read()
        if not data:
            return False
        data = data.lstrip(b"\r\n")  # Some clients send a line break after a body.
        if not data:
            return True
        try:
            if not is_one_head(data):
                client.unread(data)
                async with asyncio.timeout(HEAD_SECONDS):
                    data = await read_head(client)
            head, parser = parse_head_untrusted(data)
        except RefusedError as error:
            await client.write(format_refusal(error))
            return False
        exchange = Exchange(client, head, parser)
        try:
            if authorise is not None:
                authorise(exchange)
        except RefusedError as error:
            exchange.keep_alive = False
            await exchange.send(answer(error.body, error.code))
            return False
        return await self._answer(exchange)

    async def _answer(self, exchange: Exchange) -> bool:
        """Handle an authorised request, and return whether the connection can carry another."""
        self._exchanges.add(exchange)
        try:
            await self._handle(exchange)
        finally:
            self._exchanges.remove(exchange)
            if exchange.client.half_closed.is_set() or not exchange.is_response_complete:
                stream_ended()
        return exchange.keep_alive and exchange.is_response_complete


async def _linger(client: ClientStream) -> None:
    client.write_eof()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LINGER_SECONDS):
            while await client.read():
                pass
