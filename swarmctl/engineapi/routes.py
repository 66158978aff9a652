"""Maps requests to handlers. Requests without a handler are forwarded to the host's engine."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final
from urllib.parse import unquote

import structlog

from swarm.contract import USER_AGENT
from swarm.docker.activation import users_command
from swarm.errors import SwarmError
from swarm.identity.origin import CURRENT_CLIENT, USER_KEY, Origin, User
from swarmctl.engineapi.errors import RefusedError, refusal
from swarmctl.engineapi.execs import ExecStreams
from swarmctl.engineapi.handlers import (
    connections,
    containers,
    disk_usage,
    events,
    exposure,
    images,
    logs,
    networks,
    nodes,
    secrets_configs,
    services,
    stats,
    swarm,
    system,
    volumes,
)
from swarmctl.engineapi.page import PREFIX, RemotePage
from swarmctl.engineapi.parameters import is_true
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.specs.writers import check_start
from swarmctl.engineapi.transport import proxy
from swarmctl.engineapi.transport.exchange import Exchange
from swarmctl.engineapi.transport.responses import Response, StreamResponse, answer
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.engine_swarm import EngineSwarm
from swarmctl.engineapi.upstream.host import HostEngine, split
from swarmctl.engineapi.versions import Version, text, translate_query

Handler = Callable[[Call], Awaitable[Response | StreamResponse]]

ROUTES: Final[dict[tuple[str, str], Handler]] = {
    ("HEAD", "/_ping"): system.ping,
    ("GET", "/_ping"): system.ping,
    ("GET", "/version"): system.version,
    ("GET", "/info"): system.info,
    ("GET", "/system/df"): disk_usage.describe,
    ("GET", "/events"): events.follow,
    ("POST", "/exposure"): exposure.judge,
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
    ("POST", "/networks/{name}/connect"): connections.connect,
    ("POST", "/networks/{name}/disconnect"): connections.disconnect,
    ("GET", "/containers/json"): containers.describe,
    ("GET", "/containers/{name}/json"): containers.describe,
    ("GET", "/containers/{name}/stats"): stats.stats,
    ("POST", "/containers/create"): containers.create,
    ("POST", "/volumes/create"): volumes.create,
    ("POST", "/volumes/prune"): volumes.prune,
    ("GET", "/services"): services.list_,
    ("GET", "/services/{name}"): services.inspect,
    ("POST", "/services/create"): services.create,
    ("POST", "/services/{name}/update"): services.update,
    ("DELETE", "/services/{name}"): services.remove,
    ("GET", "/services/{name}/rollout"): services.rollout,
    ("GET", "/services/{name}/logs"): logs.service_logs,
    ("GET", "/tasks"): services.list_tasks,
    ("GET", "/tasks/{name}"): services.inspect_task,
    ("GET", "/tasks/{name}/logs"): logs.task_logs,
    ("GET", "/logs"): logs.merged_logs,
    ("GET", "/secrets"): secrets_configs.list_,
    ("GET", "/secrets/{name}"): secrets_configs.inspect,
    ("POST", "/secrets/create"): secrets_configs.create_secret,
    ("POST", "/secrets/{name}/update"): secrets_configs.update_secret,
    ("DELETE", "/secrets/{name}"): secrets_configs.remove_secret,
    ("GET", "/configs"): secrets_configs.list_,
    ("GET", "/configs/{name}"): secrets_configs.inspect,
    ("POST", "/configs/create"): secrets_configs.create_config,
    ("POST", "/configs/{name}/update"): secrets_configs.update_config,
    ("DELETE", "/configs/{name}"): secrets_configs.remove_config,
}

_OURS: Final = frozenset({"swarm", "nodes", "services", "tasks", "secrets", "configs", "ui"})
"""Top-level path segments that are forwarded only to an engine that is already in swarm mode.

The engine must not join the swarm alongside our daemon.
"""

log = structlog.get_logger(component="engineapi")


def find_handler(method: str, path: str) -> tuple[Handler, str] | None:
    """Return a request's handler and the object name in its path, or None to use the engine."""
    path = path.rstrip("/")
    handler = ROUTES.get((method, path))
    if handler is not None:
        return handler, ""
    if images.is_lookup(method, path):
        return images.look_up, ""
    _, first, *rest = f"{path}/".split("/")
    if rest and rest[0]:
        name, *rest = rest
        pattern = "/".join(["", first, "{name}", *filter(None, rest)])
        handler = ROUTES.get((method, pattern))
        if handler is not None:
            return handler, name
    if first not in _OURS:
        return None
    return (_options if method == "OPTIONS" else _page_not_found), ""


