"""The engine's part of ``/events``, which continues across the engine's restarts.

The client does not notice a restart, so the stream fails whenever it cannot continue without a gap.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncGenerator
from typing import Final

from swarm.docker.client import EngineError
from swarm.docker.convert import Json
from swarm.docker.network_copies import ENGINE_DRIVER, original_name
from swarm.util.durations import SECOND
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.handlers.networks import shown_ids
from swarmctl.engineapi.networking.references import engine_names
from swarmctl.engineapi.parameters import format_filters
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.upstream.engine_state import EngineDownError, EngineFacts

RETRY_SECONDS: Final = 1.0

OUTAGE_SECONDS: Final = 60.0
"""Time after which a stream fails if the engine has not begun to start again."""

DOCKER_HISTORY: Final = 256
"""Number of past events that dockerd keeps."""

_SWARM_TYPES: Final = frozenset({"config", "node", "secret", "service"})
_UNKNOWN_TO_PODMAN: Final = _SWARM_TYPES | {"daemon", "network", "plugin"}
"""Names of filters that Podman refuses."""


def needs_engine(call: Call, facts: EngineFacts) -> bool:
    """Return whether any of the engine's events can pass the filters."""
    filters = call.filters(None)
    if facts.is_podman and _UNKNOWN_TO_PODMAN & filters.keys():
        return False
    types = filters.get("type")
    if types and _SWARM_TYPES.issuperset(types):
        return False
    return "local" in (filters.get("scope") or ["local"])


class EngineEvents:
    """Follows the engine's events for one request. Times are in nanoseconds since the epoch."""

    def __init__(self, call: Call, since: int | None, until: int | None) -> None:
        # With only an end, the engine sends all that it remembers.
        start = time.time_ns() if until is None else 0
        call.exchange.position.setdefault("engine", start if since is None else since)
        self._call = call
        self._until = until

    @property
    def _position(self) -> int:
        """The time from which events are still to be delivered."""
        return int(self._call.exchange.position["engine"])

    async def lines(self) -> AsyncGenerator[bytes]:
        """Yield the events as JSON lines. Raise RefusedError if any could be missing."""
        monitor = self._call.engine.monitor
        lost_at: float | None = None
        while True:
            is_last = self._is_over()
            try:
                if await monitor.client() is not None:
                    if lost_at is not None:
                        await self._check_resumable()
                    if not needs_engine(self._call, await monitor.current_facts()):
                        return
                    lost_at = None
                    async with contextlib.aclosing(self._read()) as lines:
                        async for line in lines:
                            yield line
                if self._is_over():
                    return
            except EngineDownError:
                if is_last or (lost_at and time.monotonic() - lost_at > OUTAGE_SECONDS):
                    raise
            except EngineError as error:
                raise RefusedError(error.code, str(error)) from error
            lost_at = lost_at or time.monotonic()
            await asyncio.sleep(RETRY_SECONDS)

    def _is_over(self) -> bool:
        return self._until is not None and self._until <= time.time_ns()

    async def _check_resumable(self) -> None:
        """Wait for a starting engine, and check that it still has the events since the position."""
        engine = self._call.engine
        await engine.check()
        now = time.time_ns()
        if engine.monitor.facts.is_docker and self._position < now:
            period = {"since": _format_time(self._position), "until": _format_time(now)}
            missed = [line async for line in engine.lines(self._call.version, "/events", period)]
            if len(missed) >= DOCKER_HISTORY:
                raise RefusedError(503, "the engine no longer has all events since its start")

    async def _read(self) -> AsyncGenerator[bytes]:
        """Yield the events of one connection to the engine."""
        call = self._call
        query = {**call.query, "filters": format_filters(await _engine_filters(call))}
        if self._position:
            query["since"] = _format_time(self._position)
        async with contextlib.aclosing(call.engine.lines(call.version, "/events", query)) as lines:
            async for line in lines:
                event = json.loads(line.strip() or b"{}")
                shown = await _as_overlay(call, event) if _is_about_copy(event) else line
                call.exchange.position["engine"] = max(self._position, event.get("timeNano", 0) + 1)
                yield shown


async def _engine_filters(call: Call) -> dict[str, list[str]]:
    """Return the filters for the engine, adding names for any swarm network IDs in them."""
    filters = call.filters(None)
    filters.pop("scope", None)  # All its events are local, and Podman refuses this filter.
    if texts := filters.get("network"):
        filters["network"] = [*texts, *(await engine_names(call, texts)).values()]
    return filters


def _is_about_copy(event: Json) -> bool:
    if event.get("Type") != "network":
        return False
    return (event["Actor"].get("Attributes") or {}).get("type") == ENGINE_DRIVER


async def _as_overlay(call: Call, event: Json) -> bytes:
    """Rewrite an engine event about an overlay network to show the swarm's ID and driver."""
    actor = event["Actor"]
    ids = call.engine.network_ids
    with contextlib.suppress(EngineDownError):  # A stopping engine still sends events.
        ids = await shown_ids(call, [actor["ID"]])
    actor["ID"] = ids.get(actor["ID"], actor["ID"])
    actor["Attributes"]["type"] = "overlay"
    if name := actor["Attributes"].get("name"):
        actor["Attributes"]["name"] = original_name(name)
    return json.dumps(event, separators=(",", ":")).encode() + b"\n"


def _format_time(nanoseconds: int) -> str:
    return f"{nanoseconds // SECOND}.{nanoseconds % SECOND:09}"
