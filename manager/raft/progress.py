"""The leader's record of each follower's replication progress, with flow control.

::

    PROBE ── accepted ──> REPLICATE         one append at a time ──> up to a full window
      ^  <── rejected ───     │
      │                       │ the log no longer has the entries that the follower needs
      └── installed ── SNAPSHOT <┘
"""

from __future__ import annotations

import enum
from collections import deque
from dataclasses import dataclass, field

from manager.raft.config import MAX_INFLIGHT_APPENDS, MAX_INFLIGHT_BYTES
from manager.raft.messages import RaftEntry, RaftSnapshot
from manager.raft.pace import Pace
from manager.raft.snapshots import SnapshotSender


class ProgressState(enum.Enum):
    """How the leader sends entries to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class FollowerProgress:
    """The replication progress of one follower, as tracked by the leader.

    ``match < next`` always holds. In the REPLICATE state, the entries between them are in flight.
    """

    next: int
    """Index of the next entry to send."""
    match: int = 0
    """Highest index that the follower is known to have on disk."""
    state: ProgressState = ProgressState.PROBE
    paused: bool = False
    """Whether probing is paused until the follower replies to an append or a heartbeat."""
    last_heard: int | None = None
    """The leader's tick count when it last heard from the follower in this term."""
    silent_ticks: int = 0
    """Ticks since then, including those that a late leader has skipped."""
    ticks_behind: int = 0
    """Ticks for which the follower has been behind the leader's disk without any progress."""
    pace: Pace = field(default_factory=Pace)
    read_round: int = 0
    """The last heartbeat round that the follower confirmed."""
    commit_sent: int = 0
    """The commit index most recently sent to the follower in an append."""
    snapshot: SnapshotSender | None = None
    """The snapshot transfer in progress, or None outside the SNAPSHOT state."""
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """The last index and the size of each unacknowledged append in the REPLICATE state."""
    inflight_bytes: int = 0

    @property
    def blocked(self) -> bool:
        """Whether flow control currently prevents sending an append to the follower."""
        if self.state is ProgressState.PROBE:
            return self.paused
        return (
            self.state is ProgressState.SNAPSHOT
            or len(self.inflight) >= MAX_INFLIGHT_APPENDS
            or self.inflight_bytes >= MAX_INFLIGHT_BYTES
        )

    def become_probe(self) -> None:
        """Enter the PROBE state, which searches for the last entry that both logs share."""
        self._enter(ProgressState.PROBE)

    def become_replicate(self) -> None:
        """Enter the REPLICATE state, which sends entries without waiting for replies."""
        self._enter(ProgressState.REPLICATE)

    def become_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Enter the SNAPSHOT state, because the follower needs entries that were compacted."""
        self._enter(ProgressState.SNAPSHOT)
        self.snapshot = SnapshotSender(snapshot)
        self.next = snapshot.index + 1

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.snapshot = None
        self.next = self.match + 1
        self.inflight.clear()
        self.inflight_bytes = 0

    def note_sent(self, entries: tuple[RaftEntry, ...], commit: int) -> None:
        """Record a sent append in the flow-control window."""
        self.commit_sent = commit
        if self.state is ProgressState.PROBE:
            self.paused = True
        elif entries:
            size = sum(entry.size for entry in entries)
            self.next = entries[-1].index + 1
            self.inflight.append((entries[-1].index, size))
            self.inflight_bytes += size

    def maybe_update(self, index: int) -> bool:
        """Record an acknowledgement of entries up to ``index``. Return whether ``match`` grew."""
        while self.inflight and self.inflight[0][0] <= index:
            self.free_first_inflight()
        if index <= self.match:
            return False
        self.match = index
        self.ticks_behind = 0
        self.next = max(self.next, index + 1)
        return True

    def free_first_inflight(self) -> None:
        """Remove the oldest unacknowledged append from the flow-control window."""
        _, size = self.inflight.popleft()
        self.inflight_bytes -= size

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Lower ``next`` after a rejected append. Return False if the rejection is stale."""
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or self.next - 1 != rejected:
            return False
        self.next = max(min(rejected, hint + 1), self.match + 1)
        self.paused = False
        return True
