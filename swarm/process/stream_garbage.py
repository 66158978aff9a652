"""Frees the memory of streams that have ended.

A cancelled gRPC call or task group leaves a reference cycle behind, through the traceback of its
``CancelledError``. The cycle has few objects but holds 10 to 20 kB, much of it in gRPC's C core.
Python counts only objects, so with the daemons' thresholds it lets thousands of these cycles
accumulate. Those of long-lived streams are in an old generation, and stay even longer.

Collections are therefore also triggered by the number of ended streams. This costs nothing in a
process that is idle or busy with other work.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Final

from swarm.linux.libc import malloc_trim

MIN_STREAMS: Final = 100
"""Minimum number of streams that end between two collections."""

OBJECTS_PER_STREAM: Final = 300
"""Number of live objects that may be scanned per stream. Large processes collect less often."""

DELAY_SECONDS: Final = 0.1
"""Delay before a collection, in which the tasks of the last streams finish."""


class StreamCollector:
    """Runs a full garbage collection whenever enough streams have ended."""

    def __init__(self) -> None:
        self._ended = 0
        self._limit = MIN_STREAMS

    def stream_ended(self) -> None:
        """Count a stream. Call this in the event loop."""
        self._ended += 1
        if self._ended == self._limit:
            asyncio.get_running_loop().call_later(DELAY_SECONDS, self._collect)

    def _collect(self) -> None:
        gc.collect()
        self._ended = 0
        self._limit = max(MIN_STREAMS, len(gc.get_objects()) // OBJECTS_PER_STREAM)
        malloc_trim()


stream_ended: Final = StreamCollector().stream_ended
"""Counts a stream towards the next collection of this process."""
