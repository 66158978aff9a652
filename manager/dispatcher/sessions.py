"""Tracks the nodes' sessions, and decides when a node is considered down.

This module does no I/O. Times are monotonic nanoseconds.

Source: SwarmKit ``manager/dispatcher/dispatcher.go``.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from swarm.errors import InvalidArgumentError, NotFoundError, UnavailableError
from swarm.identity.ids import new_id

SECOND: Final = 1_000_000_000
DEFAULT_PERIOD: Final = 5 * SECOND
MAX_HEARTBEATS: Final = 200
"""Maximum total heartbeats per second. In larger swarms, each node sends them less often."""

JITTER: Final = 10
"""Divisor for heartbeat jitter: each period varies randomly by up to ``period / JITTER``."""

MISSED_HEARTBEATS: Final = 3
"""Number of missed heartbeats after which a node is considered down."""

ABSENT_PERIODS: Final = 1
"""Number of heartbeat periods for which nodes keep their state after a change of leader."""

RETURN_GAP: Final = SECOND
"""Longest gap between reconnections that counts as nodes still returning, in nanoseconds.

While nodes are returning to a new leader, the others keep their state for up to
:data:`MISSED_HEARTBEATS` periods. They are probably queuing, and storing two state changes for each
would delay them further.
"""

RECONNECT_PERIODS: Final = 6
"""Number of heartbeat periods that a node has to reconnect after a change of leader."""

RATE_WINDOW: Final = 8 * SECOND
RATE_LIMIT: Final = 3
"""Maximum number of new sessions per node within :data:`RATE_WINDOW`."""

MAX_POSTPONED: Final = 300 * SECOND
"""Longest extension of a heartbeat deadline while managers are busy, in nanoseconds.

Without this limit, a connection flood could hide a node's failure indefinitely.
"""

MAX_HOLD: Final = 300 * SECOND
"""How long a node may be silent during a migration or a planned restart, in nanoseconds."""

ORPHAN_AFTER: Final = 24 * 3600 * SECOND
"""How long a node must be down before its tasks are orphaned, in nanoseconds."""


class Phase(Enum):
    """The state of a node's session."""

    JOINED = auto()
    """The node has not had a session yet."""
    EXPECTED = auto()
    """The node was connected to the previous leader."""
    ABSENT = auto()
    """The node was connected to the previous leader, and is late in reconnecting."""
    REGISTERED = auto()
    DOWN = auto()
    ORPHANED = auto()
    """The node has been down for so long that its tasks were orphaned."""


_RETURNING: Final = frozenset({Phase.EXPECTED, Phase.ABSENT})


