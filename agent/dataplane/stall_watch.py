"""Notices when a part of the data plane has work but makes no progress."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from swarm.progress import SAMPLE_INTERVAL
from swarm.timing import DATAPLANE_TIMEOUT


class StallWatch:
    """Samples a thread's progress from the event loop. It has no timer while the thread is idle.

    Args:
        position: returns a value that changes with every step of the thread, or None if it is idle.
        changed: called when a stall begins or ends.
    """

    def __init__(self, position: Callable[[], object], changed: Callable[[], None]) -> None:
        self._position = position
        self._changed = changed
        self._last: object = None
        self._seconds = 0.0
        self._timer: asyncio.TimerHandle | None = None

    @property
    def stalled_seconds(self) -> float:
        """How long the thread has made no progress, or 0 if that is within the timeout."""
        return self._seconds if self._seconds >= DATAPLANE_TIMEOUT else 0.0

    def start(self) -> None:
        """Sample until the thread is idle."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(SAMPLE_INTERVAL, self._sample)

    def start_from_thread(self, loop: asyncio.AbstractEventLoop) -> None:
        """Like :meth:`start`, for a thread whose work already shows in the position."""
        if self._timer is None:
            with contextlib.suppress(RuntimeError):  # The event loop has just been closed.
                loop.call_soon_threadsafe(self.start)

    def stop_if_idle(self) -> None:
        """Cancel the sampling timer if the thread has no work left."""
        if self._timer is not None and self._position() is None:
            self._timer.cancel()
            self._sample()

    def _sample(self) -> None:
        was_stalled = bool(self.stalled_seconds)
        self._timer = None  # First, so that start_from_thread() misses no work.
        position = self._position()
        is_stuck = position is not None and position == self._last
        self._seconds = self._seconds + SAMPLE_INTERVAL if is_stuck else 0.0
        self._last = position
        if position is not None:
            self.start()
        if bool(self.stalled_seconds) != was_stalled:
            self._changed()
