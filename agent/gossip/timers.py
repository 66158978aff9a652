"""Timers on a clock that counts only the time in which this node keeps up.

When a process was stopped or gets too little CPU time, many deadlines are overdue at once: every
suspicion would end in a death although the answer may be waiting unread. So this clock stops
``MAX_LATENESS`` after the next deadline, until the timers have run. Each time that happens, the
clock also slows down, and it regains its speed while the node is punctual. An overloaded node
therefore gives the others more time, and sends less until it has CPU time to spare.

The clock also advances by at most ``MAX_STEP`` between two readings of the caller's clock, and
stands still when that one is set back.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from swarm.timing import GOSSIP_RECOVERY, MAX_GOSSIP_SLOWDOWN

MAX_STEP: Final = 2.0  # Maximum seconds that the clock advances at once. Well above MAX_SLEEP.
MAX_LATENESS: Final = 0.1  # Maximum seconds that the clock advances past a deadline.
MAX_SLEEP: Final = 1.0  # Seconds between ticks while no periodic action is needed.
MAX_GROWTH: Final = 0.5  # Maximum share by which the slowdown grows each time the node is late.
MIN_PAUSE: Final = 1.0  # The limits of the pause between the runs of a MergedAction, in seconds.
MAX_PAUSE: Final = 16.0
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
        slowdown: seconds of the caller's clock for each second on this one; at least 1.
    """

    def __init__(self, now: float) -> None:
        self.now = now
        self.stalled = 0.0
        self.slowdown = 1.0
        self._late = 0.0  # Total lateness since the slowdown was last adapted.
        self._adapted_at = now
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
        if step <= 0:
            return
        allowed = min(MAX_STEP, max(0.0, self._earliest() + MAX_LATENESS - self.now))
        late = max(0.0, step - allowed * self.slowdown)
        self.stalled += late
        self._late += late
        self.now += min(step / self.slowdown, allowed)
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
        heapq.heappush(self._heap, (max(deadline, self.now), self._count, timer))
        return timer

    def run_due(self) -> None:
        """Run all actions that are due, including those that become due meanwhile."""
        self._adapt_speed()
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
        deadline = self._earliest()
        if self._rounds:
            deadline = min(deadline, self.now + MAX_SLEEP)
        return (
            None if deadline == math.inf else self._outside + (deadline - self.now) * self.slowdown
        )

    def _adapt_speed(self) -> None:
        """Slow the clock down after lateness, and let it return to its normal speed otherwise."""
        elapsed = self.now - self._adapted_at
        self._adapted_at = self.now
        excess = (self.slowdown - 1) * math.exp(-elapsed * self.slowdown / GOSSIP_RECOVERY)
        self.slowdown = min((1 + excess) * (1 + min(self._late, MAX_GROWTH)), MAX_GOSSIP_SLOWDOWN)
        self._late = 0.0

    def _earliest(self) -> float:
        """Return when the next action is due, or infinity if there is none."""
        while self._heap and self._heap[0][2].action is None:
            heapq.heappop(self._heap)  # The timer was cancelled.
        earliest = self._heap[0][0] if self._heap else math.inf
        for periodic in self._rounds:
            if periodic.due < earliest and periodic.needed():
                earliest = periodic.due
        return earliest


class MergedAction:
    """An action that runs once for many requests, and less often while they keep coming.

    It runs ``delay`` seconds after a request. The pause between two runs starts at ``MIN_PAUSE``
    and doubles up to ``MAX_PAUSE``. It is reset once there has been no request for two pauses.
    """

    def __init__(self, timers: Timers, action: Callable[[], None], *, delay: float) -> None:
        self._timers = timers
        self._action = action
        self._delay = delay
        self._is_scheduled = False
        self._ran_at = -math.inf
        self._pause = 0.0

    def request(self) -> None:
        if self._is_scheduled:
            return
        now = self._timers.now
        if now - self._ran_at > 2 * self._pause:
            self._pause = 0.0
        self._is_scheduled = True
        self._timers.at(max(now + self._delay, self._ran_at + self._pause), self._run)

    def _run(self) -> None:
        self._is_scheduled = False
        self._ran_at = self._timers.now
        self._pause = min(max(2 * self._pause, MIN_PAUSE), MAX_PAUSE)
        self._action()