def heartbeat_period(configured: int | None, nodes: int) -> int:
    """Return the heartbeat period for a swarm of ``nodes``, which is at least ``configured``."""
    return max(configured or DEFAULT_PERIOD, nodes * SECOND // MAX_HEARTBEATS)


@dataclass(slots=True, kw_only=True)
class _Entry:
    phase: Phase
    session_id: str = ""
    period: int = 0
    """The heartbeat period last sent to the node."""
    deadline: int | None = None
    """The time at which the node moves to its next phase, or None if it never does."""
    held_until: int = 0
    """The earliest time at which the node may be declared down. A new session resets it."""
    registrations: deque[int] = field(default_factory=lambda: deque(maxlen=RATE_LIMIT))
    """The start times of the node's recent sessions, for rate limiting."""


class Sessions:
    """The leader's record of each node's session and heartbeat deadline.

    A node is only declared down if it had the chance to report. Nodes that were connected to the
    previous leader therefore get more time while others are still returning, and all nodes do while
    managers are too busy to hear them.
    """

    def __init__(self, rng: random.Random, *, period: int = DEFAULT_PERIOD) -> None:
        self.period = period
        self._rng = rng
        self._entries: dict[str, _Entry] = {}
        self._postponed_to = 0
        """The earliest time at which any node may be declared down."""
        self._return_until = 0
        """The earliest time at which a node of the previous leader may be declared down."""
        self._expected_until = 0
        """The earliest time at which a node of the previous leader may be declared absent."""

    def expect(self, node_id: str, now: int) -> None:
        """Set a reconnection deadline for a node that was connected to the previous leader."""
        deadline = now + ABSENT_PERIODS * self.period
        self._entries.setdefault(node_id, _Entry(phase=Phase.EXPECTED, deadline=deadline))

    def expect_new(self, node_id: str, now: int) -> None:
        """Set a deadline for the first session of a new node, unless it is already tracked."""
        deadline = now + RECONNECT_PERIODS * self.period
        self._entries.setdefault(node_id, _Entry(phase=Phase.JOINED, deadline=deadline))

    def expect_down(self, node_id: str, now: int) -> None:
        """Add a node that was already down under the previous leader."""
        self._entries.setdefault(node_id, _Entry(phase=Phase.DOWN, deadline=now + ORPHAN_AFTER))

    def postpone(self, now: int) -> None:
        """Extend all deadlines, because this manager is too busy to receive every heartbeat."""
        self._postponed_to = now + MISSED_HEARTBEATS * self.period

    def hold(self, node_id: str, now: int) -> None:
        """Do not declare a node down until its next session, or for :data:`MAX_HOLD`."""
        entry = self._entries.get(node_id)
        if entry is not None:
            entry.held_until = now + MAX_HOLD

    def forget(self, node_id: str) -> None:
        """Forget a node that was removed from the cluster."""
        self._entries.pop(node_id, None)

    def phase(self, node_id: str) -> Phase | None:
        """Return the phase of a node's session, or None if the node is unknown."""
        entry = self._entries.get(node_id)
        return None if entry is None else entry.phase

    def silent(self, now: int) -> set[str]:
        """Return the nodes that have no session, or are at least halfway to being declared down."""
        node_ids = set()
        for node_id, entry in self._entries.items():
            overdue_at = (entry.deadline or 0) - MISSED_HEARTBEATS * entry.period // 2
            is_silent = entry.phase is not Phase.REGISTERED or now >= overdue_at
            if is_silent and now >= entry.held_until:
                node_ids.add(node_id)
        return node_ids

    def open(self, node_id: str, session_id: str, now: int) -> str:
        """Open a session or resume the node's current one, and return its ID."""
        entry = self._entries.setdefault(node_id, _Entry(phase=Phase.JOINED))
        if entry.phase is not Phase.REGISTERED or session_id != entry.session_id:
            recent = entry.registrations
            if len(recent) == RATE_LIMIT and now - recent[0] < RATE_WINDOW:
                raise UnavailableError(f"node {node_id} attempted registration too recently")
            recent.append(now)
            entry.session_id = new_id()
            entry.held_until = 0
        if entry.phase in _RETURNING:
            self._return_until = now + MISSED_HEARTBEATS * self.period
            self._expected_until = now + RETURN_GAP
        entry.phase = Phase.REGISTERED
        self._extend(entry, now)
        return entry.session_id

    def require(self, node_id: str, session_id: str) -> None:
        """Check that a session is the node's current one."""
        self._registered(node_id, session_id)

    def heartbeat(self, node_id: str, session_id: str, now: int) -> int:
        """Record a heartbeat, and return the nanoseconds until the next one is due."""
        entry = self._registered(node_id, session_id)
        self._extend(entry, now)
        return entry.period

    def expire(
        self, now: int, is_restarting: Callable[[str], bool] = lambda _: False
    ) -> list[tuple[str, Phase]]:
        """Advance the nodes whose deadline has passed, and return them with their new phase.

        A node for which ``is_restarting`` returns true gets :data:`MAX_HOLD` longer.
        """
        expired = []
        shortest = self.period - self.period // JITTER
        for node_id, entry in self._entries.items():
            if entry.phase is Phase.REGISTERED and entry.deadline and entry.period < shortest:
                # Apply a longer period at once, so that an operator who raises it before
                # maintenance need not wait for the next heartbeat.
                entry.deadline += MISSED_HEARTBEATS * (shortest - entry.period)
                entry.period = shortest
            if entry.deadline is None or now < max(entry.deadline, entry.held_until):
                continue
            if now < entry.deadline + MAX_HOLD and is_restarting(node_id):
                continue
            if entry.phase is Phase.DOWN:
                entry.phase = Phase.ORPHANED
                entry.deadline = None
            elif entry.phase is Phase.EXPECTED:
                latest = entry.deadline + (MISSED_HEARTBEATS - ABSENT_PERIODS) * self.period
                if now < min(self._expected_until, latest):
                    continue
                left = RECONNECT_PERIODS - ABSENT_PERIODS
                entry.phase = Phase.ABSENT
                entry.deadline = entry.deadline + left * self.period
            elif now < min(self._postponed_to, entry.deadline + MAX_POSTPONED) or (
                entry.phase is Phase.ABSENT and now < self._return_until
            ):
                continue
            else:
                entry.phase = Phase.DOWN
                entry.deadline = now + ORPHAN_AFTER
            expired.append((node_id, entry.phase))
        return expired

    def _registered(self, node_id: str, session_id: str) -> _Entry:
        entry = self._entries.get(node_id)
        if entry is None or entry.phase is not Phase.REGISTERED:
            raise NotFoundError(f"node {node_id} not registered")
        if entry.session_id != session_id:
            raise InvalidArgumentError("session invalid")
        return entry

    def _extend(self, entry: _Entry, now: int) -> None:
        jitter = self.period // JITTER
        entry.period = self.period + self._rng.randint(-jitter, jitter)
        entry.deadline = now + MISSED_HEARTBEATS * entry.period
