"""Limits how many tasks start at the same time."""

from __future__ import annotations

import asyncio
import os
from typing import Final

STARTS_PER_CORE: Final = 8
"""Number of tasks that a node starts at the same time, for each of its processor cores.

Each start copies the engine's mount table, under a lock of the kernel. On a full host, a hundred
at once keep the engine from answering until some of them time out.
"""

MAX_STARTS: Final = 32
"""Ceiling of that number for a whole node. More cores do not make the kernel's lock faster."""

SLOW_START: Final = 10.0
"""Seconds after which a start no longer counts. It may be waiting for a volume, for example."""


class StartLimiter:
    """Lets tasks start in the order of their arrival, at most ``limit`` at a time."""

    def __init__(self, limit: int | None = None) -> None:
        default = min(STARTS_PER_CORE * (os.cpu_count() or 1), MAX_STARTS)
        self._free = asyncio.Semaphore(limit or default)
        self._timers: dict[str, asyncio.TimerHandle] = {}  # of the starts that count, by task ID

    async def acquire(self, task_id: str) -> None:
        """Wait until a task may start."""
        await self._free.acquire()
        loop = asyncio.get_running_loop()
        self._timers[task_id] = loop.call_later(SLOW_START, self.release, task_id)

    def release(self, task_id: str) -> None:
        """Let the next task start, if this one still counts."""
        if timer := self._timers.pop(task_id, None):
            timer.cancel()
            self._free.release()
