"""Limits how many sessions are opened at once, and makes excess nodes retry later.

After a change of leader, all nodes return within a second. Without a limit, the manager would work
on all sessions at the same time until every node has given up, and then start over. Existing
sessions are not affected.

In a large swarm, a manager that ends sessions also staggers the reconnections
(:func:`return_pause`). An agent that receives a retry delay keeps its connection, which saves a TLS
handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Final

from swarm import timing
from swarm.errors import BusyError, StaleError
from swarm.util.durations import SECOND

AT_ONCE: Final = 16
"""Maximum number of sessions being opened at the same time.

This bounds the delay of other work on the event loop.
"""

MAX_WAIT: Final = int(timing.ADMISSION_WAIT * SECOND)

RETRY_SECONDS: Final = (3, 10)
"""Range from which a refused node's retry delay is drawn at random."""

RETURNS_PER_SECOND: Final = 250
"""Target rate at which nodes reconnect to a new leader.

It exceeds the total rate of heartbeats, so no node pauses for a whole heartbeat period.
"""

MANY_NODES: Final = 2000
"""Minimum cluster size at which reconnections after a change of leader are staggered.

At this size, two heartbeat periods leave enough time to pause, try a manager that is cut off from
the leader, and then reach another. In smaller swarms, nodes try another manager at once.
"""


class TermEndedError(StaleError):
    """Raised when the leader's term has ended, or the next leader is not serving yet.

    ``retry_after`` is the result of :func:`return_pause`.
    """

    def __init__(self, text: str, *, retry_after: float | None = None) -> None:
        super().__init__(text)
        self.retry_after = retry_after


def return_pause(nodes: int, rng: random.Random) -> float | None:
    """Return a random delay in seconds before a node reconnects, or None in a small swarm."""
    return rng.uniform(0, nodes / RETURNS_PER_SECOND) if nodes >= MANY_NODES else None


class Admission:
    """The queue of nodes waiting to open a session. ``now`` returns monotonic nanoseconds."""

    def __init__(self, now: Callable[[], int], rng: random.Random) -> None:
        self._now = now
        self._rng = rng
        self._slots = asyncio.Semaphore(AT_ONCE)
        self._waiting: dict[object, int] = {}
        """The arrival time of each waiting node, oldest first."""
        self._opening: dict[object, int] = {}
        """The arrival time of each node whose session is being opened, oldest first."""

    @property
    def busy(self) -> bool:
        """Whether nodes have been waiting for their sessions for a noticeable time."""
        first = next(iter(self._opening.values()), self._now())
        return max(self._longest_wait(), self._now() - first) > MAX_WAIT // 2

    @contextlib.asynccontextmanager
    async def slot(self, delay: int = 0) -> AsyncIterator[None]:
        """Wait for a turn to open a session, and hold it for the duration of the block.

        ``delay`` is the time that requests already spend in other queues, in nanoseconds.

        Raises:
            BusyError: the wait would be too long.
        """
        if delay + self._longest_wait() > MAX_WAIT:
            seconds = self._rng.uniform(*RETRY_SECONDS)
            raise BusyError(
                "too many nodes are connecting at the same time;"
                f" try again in {seconds:.0f} seconds",
                retry_after=seconds,
            )
        ticket = object()
        self._waiting[ticket] = self._now()
        try:
            await self._slots.acquire()
        finally:
            arrived_at = self._waiting.pop(ticket)
        self._opening[ticket] = arrived_at
        try:
            await asyncio.sleep(0)  # Raft and other calls continue between two sessions
            yield
        finally:
            del self._opening[ticket]
            self._slots.release()

    def _longest_wait(self) -> int:
        first = next(iter(self._waiting.values()), None)
        return 0 if first is None else self._now() - first
