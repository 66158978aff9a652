"""The server behind ``docker.sock``, which exposes the swarm and the host's engine.

When its daemon stops, the server *retires*. It accepts no more clients, but carries its requests
until they end or the next server takes them over.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection, Coroutine, Sequence
from pathlib import Path
from typing import Any, Final

import structlog

from swarm.contract import EXEC_STREAMS_DIRECTORY
from swarm.net.sockets import ACCEPT_PAUSE, BACKLOG, connect_unix
from swarmctl.engineapi.execs import ExecStreams
from swarmctl.engineapi.page import RemotePage
from swarmctl.engineapi.routes import Dispatcher
from swarmctl.engineapi.transport import carrier, succession
from swarmctl.engineapi.transport.connection import Connections
from swarmctl.engineapi.transport.streams import Stream, race
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.host import HostEngine
from swarmctl.engineapi.upstream.membership import wait_for_leave

IDLE_SECONDS: Final = 600.0
"""Idle time after which the API process exits. It is restarted when the next client connects."""

POLL_SECONDS: Final = 2.0
"""Interval for checking whether the process is still needed."""

RETIRED_POLL_SECONDS: Final = 0.5
"""Interval at which a retired server tries to pass its connections on."""

log = structlog.get_logger(component="engineapi")


class ApiServer:
    """Serves clients until it is retired or has been idle for a while. Cancellation cuts them off.

    Args:
        listener: the socket on which clients connect.
        daemon: the daemon's socket.
        engines: possible sockets of the host's engine.
        remote: the TCP socket for clients with a certificate, if remote access is enabled.
        names: additional names at which remote clients reach this host.
        tls_files: the operator's own CA, certificate and key for remote clients, if any.
    """

    def __init__(
        self,
        listener: socket.socket,
        daemon: Path,
        engines: Collection[Path],
        *,
        remote: socket.socket | None = None,
        names: Collection[str] = (),
        tls_files: Sequence[Path] = (),
    ) -> None:
        self._listener = listener
        self._remote = remote
        self._names = names
        self._tls_files = tls_files
        self._daemon = daemon
        self._engines = engines
        self._path = Path(listener.getsockname())
        self._retiring = asyncio.Event()

    def retire(self) -> None:
        """Stop accepting clients. :meth:`run` returns once no connection is left."""
        self._retiring.set()

    async def run(self, on_retired: Callable[[], None] = lambda: None) -> None:
        """Serve clients. ``on_retired`` is called as soon as another server may start."""
        daemon = Daemon(self._daemon)
        engine = HostEngine(self._engines, daemon)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._listener)
            stack.push_async_callback(daemon.close)
            stack.push_async_callback(engine.close)
            group = await stack.enter_async_context(asyncio.TaskGroup())

            def spawn(work: Coroutine[Any, Any, None]) -> None:
                stack.callback(group.create_task(work).cancel)

            page = RemotePage(self._daemon, spawn, lambda: wait_for_leave(daemon))
            execs = ExecStreams(self._path.with_name(EXEC_STREAMS_DIRECTORY))
            connections = Connections(Dispatcher(daemon, engine, page, execs).handle)
            stack.push_async_callback(connections.close)
            access = None
            if self._remote is not None:
                from swarmctl.engineapi.remote import RemoteAccess  # TLS takes time to load

                access = RemoteAccess(
                    self._remote,
                    daemon,
                    connections,
                    self._names,
                    self._tls_files,
                    self._daemon.parent,
                )
                spawn(access.run())

            async def serve() -> None:
                await self._accept_until_retired(connections)
                if access is not None:
                    await access.stop_accepting()
                await connections.retire()
                on_retired()
                await race(self._drain(connections), self._offer_requests(connections))
                if access is not None:
                    await access.wait_for_clients()

            log.info("engineapi.started")
            await race(serve(), self._watch(connections))

    async def _accept_until_retired(self, connections: Connections) -> None:
        def add(sock: socket.socket, address: str | bytes) -> None:
            clients = carrier.receive(sock) if carrier.is_carrier(address) else [sock]
            for client in clients:
                connections.add(client)

        with self._listener:
            self._listener.listen(BACKLOG)
            await race(
                _accept(self._listener, add),
                self._inherit_requests(connections),
                self._retiring.wait(),
            )

    async def _inherit_requests(self, connections: Connections) -> None:
        """Take over the requests of retired servers, until cancelled."""
        path = self._path.with_name(succession.SOCKET)
        with succession.create_socket() as listener:
            try:
                succession.listen(listener, path)
            except OSError as error:
                log.warning("succession.unavailable", reason=str(error))
                await asyncio.Future[None]()
            try:
                await _accept(listener, lambda channel, _: connections.inherit(channel))
            finally:
                path.unlink(missing_ok=True)

    async def _drain(self, connections: Connections) -> None:
        """Pass on connections as they become idle, until none is left."""
        while not connections.is_empty:
            await carrier.send(self._path, connections.take_idle())
            await connections.wait(RETIRED_POLL_SECONDS)

    async def _offer_requests(self, connections: Connections) -> None:
        """Pass requests on whenever there is a successor, until cancelled."""
        if not connections.is_empty:
            log.info("engineapi.retired")
            with contextlib.suppress(OSError):  # A successor is started only for a client.
                (await connect_unix(self._path)).close()
        while True:
            with contextlib.suppress(OSError), succession.create_socket() as sock:
                successor = Stream(sock)
                if await succession.connect(successor, self._path.with_name(succession.SOCKET)):
                    await connections.hand_over(successor)
            await asyncio.sleep(RETIRED_POLL_SECONDS)

    async def _watch(self, connections: Connections) -> None:
        """Retire when idle, and return when an uninstallation has removed the run directory."""
        while self._path.parent.exists():
            await asyncio.sleep(min(POLL_SECONDS, IDLE_SECONDS))
            limit = IDLE_SECONDS if self._path.is_socket() else POLL_SECONDS
            if connections.unused_seconds >= limit and not self._retiring.is_set():
                log.info("engineapi.idle")
                self.retire()


async def _accept(
    listener: socket.socket, register: Callable[[socket.socket, str | bytes], None]
) -> None:
    """Accept connections until cancelled. Each one is registered at once, so none is lost."""
    stream = Stream(listener)
    while True:
        await stream.wait_readable()
        try:
            sock, address = listener.accept()
        except BlockingIOError:
            continue
        except OSError as error:  # out of descriptors or memory
            log.warning("accept.failed", reason=str(error))
            await asyncio.sleep(ACCEPT_PAUSE)
            continue
        register(sock, address)
