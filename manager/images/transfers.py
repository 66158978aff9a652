"""Limits the number of blobs that a manager sends at the same time."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

from swarm.errors import ExhaustedError
from swarm.util.durations import SECOND

MAX_TRANSFERS: Final = 8
MAX_NODE_TRANSFERS: Final = 3
"""Maximum number of concurrent transfers to one node."""

IDLE_SECONDS: Final = 10
"""Time after which a stalled transfer stops counting, so that dead nodes block no others."""


@dataclass(eq=False, slots=True)
class _Transfer:
    node_id: str
    active_at: int


class TransferLimiter:
    """Admits transfers. ``now`` is a monotonic clock in nanoseconds."""

    def __init__(self, now: Callable[[], int]) -> None:
        self._now = now
        self._transfers: set[_Transfer] = set()

    @contextlib.contextmanager
    def admit(self, node_id: str) -> Iterator[Callable[[], None]]:
        """Yield a function to call for each chunk, or raise ExhaustedError."""
        cutoff = self._now() - IDLE_SECONDS * SECOND
        receivers = [other.node_id for other in self._transfers if other.active_at > cutoff]
        if len(receivers) >= MAX_TRANSFERS or receivers.count(node_id) >= MAX_NODE_TRANSFERS:
            raise ExhaustedError("it is busy with other transfers")
        transfer = _Transfer(node_id, self._now())

        def note_activity() -> None:
            transfer.active_at = self._now()

        self._transfers.add(transfer)
        try:
            yield note_activity
        finally:
            self._transfers.remove(transfer)
