"""Handler for ``/events``, which merges the engine's events with the swarm's."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from decimal import Decimal
from typing import Final

import structlog

from swarm.api.overswarm.v1 import events_pb2
from swarm.util.backoff import Backoff
from swarm.util.durations import SECOND
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers.engine_events import EngineEvents, needs_engine
from swarmctl.engineapi.networking.network_filters import has_labels
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.transport.responses import (
    JSON_SEQUENCE_TYPE,
    JSON_STREAM_TYPES,
    JSON_TYPE,
    StreamResponse,
    Write,
)

HISTORY_SECONDS: Final = 10.0
"""Timeout for fetching past events when the client's ``until`` time has already passed."""

_RECORD_SEPARATOR: Final = b"\x1e"  # RFC 7464
_OBJECT_FILTERS: Final = (
    "config", "container", "daemon", "image", "network",
    "node", "plugin", "secret", "service", "volume",
)  # fmt: skip
_SWARM_VALUES: Final = {
    "type": frozenset({"config", "network", "node", "secret", "service"}),
    "event": frozenset({"create", "update", "remove"}),
    "scope": frozenset({"swarm"}),
}

log = structlog.get_logger(component="engineapi")


async def follow(call: Call) -> StreamResponse:
    filters = call.filters(None)
    since = _time(call, "since")
    until = _time(call, "until")
    if since is not None and until is not None and until < since:
        raise RefusedError(400, "`since` time cannot be after `until` time")
    content_type = call.exchange.head.preferred_type(JSON_STREAM_TYPES) or JSON_TYPE
    prefix = _RECORD_SEPARATOR if content_type == JSON_SEQUENCE_TYPE else b""
    follows = until is None or until > time.time_ns()
    call.exchange.position.setdefault("swarm", time.time_ns() if since is None else since)
    from_engine = EngineEvents(call, since, until)
    has_engine_part = needs_engine(call, call.engine.monitor.facts)
    if has_engine_part and not follows:
        await call.engine.check()  # An error response says more than a broken stream.

    async def copy_from_engine(write: Write) -> None:
        async with contextlib.aclosing(from_engine.lines()) as lines:
            async for line in lines:
                await write(prefix + line)

    async def copy_from_swarm(write: Write) -> None:
        async with contextlib.aclosing(_swarm_events(call, until)) as events:
            async for event in events:
                if matches(event, filters):
                    await write(prefix + _line(event))

    async def produce(write: Write) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                if has_engine_part:
                    group.create_task(copy_from_engine(write))
                if needs_swarm(filters):
                    group.create_task(copy_from_swarm(write))
                elif until is None:  # The stream stays open even if no event can match.
                    await asyncio.Future[None]()
                else:
                    await asyncio.sleep((until - time.time_ns()) / SECOND)
        except* ConnectionError as errors:
            raise errors.exceptions[0] from None
        except* RefusedError as errors:
            log.warning("events.ended", reason=str(errors.exceptions[0]))
            raise errors.exceptions[0] from None

    return StreamResponse(
        content_type=content_type, produce=produce, follows=follows, is_resumable=True
    )


def needs_swarm(filters: Mapping[str, Sequence[str]]) -> bool:
    """Return whether any of the swarm's events can pass the filters."""
    for name, possible in _SWARM_VALUES.items():
        if filters.get(name) and possible.isdisjoint(filters[name]):
            return False
    # The label filter looks at an event's attributes, and the swarm's include no labels.
    keys = (label.partition("=")[0] for label in filters.get("label", ()))
    return all(key == "name" or key.endswith((".old", ".new")) for key in keys)


def matches(event: events_pb2.ObjectEvent, filters: Mapping[str, Sequence[str]]) -> bool:
    """Return whether a swarm event matches the client's filters."""
    exact = {"type": event.type, "event": event.action, "scope": "swarm"}
    for name, value in exact.items():
        if filters.get(name) and value not in filters[name]:
            return False
    object_name = event.attributes["name"]
    for name in _OBJECT_FILTERS:
        prefixes = tuple(filters.get(name, ()))
        if prefixes and not (event.id.startswith(prefixes) or object_name.startswith(prefixes)):
            return False
    return has_labels(event.attributes, filters.get("label", ()))


async def _swarm_events(call: Call, until: int | None) -> AsyncGenerator[events_pb2.ObjectEvent]:
    """Yield the swarm's events, retrying whenever no manager is running on this node.

    Raises:
        RefusedError: the manager no longer has all events of such a pause, or ``until`` falls
            into one.
    """
    position = call.exchange.position
    end = math.inf if until is None else until
    backoff = Backoff(0.5, 5.0)

    def remaining() -> float:
        return (end - time.time_ns()) / 1e9

    while True:
        request = events_pb2.WatchEventsRequest(
            since_ns=position["swarm"], resume_index=position.get("swarm_index", 0)
        )
        has_gap = False
        is_last = remaining() <= 0
        if until is None:
            limit = None
        elif is_last:
            limit = HISTORY_SECONDS
        else:
            limit = remaining()
        with contextlib.suppress(RefusedError):  # no manager runs here, or the time is up
            async with contextlib.aclosing(call.daemon.events(request, limit=limit)) as messages:
                async for message in messages:
                    backoff.reset()
                    if has_gap := message.has_gap:
                        break
                    for event in message.events:
                        position["swarm"] = max(position["swarm"], event.time_ns + 1)
                        if event.time_ns <= end:
                            yield event
                    position["swarm_index"] = message.index
                    if is_last:
                        return
        if has_gap:
            raise RefusedError(503, "the manager no longer has all events that this stream missed")
        if is_last:
            if "swarm_index" in position and (await call.daemon.info()).manager:
                raise RefusedError(503, "the manager did not send the last events of this stream")
            return
        await asyncio.sleep(min(backoff.failed(), remaining()))


def _line(event: events_pb2.ObjectEvent) -> bytes:
    shown = {
        "Type": event.type,
        "Action": event.action,
        "Actor": {"ID": event.id, "Attributes": dict(sorted(event.attributes.items()))},
        "scope": "swarm",
        "time": event.time_ns // SECOND,
        "timeNano": event.time_ns,
    }
    return json.dumps(shown).encode() + b"\n"


def _time(call: Call, name: str) -> int | None:
    """Parse a timestamp query parameter into nanoseconds since the epoch."""
    text = call.query.get(name)
    if not text:
        return None
    try:
        # A float would round the nanoseconds, with which a client resumes after its last event.
        exact = Decimal(text) if math.isfinite(float(text)) else math.nan
        return min(max(int(exact * SECOND), 0), (1 << 63) - 1)
    except (ValueError, ArithmeticError) as error:
        raise RefusedError(400, f"invalid value for {name!r}: {text}") from error
