"""The server behind ``docker.sock``, which exposes the swarm and the host's engine."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Collection
from pathlib import Path
from typing import Final

import structlog

from swarm.net.sockets import ACCEPT_PAUSE, BACKLOG
from swarmctl.engineapi.page import RemotePage
from swarmctl.engineapi.routes import Dispatcher
from swarmctl.engineapi.transport import carrier
from swarmctl.engineapi.transport.connection import Connections
from swarmctl.engineapi.transport.streams import Stream, race
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.host import HostEngine
from swarmctl.engineapi.upstream.membership import wait_for_leave

IDLE_SECONDS: Final = 600.0
"""Idle time after which the API process exits. It is restarted when the next client connects."""

POLL_SECONDS: Final = 2.0
"""Interval for checking whether the process is still needed."""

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

    async def run(self) -> None:
        daemon = Daemon(self._daemon)
        engine = HostEngine(self._engines)
        path = Path(self._listener.getsockname())
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._listener)
            stack.push_async_callback(daemon.close)
            stack.push_async_callback(engine.close)
            group = await stack.enter_async_context(asyncio.TaskGroup())
            page = RemotePage(self._daemon, group.create_task, lambda: wait_for_leave(daemon))
            connections = Connections(Dispatcher(daemon, engine, page).handle)
            if self._remote is not None:
                from swarmctl.engineapi.remote import RemoteAccess  # TLS takes time to load

                access = RemoteAccess(self._remote, daemon, connections, self._names)
                remote = group.create_task(access.run())
                stack.callback(remote.cancel)
            log.info("engineapi.started")
            try:
                await race(self._accept(connections), _wait_until_unused(connections, path))
            finally:
                await carrier.send(path, await connections.stop())

    async def _accept(self, connections: Connections) -> None:
        """Accept connections until cancelled. Each one is registered at once, so none is lost."""
        listener = Stream(self._listener)
        self._listener.listen(BACKLOG)
        while True:
            await listener.wait_readable()
            try:
                sock, address = self._listener.accept()
            except BlockingIOError:
                continue
            except OSError as error:  # out of descriptors or memory
                log.warning("accept.failed", reason=str(error))
                await asyncio.sleep(ACCEPT_PAUSE)
                continue
            clients = carrier.receive(sock) if carrier.is_carrier(address) else [sock]
            for client in clients:
                connections.add(client)


async def _wait_until_unused(connections: Connections, path: Path) -> None:
    """Wait for the idle timeout, which is cut short once the socket's file has been removed."""
    while connections.unused_seconds < IDLE_SECONDS:
        await asyncio.sleep(min(POLL_SECONDS, IDLE_SECONDS))
        if connections.unused_seconds > POLL_SECONDS and not path.is_socket():  # noqa: ASYNC240
            break
    log.info("engineapi.idle")
