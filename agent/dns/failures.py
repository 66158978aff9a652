"""Remembers a container's failed lookups for the doctor. This module does no I/O.

A node cannot tell a mistyped name from that of a service on a network that it does not know. So it
keeps every name, up to a limit, and the doctor picks those that exist in the swarm.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from agent.dns.names import is_label
from swarm.reports.traffic import RECENT_SECONDS

MAX_NAMES: Final = 256
"""Maximum number of names in a :class:`FailedNames`. At the limit, half of them are dropped."""

REPEAT_SECONDS: Final = 1.0
"""Time after which a lookup counts as a new attempt, and not as a resolver's retry."""

TEST_QUERY_ID: Final = 0xD0C7
"""The message ID of the queries of the doctor and ``swarm trace``, whose failures do not count."""


class Failure(NamedTuple):
    """How often a name's lookup has failed, and the monotonic times of the first and last one."""

    lookups: int
    first: float
    last: float


class FailedNames(dict[str, Failure]):
    """The failed lookups of one container, by name."""

    __slots__ = ()

    def note(self, name: str, now: float) -> None:
        known = self.get(name)
        if known is not None and now - known.last < RECENT_SECONDS:
            self[name] = Failure(known.lookups + 1, known.first, now)
            return
        if len(self) >= MAX_NAMES:
            kept = self.recent(now)[: MAX_NAMES // 2]
            self.clear()
            self.update(kept)
        self[name] = Failure(1, now, now)

    def recent(self, now: float) -> list[tuple[str, Failure]]:
        """Return the recent failures, beginning with those that a flood of names must not evict.

        Single labels precede other names, repeated lookups precede others, and old precede new.
        """

        def rank(item: tuple[str, Failure]) -> tuple[bool, bool, float]:
            name, (_, first, last) = item
            return not is_label(name), last - first < REPEAT_SECONDS, first

        return sorted((it for it in self.items() if now - it[1].last < RECENT_SECONDS), key=rank)
