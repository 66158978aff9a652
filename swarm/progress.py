"""Detects the parts of a process that have work but make no progress.

Time is counted in samples, which the process takes itself. A process that was suspended as a whole
therefore does not blame one of its parts when it resumes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from swarm.reports.stalls import Part

SAMPLE_INTERVAL: Final = 1.0
"""Seconds between two samples."""


@dataclass(slots=True)
class _Loop:
    part: Part
    is_waiting: bool = False
    seconds: float = 0.0  # Time since the loop's last step.


class Progress:
    """Tracks the loops that must keep moving. Each is an asyncio task."""

    def __init__(self) -> None:
        self._loops: dict[asyncio.Task[Any] | None, _Loop] = {}

    async def watch(self, part: Part, run: Callable[[], Awaitable[None]]) -> None:
        """Run a loop, which must call :meth:`step` regularly unless it is :meth:`waiting`."""
        task = asyncio.current_task()
        self._loops[task] = _Loop(part)
        try:
            await run()
        finally:
            del self._loops[task]

    def step(self) -> None:
        """Record that the current task has made progress."""
        if loop := self._loops.get(asyncio.current_task()):
            loop.seconds = 0.0

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Count no stall while the current task waits for work, or for another watched part."""
        loop = self._loops.get(asyncio.current_task()) if self._loops else None
        if loop is None:
            yield
            return
        loop.is_waiting, loop.seconds = True, 0.0
        try:
            yield
        finally:
            loop.is_waiting = False

    def sample(self, *, excused: Part | None = None) -> None:
        """Count one :data:`SAMPLE_INTERVAL` against each loop that has work."""
        for loop in self._loops.values():
            is_excused = loop.is_waiting or loop.part is excused
            loop.seconds = 0.0 if is_excused else loop.seconds + SAMPLE_INTERVAL

    def stalled(self, timeout: float) -> dict[Part, float]:
        """Return the parts without progress for more than ``timeout``, and for how many seconds."""
        loops = sorted(self._loops.values(), key=lambda loop: loop.seconds)
        return {loop.part: loop.seconds for loop in loops if loop.seconds > timeout}
