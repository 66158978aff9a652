"""Rate limits for workers, so that one of them cannot slow down the others.

A worker that exceeds its limit has to wait. It can have only so many calls open, so its work does not pile up here.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from swarm.errors import ExhaustedError

CALLS: Final = 100.0
"""Calls per second. A worker with a thousand containers that all start and end once an hour makes two."""

BYTES: Final = 1 << 20
"""Bytes of requests per second. Most of them are written to the log of all managers."""

BURST: Final = 30.0
"""How many seconds' worth a worker may ask for at once, for example after its start."""


STREAMS: Final = 64
"""Open streams of responses. An agent needs eight, twice as many while it connects again, and one for each command."""

UPLOADS: Final = 192
"""Open streams of requests. An agent has up to 64 for logs and 32 for commands."""

UPLOAD_FACTOR: Final = 32
"""How much higher their rates are: this output is passed on to a client, and is not stored."""


class Quota:
    """Counts the calls of each worker. ``factor`` multiplies the rates. Times are in seconds."""

    def __init__(self, *, streams: int = STREAMS, factor: int = 1) -> None:
        self._max_streams = streams
        self._factor = factor
        self._paid_until: dict[str, float] = {}
        self._streams: Counter[str] = Counter()

    @contextmanager
    def stream(self, node_id: str) -> Iterator[None]:
        """Count a stream while the block runs.

        Raises:
            ExhaustedError: the worker has too many.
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
        """Count a call with a request of ``size`` bytes; return how long it has to wait."""
        if node_id not in self._paid_until:
            # Who has asked for little lately needs no entry.
            self._paid_until = {key: end for key, end in self._paid_until.items() if end > now}
        cost = (1 / CALLS + size / BYTES) / self._factor
        end = max(self._paid_until.get(node_id, now), now) + cost
        self._paid_until[node_id] = end
        return max(end - now - BURST, 0.0)
