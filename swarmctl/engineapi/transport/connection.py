"""Serves persistent HTTP/1.1 connections, authorising and routing each request separately."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import structlog

from swarm.process.stream_garbage import stream_ended
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.transport.exchange import Exchange, format_refusal
from swarmctl.engineapi.transport.head import is_one_head, parse_head_untrusted, read_head
from swarmctl.engineapi.transport.responses import answer
from swarmctl.engineapi.transport.streams import ClientStream, HangUpWatcher, Interrupt

HEAD_SECONDS: Final = 30.0
"""Timeout for the request line and headers, counted from their first byte."""

LINGER_SECONDS: Final = 0.5
"""How long to drain input before closing, so that a client in mid-upload gets the response."""

STOP_SECONDS: Final = 3.0
"""How long a stopping server waits for requests that have no response yet."""

STREAM_STOP_SECONDS: Final = 0.5
"""How long a stopping server waits for responses that have begun, which may be endless."""

Authorise: TypeAlias = Callable[[Exchange], None]
"""Checks a request, and may sanitise it. Raises RefusedError if it is not allowed."""

log = structlog.get_logger(component="engineapi")


class Connections:
    """Owns the client connections of a server, and passes their requests to ``handle``."""

    def __init__(self, handle: Callable[[Exchange], Awaitable[None]]) -> None:
        self._handle = handle
        self._hang_ups = HangUpWatcher()
        self._tasks: set[asyncio.Task[None]] = set()
        self._exchanges: set[Exchange] = set()
        self._stopping = Interrupt()
        self._idle_sockets: list[socket.socket] = []
        self._clock = asyncio.get_running_loop().time
        self._last_closed = self._clock()

    @property
    def unused_seconds(self) -> float:
        """Seconds since the last client disconnected, or zero while any is connected."""
        return 0.0 if self._tasks else self._clock() - self._last_closed

    def add(self, sock: socket.socket, authorise: Authorise | None = None) -> None:
        """Take over a Unix socket and serve it. Without ``authorise``, it has full access."""
        if self._stopping.is_set():
            sock.close()
            return
        task = asyncio.create_task(self._serve(ClientStream(sock), authorise))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def stop(self) -> list[socket.socket]:
        """Finish the current requests, and return the open connections that have full access."""
        self._stopping.set()
        deadline = self._clock() + STOP_SECONDS
        while self._tasks and self._clock() < deadline:
            await asyncio.wait(self._tasks, timeout=STREAM_STOP_SECONDS)
            if all(exchange.is_response_started for exchange in self._exchanges):
                break
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._hang_ups.close()
        return self._idle_sockets

    async def _serve(self, client: ClientStream, authorise: Authorise | None) -> None:
        try:
            with client.socket, self._hang_ups.watch(client):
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
        self._exchanges.add(exchange)
        try:
            await self._handle(exchange)
        finally:
            self._exchanges.remove(exchange)
            if client.half_closed.is_set() or not exchange.is_response_complete:
                stream_ended()
        return exchange.keep_alive and exchange.is_response_complete


async def _linger(client: ClientStream) -> None:
    client.write_eof()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LINGER_SECONDS):
            while await client.read():
                pass
