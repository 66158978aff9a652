"""Requests to ``docker.sock``: their first bytes, and their JSON up to the managers' store."""

from __future__ import annotations

import contextlib
import json
import re
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from fuzz import rpc
from fuzz.source import JSON_TEXTS, Source
from manager.rpc.access import Caller
from manager.rpc.server import parse_untrusted
from swarm.api.overswarm.v1 import local_pb2
from swarm.docker.json_fields import FORMS
from swarm.errors import InvariantError, SwarmError
from swarm.identity.certs import Identity, PeerIdentity, Role
from swarmctl.engineapi.errors import RefusedError, manager_refusal
from swarmctl.engineapi.handlers import events, logs
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.routes import ROUTES, find_handler
from swarmctl.engineapi.transport.exchange import Exchange
from swarmctl.engineapi.transport.head import Head, parse_head_untrusted
from swarmctl.engineapi.upstream.daemon import Daemon
from swarmctl.engineapi.upstream.host import HostEngine, split

KEYS: Final = tuple(
    sorted(
        {
            word.partition("=")[0].partition(":")[0].strip("*!~?")
            for form in FORMS.values()
            for word in form.split()
        }
        | {
            "TaskTemplate",
            "RemoteAddrs",
            "JoinToken",
            "HostConfig",
            "NetworkMode",
            "IPAM",
            "Config",
        }
        | {
            "NetworkingConfig",
            "EndpointsConfig",
            "DefaultAddrPool",
            "SubnetSize",
            "UnlockKey",
            "Pids",
        }
    )
)
QUERY: Final = ("filters", "version", "rollback", "force", "rotateWorkerToken", "status", "verbose")
FILTERS: Final = (
    *("name", "id", "label", "role", "membership", "node", "service", "mode", "desired-state"),
    *("driver", "scope", "type", "dangling", "node.label", "runtime"),
)
GOLDEN: Final = Path(__file__).parents[1] / "unit/docker/golden"
_STREAMS: Final = {events.follow, logs.service_logs, logs.task_logs}
_ROUTES: Final = [(*key, handler) for key, handler in ROUTES.items() if handler not in _STREAMS]


class _Daemon(Daemon):
    """The daemon of a manager in this process."""

    def __init__(self, manager: rpc.Manager, *, in_swarm: bool) -> None:
        self._node_id = rpc.MANAGER if in_swarm else ""
        self._manager = manager
        self._create_stubs(metadata=())

    async def info(self, *, limit: float = 0) -> local_pb2.InfoResponse:
        return local_pb2.InfoResponse(node_id=self._node_id, manager=bool(self._node_id))

    async def _call_daemon(self, path: str, request: bytes, seconds: float) -> bytes:
        raise RefusedError(503, "not here")

    async def _call_manager(self, path: str, request: bytes, seconds: float) -> bytes:
        method = path.rpartition("/")[2]
        handler, descriptor = next(
            (getattr(service.handler, method), each)
            for service, each in self._manager.methods
            if each.name == method
        )
        identity = Identity(node_id=rpc.MANAGER, cluster_id="c", role=Role.MANAGER)
        peer = PeerIdentity(address="192.0.2.1:1", identity=identity)
        try:
            message = parse_untrusted(descriptor, request)
            answer = await handler(message, Caller(peer=peer, local=True, call=method))
            return rpc.response_of(descriptor, answer).SerializeToString()
        except InvariantError:
            raise
        except SwarmError as error:
            raise manager_refusal(error.status, str(error), await self.info()) from error


def _recorded() -> list[tuple[str, str, Any]]:
    """Return the method, route and body of real requests, and each route without a body."""
    found = {(method, path, "null") for method, path, _ in _ROUTES}
    for file in GOLDEN.glob("*.json"):
        for exchange in json.loads(file.read_bytes()):
            sent = exchange["request"]
            _, path = split(sent["path"].partition("?")[0])
            handler, name = find_handler(sent["method"], path) or (None, "")
            if handler in ROUTES.values() and isinstance(sent.get("body"), dict):
                route = path.replace(f"/{name}/", "/{name}/")
                body = re.sub(r'"Target": "[^"/]*"', '"Target": "net"', json.dumps(sent["body"]))
                found.add((sent["method"], route, body))
    return [(method, path, json.loads(body)) for method, path, body in sorted(found)]


_CONTAINER: Final = {
    "NetworkingConfig": {"EndpointsConfig": {"net": {}}},
    "HostConfig": {"NetworkMode": "net"},
}
_REQUESTS: Final = [*_recorded(), ("POST", "/containers/create", _CONTAINER)]


def request(data: bytes) -> None:
    """The first byte chooses a request, and the others change it."""
    manager = rpc.manager()
    source = Source(data, (*rpc.TEXTS, *JSON_TEXTS))
    method, path, valid = _REQUESTS[source.byte() % len(_REQUESTS)]
    handler = ROUTES[method, path]
    name = source.text() if "{name}" in path else ""
    query = {"version": str(manager.store.view.services.require(rpc.SERVICE).meta.version.index)}
    if choice := source.byte() & 15:
        if choice <= len(QUERY):
            query[QUERY[choice - 1]] = source.text()
        else:
            filters = {FILTERS[source.byte() % len(FILTERS)]: [source.text()]}
            query["filters"] = json.dumps(source.change(filters, FILTERS))
    if path.startswith("/services/") and valid:
        valid = {**valid, "Name": "web" if name else "db"}  # only "web" exists
    # Text from a URL never contains surrogates.
    name = name.encode(errors="replace").decode()
    query = {key: value.encode(errors="replace").decode() for key, value in query.items()}
    body = json.dumps(source.change(valid, KEYS)).encode()

    async def read_body() -> bytes:
        return body

    headers = [(b"X-Registry-Auth", name.encode())]
    sent: Any = SimpleNamespace(
        head=Head(method, path, "", headers), query=query, position={}, read_body=read_body
    )
    call = partial(
        Call,
        exchange=sent,
        path=path.replace("{name}", name),
        name=name,
        version=(1, 41),
        daemon=_Daemon(manager, in_swarm=path not in {"/swarm/init", "/swarm/join"}),
        engine=HostEngine(()),
    )

    async def answer() -> None:
        try:
            await handler(call())
        except InvariantError:
            raise
        except (RefusedError, SwarmError):
            pass

    manager.react(answer())


def head(data: bytes) -> None:
    """A request is either refused, or forwarded with the same meaning and no byte lost."""
    raw_head, body = re.split(rb"\n\r?\n", data.lstrip(b"\r\n") + b"\r\n\r\n", maxsplit=1)
    rest = bytearray()
    client: Any = SimpleNamespace(unread=rest.extend)
    with contextlib.suppress(RefusedError):
        parsed, parser = parse_head_untrusted(raw_head + b"\n\r\n")
        assert parse_head_untrusted(bytes(parsed))[0] == parsed
        find_handler(parsed.method, split(parsed.path)[1])
        exchange = Exchange(client, parsed, parser)
        if not exchange.is_request_complete:
            framed, _ = exchange.parse_body(body)
            assert framed + rest == body


TARGETS: Final = (request, head)

EXAMPLES: Final = {
    "request": [
        bytes([number, rpc.TEXTS.index("web") if "/services/{" in path else 0, 0, 0])
        for number, (_, path, _) in enumerate(_REQUESTS)
    ],
    "head": [
        b"POST /build HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\nGET",
        b"GET /v1.41/containers/json?all=1 HTTP/1.1\r\nHost: docker\r\nConnection: keep-alive",
        b"POST /exec/x/start HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: tcp",
    ],
}
