"""Rate limits for workers, so that one of them cannot slow down the others.

Calls over the limit are delayed. They cannot pile up, because the number of open calls per worker
is also limited.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from swarm.errors import ExhaustedError

CALLS: Final = 100.0
"""Rate limit of one worker, in calls per second.

A worker whose thousand containers each start and exit once an hour makes about two.
"""

BYTES: Final = 1 << 20
"""Rate limit of one worker, in request bytes per second.

Most of this data is written to every manager's log.
"""

BURST: Final = 30.0
"""Burst allowance of a worker, in seconds' worth of its rate limit.

A worker needs it after a restart, for example.
"""


STREAMS: Final = 64
"""Maximum number of open response streams per worker.

An agent needs eight, twice as many while it reconnects, and one per exec command.
"""

UPLOADS: Final = 192
"""Maximum number of open request streams per worker.

An agent uses up to 128 for logs and 32 for exec commands.
"""

UPLOAD_FACTOR: Final = 32
"""Multiplier of the rate limits for request streams, whose data is relayed rather than stored."""


class Quota:
    """Per-worker rate and stream limits. ``factor`` multiplies the rates. Times are in seconds."""

    def __init__(self, *, streams: int = STREAMS, factor: int = 1) -> None:
        self._max_streams = streams
        self._factor = factor
        self._paid_until: dict[str, float] = {}
        self._streams: Counter[str] = Counter()

    @contextmanager
    def stream(self, node_id: str) -> Iterator[None]:
        """Count one open stream against a worker's limit for the duration of the context.

        Raises:
            ExhaustedError: the worker has too many open streams.
        """
        if self._streams[node_id] >= self._max_streams:
            raise ExhaustedError(f"node {node_id} already has {self._max_streams} open streams")
        self._streams[node_id] += 1
        try:
            yield
        finally:
            self._streams[node_id] -= 1
            if not self._streams[node_id]:
                del self._streams[node_id]

    def count(self, node_id: str, size: int, now: float) -> float:
        """Charge a worker for a request of ``size`` bytes, and return its delay in seconds."""
        if node_id not in self._paid_until:
            # Drop the entries of workers whose allowance is full again.
            self._paid_until = {key: end for key, end in self._paid_until.items() if end > now}
        cost = (1 / CALLS + size / BYTES) / self._factor
        end = max(self._paid_until.get(node_id, now), now) + cost
        self._paid_until[node_id] = end
        return max(end - now - BURST, 0.0)
