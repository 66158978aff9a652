"""``/events``: those of the host's engine and, on a manager, changes of nodes, services and networks."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from aiohttp import web

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import scheduler_pb2
from swarm.docker.convert import Json
from swarm.errors import SwarmError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call

_KINDS: Final = {
    "node": scheduler_pb2.WATCH_KIND_NODES,
    "service": scheduler_pb2.WATCH_KIND_SERVICES,
    "network": scheduler_pb2.WATCH_KIND_NETWORKS,
}

HISTORY_SECONDS: Final = 10.0
"""How long the managers may take to tell what there is, if a client only asks for the past."""


async def follow(call: Call) -> web.StreamResponse:
    filters, since, until = _Filters(call), _time(call, "since"), _time(call, "until")
    response = web.StreamResponse()
    response.content_type = "application/json"
    await call.start(response)

    async def copy(lines: AsyncIterator[bytes]) -> None:
        try:
            async for line in lines:
                await response.write(line)
        except (RefusedError, SwarmError):
            return  # a worker, or a host without an engine: the other source goes on

    async def copy_from_swarm() -> None:
        limit = None if until is None else max(until - time.time(), HISTORY_SECONDS)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit):
                await copy(_of_swarm(call, filters, since, until))

    sources = [
        asyncio.create_task(copy(call.engine.events(dict(call.query)))),  # ends by itself
        asyncio.create_task(copy_from_swarm()),
    ]
    try:
        await asyncio.gather(*sources)
        if until is None:
            await asyncio.Event().wait()
        await response.write_eof()
    except (ConnectionError, asyncio.CancelledError):
        pass  # the client has enough
    finally:
        for source in sources:
            source.cancel()
    return response


def _time(call: Call, name: str) -> float | None:
    """Return a time in the query, in seconds since the epoch."""
    text = call.query.get(name)
    try:
        return float(text) if text else None
    except ValueError as error:
        raise RefusedError(400, f"invalid value for {name!r}: {text}") from error


class _Filters:
    """Which events of the swarm a client wants. The engine applies the filters to its own."""

    def __init__(self, call: Call) -> None:
        self._values = call.filters(None)

    def match(self, event: Json) -> bool:
        actor = event["Actor"]
        names = {actor["ID"], actor["Attributes"]["name"]}
        tests: dict[str, Callable[[str], bool]] = {
            "type": lambda text: text == event["Type"],
            "event": lambda text: text == event["Action"],
            "scope": lambda text: text == "swarm",
            event["Type"]: lambda text: text in names,
        }
        return all(
            name in tests and any(map(tests[name], values)) for name, values in self._values.items()
        )


async def _of_swarm(
    call: Call, filters: _Filters, since: float | None, until: float | None
) -> AsyncIterator[bytes]:
    """Yield the swarm's events.

    Managers keep no events. Of the time before the request, clients learn which of today's objects were created.
    """
    request = scheduler_pb2.WatchRequest(kinds=_KINDS.values())
    known: dict[str, Any] = {}
    complete = False
    async for message in call.daemon.watch(request):
        complete = complete and not message.reset
        past = []
        for change in message.changes:
            kind = change.WhichOneof("object")
            item = getattr(change, kind)
            old = known.get(item.id)
            if change.action == scheduler_pb2.WATCH_ACTION_REMOVE:
                action = "remove"
                known.pop(item.id, None)
            else:
                action = "create" if old is None else "update"
                known[item.id] = item
            event = _event(kind, action, item, old)
            at = event["timeNano"] / 1e9
            if not filters.match(event) or (until is not None and at > until):
                continue
            if complete:
                yield json.dumps(event).encode() + b"\n"
            elif since is not None and at >= since and action == "create":
                past.append(event)
        for event in sorted(past, key=lambda each: int(each["timeNano"])):
            yield json.dumps(event).encode() + b"\n"
        complete = complete or bool(message.version)
        if complete and until is not None and until <= time.time():
            return


def _event(kind: str, action: str, item: Any, old: Any) -> Json:
    attributes = {"name": item.spec.annotations.name}
    if kind == "node":
        attributes["name"] = attributes["name"] or item.description.hostname
    if action == "update":
        for name, read in _CHANGES.get(kind, {}).items():
            before, after = read(old), read(item)
            if before != after:
                attributes |= {f"{name}.old": before, f"{name}.new": after}
    now = {"create": item.meta.created_at, "update": item.meta.updated_at}.get(action)
    nanoseconds = time.time_ns() if now is None else now.ToNanoseconds()
    return {
        "Type": kind,
        "Action": action,
        "Actor": {"ID": item.id, "Attributes": attributes},
        "scope": "swarm",
        "time": nanoseconds // 10**9,
        "timeNano": nanoseconds,
    }


def _name(kind: Any, number: int) -> str:
    return str(kind.Name(number)).rpartition("_")[2].lower()


_CHANGES: Final[dict[str, dict[str, Callable[[Any], str]]]] = {
    "node": {
        "availability": lambda node: _name(types_pb2.NodeAvailability, node.spec.availability),
        "role": lambda node: _name(types_pb2.NodeRole, node.role),
        "state": lambda node: _name(types_pb2.NodeState, node.status.state),
    },
    "service": {
        "image": lambda service: service.spec.task.container.image,
        "replicas": lambda service: str(service.spec.replicated.replicas),
        "updatestate": lambda service: _name(types_pb2.UpdateState, service.update_status.state),
    },
}
"""What an update event tells about an object, before and after."""
