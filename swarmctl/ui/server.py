"""The web server for the cluster map, with its state updates, live logs, statistics and traces.

``swarm ui`` listens on a loopback address only. Other users of the host can connect to that, too,
so a browser needs the secret in the address that it prints. The server then gives it a cookie.
Docker's API over TLS serves the same page (:mod:`swarmctl.engineapi.page`).
"""

from __future__ import annotations

import asyncio
import json
import mimetypes
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from importlib import resources
from typing import Final, Protocol

from aiohttp import web

from swarm.errors import SwarmError
from swarmctl.ui.patch import merge_patch
from swarmctl.ui.state import Json

MAX_TRACES: Final = 4
"""Maximum number of concurrent path traces. Further requests wait."""

MAX_LOGS: Final = 16
"""Maximum number of logs followed at once. Each uses a log subscription on the managers."""

MAX_MEASUREMENTS: Final = 2
"""Maximum number of concurrent requests for the tasks' statistics. Further requests wait."""

MAX_ID: Final = 128
REFRESH_SECONDS: Final = 2.0
"""Seconds between keep-alive messages to the page, which reports a disconnect after ten."""

COOKIE: Final = "overswarm"
HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Collected(Protocol):
    """The web server's data source. See :class:`swarmctl.ui.source.Source`."""

    async def next(self, old: Json, seconds: float) -> Json: ...

    async def trace(self, source: str, target: str) -> list[Json]: ...

    def follow_logs(self, service_id: str) -> AsyncGenerator[Json]: ...

    async def stats(self, kind: str, object_id: str) -> Json: ...


class UiServer:
    """Serves the cluster map to browsers that present the access secret.

    Attributes:
        secret: the access token for the URL ``/?secret=...``.
    """

    def __init__(self, source: Collected) -> None:
        self.secret = secrets.token_urlsafe(24)
        self._home = f"/{secrets.token_hex(12)}/"
        self._source = source
        self._files = {
            file.name: file.read_bytes()
            for file in resources.files("swarmctl.ui").joinpath("static").iterdir()
        }
        self._traces = asyncio.Semaphore(MAX_TRACES)
        self._logs = asyncio.Semaphore(MAX_LOGS)
        self._measurements = asyncio.Semaphore(MAX_MEASUREMENTS)

    def application(self) -> web.Application:
        application = web.Application(middlewares=[self._guard])
        for home in ("/", self._home):
            application.router.add_get(home + "{name:[a-z.]*}", self._page)
        return application

    async def answer(self, request: web.BaseRequest, name: str) -> web.StreamResponse:
        """Serve a file, an event stream, statistics or a trace to an authenticated client."""
        if name == "state":
            return await self._stream(request)
        if name == "logs":
            return await self._follow_logs(request)
        if name == "trace":
            return await self._trace(request)
        if name == "stats":
            return await self._stats(request)
        name = name or "index.html"
        if name not in self._files:
            return web.Response(status=404, headers=HEADERS)
        kind, _ = mimetypes.guess_type(name)
        return web.Response(
            body=self._files[name], content_type=kind, charset="utf-8", headers=HEADERS
        )

    async def _page(self, request: web.Request) -> web.StreamResponse:
        return await self.answer(request, request.match_info["name"])

    @web.middleware
    async def _guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self._is_secret(request.query.get("secret", "")):
            # Browsers send a cookie to every port of a host, and other users can listen on one.
            # So a browser's cookie is limited to a path that they cannot guess.
            home = self._home if "text/html" in request.headers.get("Accept", "") else "/"
            response = web.Response(status=302, headers=HEADERS | {"Location": home})
            response.set_cookie(COOKIE, self.secret, path=home, httponly=True, samesite="Strict")
            return response
        # request.cookies keeps only the last cookie per name, which may be from an earlier run.
        cookies = request.headers.get("Cookie", "").split(";")
        candidates = [cookie.strip().removeprefix(f"{COOKIE}=") for cookie in cookies]
        if not any(map(self._is_secret, candidates)):
            text = (
                "Open the address that 'swarm ui' printed: it contains the secret for this page.\n"
            )
            return web.Response(status=403, text=text, headers=HEADERS)
        return await handler(request)

    def _is_secret(self, text: str) -> bool:
        return text.isascii() and secrets.compare_digest(text, self.secret)

    async def _stream(self, request: web.BaseRequest) -> web.StreamResponse:
        """Send the state and then its changes as server-sent events."""
        response = await _open_events(request)
        sent: Json = {}
        while True:
            try:
                state = await self._source.next(sent, REFRESH_SECONDS)
                if sent:
                    await _send(response, "change", merge_patch(sent, state))
                else:
                    await _send(response, "state", state)
            except ConnectionError:  # the browser has closed the page, or has to start over
                return response
            sent = state

    async def _follow_logs(self, request: web.BaseRequest) -> web.StreamResponse:
        """Send a service's log as server-sent events. After an error, the browser tries again."""
        response = await _open_events(request)
        with suppress(ConnectionError):
            if self._logs.locked():
                await _send(response, "problem", f"{MAX_LOGS} logs are open already; close one")
                return response
            try:
                batches = self._source.follow_logs(request.query.get("service", ""))
                async with self._logs, aclosing(batches):
                    async for batch in batches:
                        await _send(response, "lines", batch)
            except SwarmError as error:
                await _send(response, "problem", str(error))
        return response

    async def _stats(self, request: web.BaseRequest) -> web.Response:
        kinds = [kind for kind in ("service", "node", "task") if kind in request.query]
        if len(kinds) != 1 or not 0 < len(request.query[kinds[0]]) <= MAX_ID:
            text = "Statistics need one of 'service', 'node' and 'task'."
            return web.Response(status=400, text=text, headers=HEADERS)
        try:
            async with self._measurements:
                usage = await self._source.stats(kinds[0], request.query[kinds[0]])
        except SwarmError as error:
            return web.Response(status=409, text=str(error), headers=HEADERS)
        return web.json_response(usage, headers=HEADERS)

    async def _trace(self, request: web.BaseRequest) -> web.Response:
        ends = [request.query.get(key, "") for key in ("from", "to")]
        if not all(0 < len(end) <= MAX_ID for end in ends):
            return web.Response(status=400, text="A trace needs 'from' and 'to'.", headers=HEADERS)
        try:
            async with self._traces:
                hops = await self._source.trace(*ends)
        except SwarmError as error:
            return web.Response(status=409, text=str(error), headers=HEADERS)
        return web.json_response({"hops": hops}, headers=HEADERS)


async def _open_events(request: web.BaseRequest) -> web.StreamResponse:
    response = web.StreamResponse(headers=HEADERS | {"Content-Type": "text/event-stream"})
    await response.prepare(request)
    return response


async def _send(response: web.StreamResponse, kind: str, data: object) -> None:
    await response.write(f"event: {kind}\ndata: {json.dumps(data)}\n\n".encode())
