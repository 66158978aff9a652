"""The server behind ``docker.sock``, which exposes the swarm and the host's engine."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection
from pathlib import Path
from typing import Final

import structlog
from aiohttp import web

from swarmctl.engineapi.connection import Connection
from swarmctl.engineapi.daemon import Daemon
from swarmctl.engineapi.head import MAX_HEAD
from swarmctl.engineapi.host import HostEngine
from swarmctl.engineapi.page import RemotePage
from swarmctl.engineapi.routes import Dispatcher

STOP_GRACE: Final = 0.5
IDLE_SECONDS: Final = 600.0
"""Idle time after which the API process exits. It is restarted when the next client connects."""

log = structlog.get_logger(component="engineapi")


class ApiServer:
    """Serves clients until it has been idle for a while, or until cancelled.

    Args:
        listener: the socket on which clients connect.
        daemon: the daemon's socket.
        engines: possible sockets of the host's engine.
        remote: the TCP socket for clients with a certificate, if remote access is enabled.
        names: additional names at which remote clients reach this host.
    """

    def __init__(
        self,
        listener: socket.socket,
        daemon: Path,
        engines: Collection[Path],
        *,
        remote: socket.socket | None = None,
        names: Collection[str] = (),
    ) -> None:
        self._listener = listener
        self._remote = remote
        self._names = names
        self._daemon = daemon
        self._engines = engines
        self._transports: set[asyncio.BaseTransport] = set()
        self._used = 0.0

    async def run(self) -> None:
        daemon = Daemon(self._daemon)
        engine = HostEngine(self._engines)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(daemon.close)
            stack.push_async_callback(engine.close)
            group = asyncio.TaskGroup()
            page = RemotePage(self._daemon, group.create_task)
            handlers = web.Server(
                Dispatcher(daemon, engine, page).handle,
                access_log=None,
                max_line_size=MAX_HEAD,
                max_field_size=MAX_HEAD,
            )
            stack.push_async_callback(handlers.shutdown, STOP_GRACE)
            await stack.enter_async_context(group)

            def connection() -> asyncio.Protocol:
                return Connection(engine, handlers, group.create_task, self._connected)

            loop = asyncio.get_running_loop()
            # Since Python 3.13, create_unix_server deletes the socket's file when the server
            # closes.
            server = await loop.create_server(connection, sock=self._listener)
            stack.callback(server.close)
            if self._remote is not None:
                from swarmctl.engineapi.remote import RemoteAccess  # TLS takes time to load

                path = Path(self._listener.getsockname())
                access = RemoteAccess(self._remote, daemon, path, self._names)
                remote = group.create_task(access.run())
                stack.callback(remote.cancel)
            log.info("engineapi.started")
            self._used = loop.time()
            # Poll: there is no notification when a relayed connection closes.
            while self._is_used() or loop.time() < self._used + IDLE_SECONDS:  # noqa: ASYNC110
                await asyncio.sleep(IDLE_SECONDS / 10)
            log.info("engineapi.idle")

    def _connected(self, transport: asyncio.BaseTransport) -> None:
        self._transports.add(transport)
        self._used = asyncio.get_running_loop().time()

    def _is_used(self) -> bool:
        self._transports = {
            transport for transport in self._transports if not transport.is_closing()
        }
        return bool(self._transports)
