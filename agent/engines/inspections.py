"""Inspects containers in the background. Docker answers no inspection while a container starts."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable


class Inspections:
    """Runs ``inspect`` once at a time for each container, and combines the requests in between."""

    def __init__(self, group: asyncio.TaskGroup, inspect: Callable[[str], Awaitable[None]]) -> None:
        self._group = group
        self._inspect = inspect
        self._is_outdated: dict[str, bool] = {}  # for each container that is being inspected

    def request(self, container_id: str) -> None:
        if container_id not in self._is_outdated:
            self._group.create_task(self._run(container_id))
        self._is_outdated[container_id] = True

    async def _run(self, container_id: str) -> None:
        while self._is_outdated[container_id]:
            self._is_outdated[container_id] = False
            await self._inspect(container_id)
        del self._is_outdated[container_id]
