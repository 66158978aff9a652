"""Runs one expensive step per event loop iteration."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable


class Pacer:
    """Runs one expensive step per event loop iteration, so that other work is not starved."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[float, Callable[[], None]]] = deque()

    @property
    def delay(self) -> float:
        """The time that the oldest queued step has been waiting, in seconds."""
        if not self._waiting:
            return 0.0
        queued_at, _ = self._waiting[0]
        return asyncio.get_running_loop().time() - queued_at

    async def next(self) -> None:
        """Wait for the caller's turn to run an expensive step, which ends at its next ``await``."""
        due = asyncio.Event()
        self.add(due.set)
        await due.wait()

    def add(self, callback: Callable[[], None]) -> None:
        """Queue a callback. At most one queued callback runs per event loop iteration."""
        self._waiting.append((asyncio.get_running_loop().time(), callback))
        if len(self._waiting) == 1:
            self._schedule()

    def _schedule(self) -> None:
        asyncio.get_running_loop().call_soon(self._next)

    def _next(self) -> None:
        try:
            _, callback = self._waiting[0]
            callback()
        finally:
            self._waiting.popleft()
            if self._waiting:
                self._schedule()
