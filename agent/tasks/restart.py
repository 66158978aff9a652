"""Lets users and their tools restart the container of a task, which keeps its addresses.

An engine reports a restart only once it is complete. Until then, it looks like an ordinary exit,
except that the engine was asked to send a signal first. Docker also logs a ``stop`` event, which
``docker kill`` does not cause.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from agent.engines.detect import Event
from agent.tasks.host import ImageHost
from agent.watched import Watched
from swarm.errors import SwarmError

RESTART_SECONDS: Final = 1.0
"""How long to wait for the engine to restart a container that it has stopped.

The engine begins within milliseconds, and then blocks inspection until the start is complete.
"""

STOP_EVENT_SECONDS: Final = 0.05
"""How long to wait before looking for a ``stop`` event, which Docker logs together with ``die``."""


class RestartWatch:
    """Distinguishes the restart of a container from its exit.

    Attributes:
        count: the restarts that were noticed; None once the task has ended.
    """

    def __init__(self, host: ImageHost) -> None:
        self.count: Watched[int | None] = Watched(0)
        self._host = host
        self._held = contextlib.ExitStack()
        self._events: asyncio.Queue[Event] | None = None
        self._state: Mapping[str, Any] = {}
        self._started_at = ""
        self._was_signalled = False

    @property
    def has_begun(self) -> bool:
        return self._events is not None

    def begin(self, container_id: str, *needs: contextlib.AbstractContextManager[None]) -> None:
        """Start watching a container for restarts.

        ``needs`` are the contexts that a restart requires. They stay entered until :meth:`end`.
        """
        self._events = self._held.enter_context(self._host.engine.events(container_id))
        for need in needs:
            self._held.enter_context(need)

    def end(self) -> None:
        self._held.close()
        self.count.set(None)

    def note(self, state: Mapping[str, Any]) -> None:
        """Record the ``State`` from the engine's latest description of the container."""
        self._state = {key: state.get(key) for key in ("StartedAt", "FinishedAt", "StoppedByUser")}
        if not self._started_at and state.get("Status") == "running":
            self._started_at = self._state["StartedAt"] or ""
        while self._events is not None and not self._events.empty():
            self._was_signalled |= self._events.get_nowait().action == "kill"

    def assume_signal(self) -> None:
        """Record that the container may have been signalled before the watch began."""
        self._was_signalled = True

    @property
    def may_return(self) -> bool:
        """Whether the container was stopped through its engine, possibly as part of a restart."""
        return self._was_signalled or bool(self._state.get("StoppedByUser"))  # Podman

    async def wait_for_return(self, container_id: str) -> None:
        """Give the engine time to start an exited container again, unless it was only killed.

        The wait delays the task's replacement, because the restart delay follows it.
        """
        await asyncio.sleep(STOP_EVENT_SECONDS)
        with contextlib.suppress(SwarmError):  # the next inspection reveals the cause
            if await self._was_only_killed(container_id):
                return
        await asyncio.sleep(RESTART_SECONDS)

    async def _was_only_killed(self, container_id: str) -> bool:
        """Return whether Docker's event log has the container's exit, but no ``stop`` event.

        This reads the log, because the agent's subscription may lag behind.
        """
        engine = await self._host.engine.require()
        if engine.version.podman or not self._state["FinishedAt"]:
            return False
        finished_at = datetime.fromisoformat(self._state["FinishedAt"])
        query = {
            "filters": json.dumps({"container": [container_id], "event": ["die", "stop"]}),
            "since": f"{finished_at.timestamp():.6f}",
            "until": f"{time.time():.6f}",
        }
        async with engine.api.stream("GET", "/events", query=query) as content:
            actions = [json.loads(line)["Action"] async for line in content if line.strip()]
        return actions == ["die"]

    def take_restart(self) -> bool:
        """Return whether the running container has started again. Each restart counts once."""
        earlier = self._started_at
        self._started_at = self._state["StartedAt"] or ""
        if earlier in {"", self._started_at} or self.count.value is None:
            return False
        self._was_signalled = False
        self.count.set(self.count.value + 1)
        return True

    async def reconnected(self, container_id: str) -> None:
        """Wait until the container's endpoints change. Podman's ``wait`` can miss a restart."""
        networks = await self._host.networks.started()

        def endpoint_ids() -> list[str]:
            return [attachment.endpoint_id for attachment in networks.attachments(container_id)]

        before = endpoint_ids()
        await networks.store.changes.until(lambda: endpoint_ids() != before)
