"""Which nodes have a session, and when each is considered down.

No I/O; times are monotonic nanoseconds.

Source: SwarmKit ``manager/dispatcher/dispatcher.go``.
"""

from __future__ import annotations

import random
from collections import deque
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

from swarm.errors import InvalidArgumentError, NotFoundError, UnavailableError
from swarm.identity.ids import new_id

SECOND: Final = 1_000_000_000
DEFAULT_PERIOD: Final = 5 * SECOND
MAX_HEARTBEATS: Final = 200
"""Heartbeats of all nodes per second. With more nodes, each sends them less often."""

JITTER: Final = 10
"""Each heartbeat period is changed randomly by up to a tenth of it, so that heartbeats spread out."""

MISSED_HEARTBEATS: Final = 3
"""Periods without a heartbeat after which a node is down."""

ABSENT_PERIODS: Final = 1
"""Periods after a change of leader in which a node that has not returned keeps its state."""

RETURN_GAP: Final = SECOND
"""While nodes return at shorter intervals, the others keep their state for longer: up to :data:`MISSED_HEARTBEATS` periods.
They are probably waiting for their turn, and to store two changes for each would make them wait longer still."""

RECONNECT_PERIODS: Final = 6
"""Periods a node has to reconnect after a change of leader."""

RATE_WINDOW: Final = 8 * SECOND
RATE_LIMIT: Final = 3
"""New sessions per node within the window."""

MAX_POSTPONED: Final = 300 * SECOND
"""How much more time nodes get at most while managers are busy. Otherwise a flood of connections from anybody could hide
for ever that a node is down."""

MAX_HOLD: Final = 300 * SECOND
"""How long a node may be silent while it changes from Docker to our agent."""

ORPHAN_AFTER: Final = 24 * 3600 * SECOND
"""How long a node is down before its tasks are given up."""


class Phase(Enum):
    """The state of a node's session."""

    JOINED = auto()
    """The node has not had a session yet."""
    EXPECTED = auto()
    """The node was connected to the previous leader."""
    ABSENT = auto()
    """The same, but most nodes have returned meanwhile."""
    REGISTERED = auto()
    DOWN = auto()
    ORPHANED = auto()
    """Down for so long that its tasks were given up."""


_RETURNING: Final = frozenset({Phase.EXPECTED, Phase.ABSENT})


def heartbeat_period(configured: int | None, nodes: int) -> int:
    """Return the time between the heartbeats of a node; ``configured`` is the shortest."""
    return max(configured or DEFAULT_PERIOD, nodes * SECOND // MAX_HEARTBEATS)


@dataclass(slots=True, kw_only=True)
class _Entry:
    phase: Phase
    session_id: str = ""
    period: int = 0
    """The heartbeat period last sent to the node."""
    deadline: int | None = None
    """When the next phase begins; None for never."""
    held_until: int = 0
    """The node is not down before this time, unless it opens another session."""
    registrations: deque[int] = field(default_factory=lambda: deque(maxlen=RATE_LIMIT))
    """When the last sessions were opened."""


class Sessions:
    """The session table of a leader.

    A node is only declared down if it had the chance to report. Nodes that were connected to the previous leader
    therefore get more time while others are still returning, and all nodes do while managers are too busy to hear them.
    """

    def __init__(self, rng: random.Random, *, period: int = DEFAULT_PERIOD) -> None:
        self.period = period
        self._rng = rng
        self._entries: dict[str, _Entry] = {}
        self._postponed_to = 0
        """No node is down before this time."""
        self._return_until = 0
        """The same for nodes that were connected to the previous leader."""
        self._expected_until = 0
        """None of these is absent before this time."""

    def expect(self, node_id: str, now: int) -> None:
        """Wait for a node that was connected to the previous leader."""
        deadline = now + ABSENT_PERIODS * self.period
        self._entries.setdefault(node_id, _Entry(phase=Phase.EXPECTED, deadline=deadline))

    def expect_new(self, node_id: str, now: int) -> None:
        """Wait for a node that has just joined, unless it is known."""
        deadline = now + RECONNECT_PERIODS * self.period
        self._entries.setdefault(node_id, _Entry(phase=Phase.JOINED, deadline=deadline))

    def expect_down(self, node_id: str, now: int) -> None:
        """Add a node that was already down under the previous leader."""
        self._entries.setdefault(node_id, _Entry(phase=Phase.DOWN, deadline=now + ORPHAN_AFTER))

    def postpone(self, now: int) -> None:
        """Declare no node down for a while, because this manager is too busy to hear from all."""
        self._postponed_to = now + MISSED_HEARTBEATS * self.period

    def hold(self, node_id: str, now: int) -> None:
        """Do not declare a node down until its next session, or for :data:`MAX_HOLD`."""
        if (entry := self._entries.get(node_id)) is not None:
            entry.held_until = now + MAX_HOLD

    def forget(self, node_id: str) -> None:
        """Forget a node that was removed from the cluster."""
        self._entries.pop(node_id, None)

    def phase(self, node_id: str) -> Phase | None:
        """Return the state of a node; None if it is unknown."""
        entry = self._entries.get(node_id)
        return None if entry is None else entry.phase

    def open(self, node_id: str, session_id: str, now: int) -> str:
        """Open a session, or continue the node's current one; return its id."""
        entry = self._entries.setdefault(node_id, _Entry(phase=Phase.JOINED))
        if entry.phase is not Phase.REGISTERED or session_id != entry.session_id:
            recent = entry.registrations
            if len(recent) == RATE_LIMIT and now - recent[0] < RATE_WINDOW:
                raise UnavailableError(f"node {node_id} attempted registration too recently")
            recent.append(now)
            entry.session_id, entry.held_until = new_id(), 0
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
        """Record a heartbeat; return the time until the next one."""
        entry = self._registered(node_id, session_id)
        self._extend(entry, now)
        return entry.period

    def expire(self, now: int) -> list[tuple[str, Phase]]:
        """Return the nodes whose time has run out, each once, with their new phase."""
        expired = []
        shortest = self.period - self.period // JITTER
        for node_id, entry in self._entries.items():
            if entry.phase is Phase.REGISTERED and entry.deadline and entry.period < shortest:
                # Whoever raises the period before some maintenance need not wait for the next heartbeat.
                entry.deadline += MISSED_HEARTBEATS * (shortest - entry.period)
                entry.period = shortest
            if entry.deadline is None or now < max(entry.deadline, entry.held_until):
                continue
            if entry.phase is Phase.DOWN:
                entry.phase, entry.deadline = Phase.ORPHANED, None
            elif entry.phase is Phase.EXPECTED:
                latest = entry.deadline + (MISSED_HEARTBEATS - ABSENT_PERIODS) * self.period
                if now < min(self._expected_until, latest):
                    continue
                left = RECONNECT_PERIODS - ABSENT_PERIODS
                entry.phase, entry.deadline = Phase.ABSENT, entry.deadline + left * self.period
            elif now < min(self._postponed_to, entry.deadline + MAX_POSTPONED) or (
                entry.phase is Phase.ABSENT and now < self._return_until
            ):
                continue
            else:
                entry.phase, entry.deadline = Phase.DOWN, now + ORPHAN_AFTER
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
