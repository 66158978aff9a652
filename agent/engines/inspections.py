"""Inspects containers in the background. Docker answers no inspection while a container starts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from agent.watched import Changes

TURN_SECONDS: Final = 0.1
"""Longest time for which one container delays the next in a pass over all, in seconds."""


class Inspections:
    """Runs ``inspect`` once at a time for each container, and combines the requests in between."""

    def __init__(self, group: asyncio.TaskGroup, inspect: Callable[[str], Awaitable[None]]) -> None:
        self._group = group
        self._inspect = inspect
        self._is_outdated: dict[str, bool] = {}  # for each container that is being inspected
        self._ended = Changes()

    def request(self, container_id: str) -> None:
        if container_id not in self._is_outdated:
            self._group.create_task(self._run(container_id))
        self._is_outdated[container_id] = True

    def request_in_turn(self, container_ids: Iterable[str]) -> None:
        """Inspect containers one after another, so that other requests do not wait for them all."""

        async def take_turns() -> None:
            for container_id in container_ids:
                self.request(container_id)
                await self._ended.changed(TURN_SECONDS)

        self._group.create_task(take_turns())

    async def _run(self, container_id: str) -> None:
        while self._is_outdated[container_id]:
            self._is_outdated[container_id] = False
            await self._inspect(container_id)
        del self._is_outdated[container_id]
        self._ended.notify()
