"""Compares how fast the leader and its followers store entries. This module does no I/O.

The leader measures its followers by their confirmations, so a distant follower counts as slow.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from swarm import timing

SLOW_TICKS: Final = 4
"""Duration from which a write of the leader counts as slow."""

FACTOR: Final = 10
"""A follower outpaces a slow write of the leader if it is this many times as fast."""

WINS: Final = 3
"""Number of the leader's writes in a row that a follower must outpace to become the leader."""

HANDOVER_TICKS: Final = round(timing.HANDOVER_INTERVAL / timing.RAFT_TICK)
"""Minimum ticks after a handover before its participants may hand over to a faster member."""


@dataclass(slots=True)
class Pace:
    """How long one follower takes to confirm entries, in ticks.

    Attributes:
        latest: the ticks for which it has last kept the leader waiting.
        wins: the number of the leader's most recent writes that it has outpaced.
    """

    latest: int = 0
    wins: int = 0
    _match: int = 0
    _awaited: int = 0
    _waited: int = 0
    _longest: int = 0
    """The longest wait since the end of the leader's previous write."""

    def tick(self, match: int, last_index: int) -> None:
        """Count a tick, given the ends of the follower's stored log and of the leader's log."""
        if match < self._awaited:
            self._waited += 1
            self._longest = max(self._longest, self._waited)
            return
        if match > self._match:
            self.latest = self._waited
        self._match = match
        self._awaited = last_index
        self._waited = 0

    def compare(self, ticks: int) -> None:
        """Record the end of one of the leader's writes, which took ``ticks``."""
        has_won = ticks >= SLOW_TICKS and FACTOR * self._longest <= ticks
        self.wins = self.wins + 1 if has_won else 0
        self._longest = 0
