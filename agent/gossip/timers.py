"""Timers on a clock that neither jumps nor runs backwards.

When a process was stopped or a machine slept, all its deadlines are overdue at once: every
suspicion would end in a death although no member had a chance to refute it. So this clock advances
by at most ``MAX_STEP`` between two readings of the caller's clock, and stands still when that one
is set back.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

MAX_STEP: Final = 2.0  # Maximum seconds that the clock advances at once. Well above MAX_SLEEP.
MAX_SLEEP: Final = 1.0  # Seconds between ticks while no periodic action is needed.
TOLERANCE: Final = 1e-6  # Deadlines within this many seconds are due, to allow for rounding.


class Timer:
    """A cancellable scheduled action. A cancelled timer is removed from the heap lazily."""

    __slots__ = ("action",)

    def __init__(self, action: Callable[[], None]) -> None:
        self.action: Callable[[], None] | None = action

    def cancel(self) -> None:
        self.action = None


@dataclass(slots=True)
class _PeriodicAction:
    """A periodic action that was registered with :meth:`Timers.every`."""

    due: float
    interval: float
    action: Callable[[], None]
    needed: Callable[[], bool]


class Timers:
    """A timer queue that runs actions by deadline, and in scheduling order for equal deadlines.

    Attributes:
        now: seconds on this clock.
        stalled: seconds of the caller's clock that were skipped.
    """

    def __init__(self, now: float) -> None:
        self.now = now
        self.stalled = 0.0
        self._outside = now  # the last reading of the caller's clock
        self._heap: list[tuple[float, int, Timer]] = []
        self._count = 0
        self._rounds: list[_PeriodicAction] = []

    def start(self, outside: float) -> None:
        """Record the initial reading of the caller's clock, from which elapsed time is measured."""
        self._outside = outside

    def advance(self, outside: float) -> None:
        """Advance to a new reading of the caller's clock."""
        step = outside - self._outside
        self._outside = outside
        self.stalled += max(0.0, step - MAX_STEP)
        self.now += min(max(0.0, step), MAX_STEP)
        for periodic in self._rounds:
            if periodic.due <= self.now and not periodic.needed():
                overdue = (self.now - periodic.due) % periodic.interval
                periodic.due = self.now + periodic.interval - overdue

    def every(
        self,
        seconds: float,
        action: Callable[[], None],
        *,
        first: float,
        needed: Callable[[], bool],
    ) -> None:
        """Run an action periodically, starting after ``first`` seconds.

        Rounds are skipped while ``needed`` returns False, so that an idle node is not woken.
        """
        self._rounds.append(_PeriodicAction(self.now + first, seconds, action, needed))

    def after(self, seconds: float, action: Callable[[], None]) -> Timer:
        return self.at(self.now + seconds, action)

    def at(self, deadline: float, action: Callable[[], None]) -> Timer:
        timer = Timer(action)
        self._count += 1
        heapq.heappush(self._heap, (deadline, self._count, timer))
        return timer

    def run_due(self) -> None:
        """Run all actions that are due, including those that become due meanwhile."""
        for periodic in self._rounds:
            if periodic.due <= self.now + TOLERANCE:
                periodic.due = self.now + periodic.interval
                periodic.action()
        while self._heap:
            deadline, _, timer = self._heap[0]
            if deadline > self.now + TOLERANCE:
                break
            heapq.heappop(self._heap)
            if timer.action is not None:
                timer.action()

    def next_deadline(self) -> float | None:
        """Return the next time to call :meth:`run_due`, on the caller's clock."""
        idle_wakeup = self.now + MAX_SLEEP
        deadlines = [
            periodic.due if periodic.needed() else idle_wakeup for periodic in self._rounds
        ]
        while self._heap:
            deadline, _, timer = self._heap[0]
            if timer.action is not None:
                deadlines.append(deadline)
                break
            heapq.heappop(self._heap)  # The timer was cancelled.
        if not deadlines:
            return None
        return self._outside + (min(deadlines) - self.now)
