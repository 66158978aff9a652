"""Opens sessions a few at a time, and asks nodes to retry later when too many call at once.

After a change of leader, all nodes return within a second. Without a limit, the manager would work on all sessions at the
same time until every node has given up, and then start over. Existing sessions are not affected.

In a large swarm, the managers that end the sessions also spread their return (:func:`return_pause`). An agent that is told when
to call again keeps its connection, which saves a TLS handshake.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Final

from swarm.errors import BusyError, StaleError

AT_ONCE: Final = 16
"""Sessions opened at the same time. Everything else on the event loop waits for at most so many."""

SECOND: Final = 1_000_000_000
MAX_WAIT: Final = 2 * SECOND
"""How long a node may wait. Nodes give up after 5 s, which includes the TLS handshake."""

RETRY_SECONDS: Final = (3, 10)
"""When a refused node should call again; each gets another time in between."""

RETURNS_PER_SECOND: Final = 250
"""Nodes that return to a new leader. This exceeds the rate of heartbeats, so a pause is shorter than their period."""

MANY_NODES: Final = 2000
"""From this size on, two heartbeat periods are enough to pause, to call a manager in vain because it is cut off from the
leader, and to reach another one. In smaller swarms, nodes choose another manager at once."""


class TermEndedError(StaleError):
    """A call has ended with a leader's term, or the next leader does not serve yet; ``retry_after`` is from :func:`return_pause`."""

    def __init__(self, text: str, *, retry_after: float | None = None) -> None:
        super().__init__(text)
        self.retry_after = retry_after


def return_pause(nodes: int, rng: random.Random) -> float | None:
    """Return after how many seconds a node whose session has ended should call again; None if the swarm is small."""
    return rng.uniform(0, nodes / RETURNS_PER_SECOND) if nodes >= MANY_NODES else None


class Admission:
    """The queue of nodes that want to open a session; ``now`` returns monotonic nanoseconds."""

    def __init__(self, now: Callable[[], int], rng: random.Random) -> None:
        self._now = now
        self._rng = rng
        self._slots = asyncio.Semaphore(AT_ONCE)
        self._waiting: dict[object, int] = {}
        """When each node called, the first one first."""

    @property
    def busy(self) -> bool:
        """Whether nodes have been waiting for a noticeable time."""
        return self._longest_wait() > MAX_WAIT // 2

    @contextlib.asynccontextmanager
    async def slot(self, delay: int = 0) -> AsyncIterator[None]:
        """Wait for a slot, and hold it while the block runs; calls wait ``delay`` nanoseconds before they get here.

        Raises:
            BusyError: it would take too long.
        """
        if delay + self._longest_wait() > MAX_WAIT:
            seconds = self._rng.uniform(*RETRY_SECONDS)
            text = f"too many nodes are connecting at the same time; try again in {seconds:.0f} seconds"
            raise BusyError(text, retry_after=seconds)
        ticket = object()
        self._waiting[ticket] = self._now()
        try:
            await self._slots.acquire()
        finally:
            del self._waiting[ticket]
        try:
            await asyncio.sleep(0)  # Raft and other calls continue between two sessions
            yield
        finally:
            self._slots.release()

    def _longest_wait(self) -> int:
        first = next(iter(self._waiting.values()), None)
        return 0 if first is None else self._now() - first
