"""Tracks the nodes' sessions, and drives the state machine of :mod:`swarm.presence` for them.

This module does no I/O. Times are monotonic nanoseconds.

Source: SwarmKit ``manager/dispatcher/dispatcher.go``.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from swarm import timing
from swarm.errors import InvalidArgumentError, NotFoundError, UnavailableError
from swarm.identity.ids import new_id
from swarm.presence import MEANINGS, Presence, Signal, advance
from swarm.timing import MISSED_HEARTBEATS, RECONNECT_PERIODS
from swarm.util.durations import SECOND

DEFAULT_PERIOD: Final = int(timing.HEARTBEAT_PERIOD * SECOND)
MAX_HEARTBEATS: Final = 200
"""Maximum total heartbeats per second. In larger swarms, each node sends them less often."""

JITTER: Final = 10
"""Divisor for heartbeat jitter: each period varies randomly by up to ``period / JITTER``."""

ABSENT_PERIODS: Final = 1
"""Number of heartbeat periods for which nodes keep their state after a change of leader."""

RETURN_GAP: Final = SECOND
"""Longest gap between reconnections that counts as nodes still returning, in nanoseconds.

While nodes are returning to a new leader, the others keep their state for up to
:data:`MISSED_HEARTBEATS` periods. They are probably queuing, and storing two state changes for each
would delay them further.
"""

RATE_WINDOW: Final = 8 * SECOND
RATE_LIMIT: Final = 3
"""Maximum number of new sessions per node within :data:`RATE_WINDOW`."""

MAX_POSTPONED: Final = int(timing.MAX_POSTPONEMENT * SECOND)

MAX_HOLD: Final = 300 * SECOND
"""How long a node may be silent during a migration or after a refusal, in nanoseconds."""

CUT_OFF_HOLD: Final = 120 * SECOND
"""How long a node stays cut off after a mass loss before it is down, in nanoseconds."""

RELEASE_INTERVAL: Final = 10 * SECOND
"""Minimum interval between giving up two nodes that are cut off, in nanoseconds."""

ORPHAN_AFTER: Final = 24 * 3600 * SECOND
"""How long a node must be down before its tasks are orphaned, in nanoseconds."""


def heartbeat_period(configured: int | None, nodes: int) -> int:
    """Return the heartbeat period for a swarm of ``nodes``, which is at least ``configured``."""
    return max(configured or DEFAULT_PERIOD, nodes * SECOND // MAX_HEARTBEATS)


@dataclass(slots=True, kw_only=True)
class _Entry:
    presence: Presence
    session_id: str = ""
    """Empty unless the node has a session with this leader."""
    is_expected: bool = False
    """The node was connected to the previous leader, and has yet to find this one."""
    period: int = 0
    """The heartbeat period last sent to the node."""
    deadline: int | None = None
    """The time at which the node moves to its next state, or None if it never does."""
    held_until: int = 0
    """The earliest time at which the node may be declared down. A new session resets it."""
    registrations: deque[int] = field(default_factory=lambda: deque(maxlen=RATE_LIMIT))
    """The start times of the node's recent sessions, for rate limiting."""

    def is_overdue(self, now: int) -> bool:
        """Return whether a node with a session is at least halfway to being declared down."""
        return now >= (self.deadline or 0) - MISSED_HEARTBEATS * self.period // 2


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
        """The earliest time at which a node of the previous leader may be declared late."""
        self._next_release = 0
        """The earliest time at which the next node that is cut off may be declared down."""

    def expect(self, node_id: str, now: int, presence: Presence = Presence.CONNECTED) -> None:
        """Track a node in the state in which the previous leader has left it."""
        waits = {
            Presence.STOPPED: RECONNECT_PERIODS * self.period,  # its daemon may be back
            Presence.CUT_OFF: CUT_OFF_HOLD,
            Presence.DOWN: ORPHAN_AFTER,
        }
        deadline = now + waits.get(presence, ABSENT_PERIODS * self.period)
        is_expected = presence not in waits
        if presence is Presence.AWAITED:
            deadline = now + RECONNECT_PERIODS * self.period
        entry = _Entry(presence=presence, is_expected=is_expected, deadline=deadline)
        self._entries.setdefault(node_id, entry)

    def expect_new(self, node_id: str, now: int) -> None:
        """Set a deadline for the first session of a new node, unless it is already tracked."""
        deadline = now + RECONNECT_PERIODS * self.period
        self._entries.setdefault(node_id, _Entry(presence=Presence.AWAITED, deadline=deadline))

    def postpone(self, now: int) -> None:
        """Extend all deadlines, because this manager is too busy to receive every heartbeat."""
        self._postponed_to = now + MISSED_HEARTBEATS * self.period

    def resume(self, now: int) -> None:
        """After a stall of this manager, reset the nodes' deadlines as a new leader would.

        Unlike :meth:`postpone`, this has no limit: no node could report in that time.
        """
        for entry in self._entries.values():
            if entry.deadline is not None:
                entry.deadline = max(entry.deadline, now + RECONNECT_PERIODS * self.period)

    def hold(self, node_id: str, now: int) -> None:
        """Do not declare a node down until its next session, or for :data:`MAX_HOLD`."""
        self.hold_until(node_id, now + MAX_HOLD)

    def refuse(self, node_id: str, now: int) -> None:
        """Track a node that runs tasks, but is denied a session and so sends no heartbeats.

        It stays impaired for :data:`MAX_HOLD`, which covers its pauses between attempts, and the
        restart of its daemon for an upgrade.
        """
        self._entries[node_id] = _Entry(presence=Presence.IMPAIRED, deadline=now)
        self.hold(node_id, now)

    def hold_until(self, node_id: str, until: int) -> None:
        """Set the earliest time at which a node may be declared down."""
        entry = self._entries.get(node_id)
        if entry is not None:
            entry.held_until = until

    def forget(self, node_id: str) -> None:
        """Forget a node that was removed from the cluster."""
        self._entries.pop(node_id, None)

    def presence(self, node_id: str) -> Presence | None:
        """Return a node's presence, or None if the node is unknown."""
        entry = self._entries.get(node_id)
        return None if entry is None else entry.presence

    def silent(self, now: int) -> set[str]:
        """Return the nodes that have no session, or are at least halfway to being declared down.

        Nodes that have announced their silence do not count.
        """
        node_ids = set()
        for node_id, entry in self._entries.items():
            is_silent = not entry.session_id or entry.is_overdue(now)
            if is_silent and now >= entry.held_until and entry.presence is not Presence.STOPPED:
                node_ids.add(node_id)
        return node_ids

    def is_absent(self, node_id: str, now: int) -> bool:
        """Return whether a node's daemon has stopped, has missed a deadline, or is overdue."""
        entry = self._entries.get(node_id)
        if entry is None:
            return False
        is_overdue = bool(entry.session_id) and entry.is_overdue(now)
        return is_overdue or not MEANINGS[entry.presence].has_session

    def open(self, node_id: str, session_id: str, now: int, signal: Signal = Signal.CONTACT) -> str:
        """Open a session or resume the node's current one, and return its ID."""
        entry = self._entries.setdefault(node_id, _Entry(presence=Presence.AWAITED))
        if not entry.session_id or session_id != entry.session_id:
            recent = entry.registrations
            if len(recent) == RATE_LIMIT and now - recent[0] < RATE_WINDOW:
                raise UnavailableError(f"node {node_id} attempted registration too recently")
            recent.append(now)
            entry.session_id = new_id()
            entry.held_until = 0
        if entry.is_expected:
            self._return_until = now + MISSED_HEARTBEATS * self.period
            self._expected_until = now + RETURN_GAP
        entry.is_expected = False
        entry.presence = advance(entry.presence, signal)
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
        self,
        now: int,
        is_mass_loss: Callable[[], bool],
        is_drained: Callable[[str], bool],
        wants_lease: Callable[[str], bool],
    ) -> list[tuple[str, Presence]]:
        """Advance the nodes whose deadline has passed, and return them with their new presence.

        A silent node that ``wants_lease`` counts as stopped. Otherwise, if ``is_mass_loss`` returns
        true, it is only cut off at first. Both protect its tasks, so neither applies to a drained
        node, or to one that has had a lease.
        """
        is_mass_loss = cache(is_mass_loss)
        expired = []
        for node_id, entry in self._entries.items():
            self._apply_longer_period(entry)
            is_released = entry.presence is Presence.CUT_OFF and is_drained(node_id)
            signal = Signal.TIMEOUT if is_released else self._due_signal(entry, now)
            if signal is None:
                continue
            if entry.presence is Presence.CUT_OFF and not is_released:
                self._next_release = now + RELEASE_INTERVAL
            is_first_timeout = signal is Signal.TIMEOUT and MEANINGS[entry.presence].runs_tasks
            is_protected = entry.presence is not Presence.STOPPED and not is_drained(node_id)
            if is_first_timeout and is_protected and wants_lease(node_id):
                signal = Signal.STOP
            elif is_first_timeout and is_protected and is_mass_loss():
                signal = Signal.DOUBT
            self._enter(entry, advance(entry.presence, signal), now)
            expired.append((node_id, entry.presence))
        return expired

    def _apply_longer_period(self, entry: _Entry) -> None:
        """Apply a raised period at once, so that an operator need not wait for a heartbeat."""
        shortest = self.period - self.period // JITTER
        sends_heartbeats = entry.session_id and entry.presence is not Presence.STOPPED
        if sends_heartbeats and entry.deadline and entry.period < shortest:
            entry.deadline += MISSED_HEARTBEATS * (shortest - entry.period)
            entry.period = shortest

    def _due_signal(self, entry: _Entry, now: int) -> Signal | None:
        """Return the signal of a node whose deadline and all its extensions have passed."""
        if entry.deadline is None:
            return None
        signal = Signal.TIMEOUT
        due = max(entry.deadline, entry.held_until)
        if entry.presence is Presence.CUT_OFF:
            due = max(due, self._next_release)
        elif entry.is_expected and entry.presence is not Presence.AWAITED:
            signal = Signal.LATE
            latest = entry.deadline + (MISSED_HEARTBEATS - ABSENT_PERIODS) * self.period
            due = max(due, min(self._expected_until, latest))
        elif entry.presence is not Presence.DOWN:
            due = max(due, min(self._postponed_to, entry.deadline + MAX_POSTPONED))
            if entry.is_expected:
                due = max(due, self._return_until)
        return signal if now >= due else None

    def _enter(self, entry: _Entry, presence: Presence, now: int) -> None:
        """Move a silent node to its next state, and set that state's deadline."""
        entry.presence = presence
        entry.session_id = ""
        if presence is Presence.AWAITED:
            left = RECONNECT_PERIODS - ABSENT_PERIODS
            entry.deadline = (entry.deadline or now) + left * self.period
            return
        entry.is_expected = False
        waits = {Presence.STOPPED: 0, Presence.CUT_OFF: CUT_OFF_HOLD, Presence.DOWN: ORPHAN_AFTER}
        entry.deadline = now + waits[presence] if presence in waits else None

    def _registered(self, node_id: str, session_id: str) -> _Entry:
        entry = self._entries.get(node_id)
        if entry is None or not entry.session_id:
            raise NotFoundError(f"node {node_id} not registered")
        if entry.session_id != session_id:
            raise InvalidArgumentError("session invalid")
        return entry

    def _extend(self, entry: _Entry, now: int) -> None:
        jitter = self.period // JITTER
        entry.period = self.period + self._rng.randint(-jitter, jitter)
        entry.deadline = now + MISSED_HEARTBEATS * entry.period
