"""Maps requests to handlers. Requests without a handler are forwarded to the host's engine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import structlog
from aiohttp import web

from swarm.errors import SwarmError
from swarmctl.engineapi import (
    containers,
    disk_usage,
    events,
    logs,
    networks,
    nodes,
    secrets_configs,
    services,
    swarm,
    system,
    volumes,
)
from swarmctl.engineapi.daemon import Daemon
from swarmctl.engineapi.errors import RefusedError, refusal
from swarmctl.engineapi.host import VERSION, HostEngine, split
from swarmctl.engineapi.page import PREFIX, RemotePage
from swarmctl.engineapi.request import COMMON_HEADERS, Call, answer

Handler = Callable[[Call], Awaitable[web.StreamResponse]]

ROUTES: Final[dict[tuple[str, str], Handler]] = {
    ("HEAD", "/_ping"): system.ping,
    ("GET", "/_ping"): system.ping,
    ("GET", "/version"): system.version,
    ("GET", "/info"): system.info,
    ("GET", "/system/df"): disk_usage.describe,
    ("GET", "/events"): events.follow,
    ("GET", "/swarm"): swarm.inspect,
    ("POST", "/swarm/init"): swarm.init,
    ("POST", "/swarm/join"): swarm.join,
    ("POST", "/swarm/leave"): swarm.leave,
    ("POST", "/swarm/update"): swarm.update,
    ("GET", "/swarm/unlockkey"): swarm.unlock_key,
    ("POST", "/swarm/unlock"): swarm.unlock,
    ("GET", "/nodes"): nodes.list_,
    ("GET", "/nodes/{name}"): nodes.inspect,
    ("POST", "/nodes/{name}/update"): nodes.update,
    ("DELETE", "/nodes/{name}"): nodes.remove,
    ("GET", "/networks"): networks.list_,
    ("GET", "/networks/{name}"): networks.inspect,
    ("POST", "/networks/create"): networks.create,
    ("POST", "/networks/prune"): networks.prune,
    ("DELETE", "/networks/{name}"): networks.remove,
    ("POST", "/networks/{name}/connect"): networks.attach,
    ("POST", "/networks/{name}/disconnect"): networks.attach,
    ("GET", "/containers/json"): containers.describe,
    ("GET", "/containers/{name}/json"): containers.describe,
    ("POST", "/containers/create"): containers.create,
    ("POST", "/volumes/create"): volumes.create,
    ("POST", "/volumes/prune"): volumes.prune,
    ("GET", "/services"): services.list_,
    ("GET", "/services/{name}"): services.inspect,
    ("POST", "/services/create"): services.create,
    ("POST", "/services/{name}/update"): services.update,
    ("DELETE", "/services/{name}"): services.remove,
    ("GET", "/services/{name}/logs"): logs.service_logs,
    ("GET", "/tasks"): services.list_tasks,
    ("GET", "/tasks/{name}"): services.inspect_task,
    ("GET", "/tasks/{name}/logs"): logs.task_logs,
    ("GET", "/secrets"): secrets_configs.list_,
    ("GET", "/secrets/{name}"): secrets_configs.inspect,
    ("POST", "/secrets/create"): secrets_configs.create,
    ("POST", "/secrets/{name}/update"): secrets_configs.update,
    ("DELETE", "/secrets/{name}"): secrets_configs.remove,
    ("GET", "/configs"): secrets_configs.list_,
    ("GET", "/configs/{name}"): secrets_configs.inspect,
    ("POST", "/configs/create"): secrets_configs.create,
    ("POST", "/configs/{name}/update"): secrets_configs.update,
    ("DELETE", "/configs/{name}"): secrets_configs.remove,
}

_OURS: Final = frozenset({"swarm", "nodes", "services", "tasks", "secrets", "configs", "ui"})
"""Top-level path segments that are never forwarded to the engine.

The engine must not join the swarm alongside our daemon.
"""

log = structlog.get_logger(component="engineapi")


def find_handler(method: str, path: str) -> tuple[Handler, str] | None:
    """Return a request's handler and the object name in its path, or None to use the engine."""
    path = path.rstrip("/")
    handler = ROUTES.get((method, path))
    if handler is not None:
        return handler, ""
    _, first, *rest = f"{path}/".split("/")
    if rest and rest[0]:
        name, *rest = rest
        pattern = "/".join(["", first, "{name}", *filter(None, rest)])
        handler = ROUTES.get((method, pattern))
        if handler is not None:
            return handler, name
    return (_page_not_found, "") if first in _OURS else None


async def _page_not_found(_: Call) -> web.StreamResponse:
    raise RefusedError(404, "page not found")


class Dispatcher:
    """Passes each request to its handler, and converts exceptions to error responses."""

    def __init__(self, daemon: Daemon, engine: HostEngine, page: RemotePage) -> None:
        self._daemon = daemon
        self._engine = engine
        self._page = page

    async def handle(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            response = await self._answer(request)
        except RefusedError as error:
            response = answer(error.body, error.code)
        except SwarmError as error:
            refused = refusal(error.status, str(error))
            response = answer(refused.body, refused.code)
        except Exception:
            log.exception("request.failed", method=request.method, path=request.path)
            response = answer(
                {"message": "internal error: see the daemon's log", "code": "INTERNAL"}, 500
            )
        if not response.prepared:
            for name, value in COMMON_HEADERS.items():
                response.headers.setdefault(name, value)
            response.force_close()
        return response

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "GET" and request.path.startswith(PREFIX):
            return await self._page.answer(request)
        version, path = split(request.path)
        if version > VERSION:
            await self._engine.gap(version)  # raises if the engine does not support this version
        route = find_handler(request.method, path)
        if route is None:  # only if aiohttp and our own parser disagree about the request line
            raise RefusedError(404, "page not found")
        handler, name = route
        return await handler(
            Call(
                request=request,
                path=path,
                name=name,
                version=version,
                daemon=self._daemon,
                engine=self._engine,
            )
        )