async def _options(_: Call) -> Response:
    return answer()


async def _page_not_found(_: Call) -> Response:
    raise RefusedError(404, "page not found")


def _attribute_to_user(exchange: Exchange) -> None:
    """Name a request's user in calls to the managers, unless a certificate names its client."""
    if not isinstance(CURRENT_CLIENT.get(), Origin):
        CURRENT_CLIENT.set(User.from_metadata({USER_KEY: exchange.head.header(USER_KEY)}))


class Dispatcher:
    """Passes each request to its handler or the engine, and converts exceptions to responses."""

    def __init__(
        self, daemon: Daemon, engine: HostEngine, page: RemotePage, execs: ExecStreams
    ) -> None:
        self._daemon = daemon
        self._engine = engine
        self._page = page
        self._execs = execs
        self._engine_swarm = EngineSwarm(daemon, engine)

    async def handle(self, exchange: Exchange) -> None:
        """Answer a request. Raise ConnectionError if the connection breaks."""
        head = exchange.head
        try:
            with self._execs.guard(exchange):
                if head.method in {"GET", "HEAD"}:
                    await exchange.client.closed.run_until_set(self._route(exchange))
                else:
                    _attribute_to_user(exchange)
                    await self._route(exchange)  # A change is never left half done.
        except ConnectionError:
            raise
        except RefusedError as error:
            refused = error
        except SwarmError as error:
            refused = refusal(error.status, str(error))
        except Exception:
            log.exception("request.failed", method=head.method, path=head.path[:256])
            refused = refusal("INTERNAL", "internal error: see the daemon's log")
        else:
            return
        if not exchange.is_response_started:
            await exchange.send(answer(refused.body, refused.code))

    async def _route(self, exchange: Exchange) -> None:
        head = exchange.head
        if exchange.upstream is not None:  # A retired process has forwarded the request.
            await proxy.relay(exchange, exchange.upstream)
            return
        if head.method == "GET" and head.path.startswith(PREFIX):
            exchange.follows = exchange.reconnects = True
            await proxy.forward(exchange, head, await self._page.open_socket(), is_movable=False)
            return
        # The swarm command polls with GET, and a stream reconnects long after its request.
        is_poll = head.method == "GET" and head.header("User-Agent") == USER_AGENT
        with users_command(enabled=not is_poll and not exchange.is_response_started):
            response = await self._respond(exchange)
        if response is not None:
            await exchange.send(response)

    async def _respond(self, exchange: Exchange) -> Response | StreamResponse | None:
        """Return the handler's response, or None if the engine has answered the request."""
        head = exchange.head
        # Decode the path as the engine would. Otherwise, an encoded request could reach the
        # engine and make it join the swarm alongside our daemon.
        version, path = split(unquote(head.path))
        route = find_handler(head.method, path)
        if route is None or await self._engine_swarm.answers(head):
            await self._forward_to_engine(exchange, version, path)
            return None
        await self._engine.check_version(version)
        handler, name = route
        return await handler(self._call(exchange, version, path, name))

    def _call(self, exchange: Exchange, version: Version, path: str, name: str = "") -> Call:
        return Call(
            exchange=exchange,
            path=path,
            name=name,
            version=version,
            daemon=self._daemon,
            engine=self._engine,
        )

    async def _forward_to_engine(self, exchange: Exchange, version: Version, path: str) -> None:
        head = exchange.head
        gap = await self._engine.gap(version)
        query = translate_query(gap, head.method, path, head.query)
        await check_start(self._engine, head.method, path)
        if (head.method, path) == ("POST", "/build"):
            query = await containers.build_query(self._call(exchange, version, path), query)
        if head.method == "GET" and path.endswith("/logs"):
            exchange.follows = is_true(exchange.query.get("follow", ""))
        _, encoded_path = split(head.path)
        head = head._replace(path=f"/v{text(gap.engine)}{encoded_path}", query=query)
        await proxy.forward(exchange, head, await self._engine.open_socket())
