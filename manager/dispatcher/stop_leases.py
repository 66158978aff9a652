"""Times the stop leases, during which the managers wait for a stopped daemon to return.

``docs/internals/gossip.md`` has the rules. Times are in nanoseconds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from manager.clock import Clock
from manager.cluster.changes import transact_in_batches
from manager.cluster.nodes import set_lease, set_presence
from manager.dispatcher.mass_loss import is_drained
from manager.dispatcher.sessions import Sessions
from manager.store import Store, Transaction, View
from swarm import timing
from swarm.contract import RESTART_NOTICE
from swarm.model import Node, NodeLease
from swarm.presence import Presence, presence_of
from swarm.util.durations import SECOND


class _Timer(NamedTuple):
    """A stop lease as it is stored, and the monotonic time at which it ends."""

    lease: NodeLease
    ends_at: int


class StopLeases:
    """Times the stop leases during one term of the leader.

    A lease takes effect before it is stored, so a slow disk cannot cost a node its lease.
    ``is_host_lost`` returns whether a node's keeper has stopped answering.
    """

    def __init__(
        self, store: Store, sessions: Sessions, clock: Clock, is_host_lost: Callable[[str], bool]
    ) -> None:
        self._store = store
        self._sessions = sessions
        self._clock = clock
        self._is_host_lost = is_host_lost
        self._timers: dict[str, _Timer] = {}

    def grant(self, node_id: str, wanted: int, elapsed: int = 0) -> NodeLease:
        """Start a lease of about the ``wanted`` duration, of which ``elapsed`` has passed."""
        seconds = min(max(wanted / SECOND, timing.STOP_LEASE), timing.MAX_STOP_LEASE)
        duration = max(round(seconds * SECOND), timing.MISSED_HEARTBEATS * self._sessions.period)
        lease = NodeLease(duration=duration, ends_at=self._clock.wall() + duration - elapsed)
        self._start(node_id, lease)
        return lease

    def take_over(self, node: Node) -> None:
        """Continue a lease that an earlier leader has granted."""
        if presence_of(node) is not Presence.STOPPED:
            return
        if node.status.lease is None:  # Stored data: before 0.7, there were no leases.
            self.grant(node.id, 0)
        else:
            self._start(node.id, node.status.lease)

    def _start(self, node_id: str, lease: NodeLease) -> None:
        left = min((lease.ends_at or 0) - self._clock.wall(), lease.duration or 0)
        timer = self._timers[node_id] = _Timer(lease, self._clock.monotonic() + left)
        self._sessions.hold_until(node_id, timer.ends_at)

    def forget(self, node_id: str) -> None:
        """Stop timing the lease of a node that has returned, is down or was removed."""
        if self._timers.pop(node_id, None):
            self._sessions.hold_until(node_id, 0)

    def why_ended(self, node_id: str) -> str:
        """Return why the lease of a node that has timed out is over. Empty if it had none."""
        if node_id not in self._timers:
            return ""
        return self._why_void(node_id) or "its lease has ended"

    def _why_void(self, node_id: str) -> str:
        if is_drained(self._store.view.nodes.get(node_id)):
            return "the node is drained"
        return "its host does not answer" if self._is_host_lost(node_id) else ""

    async def review(self) -> None:
        """End the leases that are void, and store those that no registration has stored."""
        for node_id, timer in self._timers.items():
            self._sessions.hold_until(node_id, 0 if self._why_void(node_id) else timer.ends_at)
        view = self._store.view
        unstored = [node_id for node_id in self._timers if self._is_unstored(view, node_id)]
        await transact_in_batches(self._store, unstored, self._store_lease)

    def _is_unstored(self, view: View, node_id: str) -> bool:
        is_current = (
            node_id in self._timers and self._sessions.presence(node_id) is Presence.STOPPED
        )
        return is_current and presence_of(view.nodes.get(node_id)) is not Presence.STOPPED

    def _store_lease(self, tx: Transaction, node_id: str) -> None:
        if self._is_unstored(tx, node_id):
            set_presence(tx, node_id, Presence.STOPPED, RESTART_NOTICE)
            set_lease(tx, node_id, self._timers[node_id].lease)
