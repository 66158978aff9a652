"""The web page of ``swarm ui``, for browsers with a client certificate."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncGenerator, Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import structlog

from swarm.errors import first_error
from swarmctl.engineapi.transport.streams import race

if TYPE_CHECKING:
    from aiohttp import web

    from swarmctl.ui.source import Source
    from swarmctl.ui.state import Json

PREFIX: Final = "/ui/"
IDLE_SECONDS: Final = 60.0
"""How long to keep collecting the cluster's state after the last browser request."""

log = structlog.get_logger(component="engineapi")


class RemotePage:
    """Serves the web UI, collecting the cluster's state only while a browser is viewing it.

    Args:
        daemon: socket of the daemon on a manager.
        spawn: starts a task that the server owns.
        wait_for_leave: returns when the node leaves its swarm, whose state is then discarded.
    """

    def __init__(
        self,
        daemon: Path,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        wait_for_leave: Callable[[], Coroutine[Any, Any, None]],
    ) -> None:
        self._daemon = daemon
        self._spawn = spawn
        self._wait_for_leave = wait_for_leave
        self._server: web.Server | None = None
        self._source: Source | None = None
        self._used = 0.0

    async def open_socket(self) -> socket.socket:
        """Open a connection to the UI's web server, for a request under ``/ui/``."""
        if self._server is None:
            self._server = self._create_server()
        client_end, server_end = socket.socketpair()
        try:
            await asyncio.get_running_loop().connect_accepted_socket(self._server, server_end)
        except BaseException:
            client_end.close()
            raise
        return client_end

    def _create_server(self) -> web.Server:
        # Most API processes never need these modules.
        from aiohttp import web

        from swarmctl.ui.server import UiServer

        ui = UiServer(self)

        async def answer(request: web.BaseRequest) -> web.StreamResponse:
            return await ui.answer(request, request.path.removeprefix(PREFIX))

        return web.Server(answer, access_log=None, handler_cancellation=True)

    async def next(self, old: Json, seconds: float) -> Json:
        """Wait for the next cluster state, like :meth:`swarmctl.ui.source.Source.next`.

        Raises ConnectionError if collection has stopped and the browser must reconnect.
        """
        if old and self._source is None:
            raise ConnectionError("the state is no longer being collected")
        return await self._collected().next(old, seconds)

    async def trace(self, source: str, target: str) -> list[Json]:
        """See :meth:`swarmctl.ui.source.Source.trace`."""
        return await self._collected().trace(source, target)

    def follow_logs(self, service_id: str) -> AsyncGenerator[Json]:
        """See :meth:`swarmctl.ui.source.Source.follow_logs`."""
        return self._collected().follow_logs(service_id)

    async def stats(self, kind: str, object_id: str) -> Json:
        """See :meth:`swarmctl.ui.source.Source.stats`."""
        return await self._collected().stats(kind, object_id)

    def _collected(self) -> Source:
        self._used = time.monotonic()
        if self._source is None:
            from swarmctl.ui.source import Source

            self._source = Source(self._daemon)
            self._spawn(self._collect(self._source))
        return self._source

    async def _collect(self, source: Source) -> None:
        running = asyncio.create_task(race(source.run(), self._wait_for_leave()))
        try:
            while not running.done() and time.monotonic() < self._used + IDLE_SECONDS:
                await asyncio.wait({running}, timeout=IDLE_SECONDS)
        finally:
            self._source = None
            running.cancel()
            (result,) = await asyncio.gather(running, return_exceptions=True)
        if isinstance(result, Exception):
            log.warning("ui.failed", reason=str(first_error(result) or result))
