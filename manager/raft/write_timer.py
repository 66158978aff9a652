"""Distinguishes a hanging disk from a slow one. This module does no I/O."""

from __future__ import annotations

from collections import deque
from typing import Final

from swarm import timing

MIN_TICKS: Final = round(timing.WRITE_TIMEOUT / timing.RAFT_TICK)
MAX_TICKS: Final = round(timing.MAX_WRITE_TIMEOUT / timing.RAFT_TICK)

RECENT_WRITES: Final = 16
"""Number of writes from which the timeout is derived."""

FACTOR: Final = 2
"""A write may take this many times as long as the recent slow ones."""


class WriteTimer:
    """Measures a member's writes, in ticks.

    Attributes:
        elapsed: the age of the current write, or 0 if there is none.
        timeout: the age at which a write is overdue.
    """

    def __init__(self) -> None:
        self.elapsed = 0
        self.timeout = MIN_TICKS
        self._recent = deque([0, 0], maxlen=RECENT_WRITES)

    @property
    def is_overdue(self) -> bool:
        return self.elapsed >= self.timeout

    @property
    def two_writes(self) -> int:
        """The time that two writes take at the current speed. It is 0 on a healthy disk.

        The speed is that of the faster of the last two writes. Even a fast one may span a tick.
        """
        ticks = min(self._recent[-1], self._recent[-2])
        return min(2 * ticks, MAX_TICKS) if ticks > 1 else 0

    def finish(self) -> None:
        """Record the end of a write. The slowest one is ignored: one stall makes no slow disk."""
        self._recent.append(self.elapsed)
        self.elapsed = 0
        second_slowest = sorted(self._recent)[-2]
        self.timeout = min(max(FACTOR * second_slowest, MIN_TICKS), MAX_TICKS)
