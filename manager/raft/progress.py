"""What the leader knows about a follower, and how much it may send to it.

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
from manager.raft.snapshots import SnapshotSender


class ProgressState(enum.Enum):
    """How the leader sends entries to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class FollowerProgress:
    """A follower's progress. ``match < next`` always holds; in REPLICATE, the entries between them are in flight."""

    next: int
    """Index of the next entry to send."""
    match: int = 0
    """Highest index that the follower is known to have on disk."""
    state: ProgressState = ProgressState.PROBE
    paused: bool = False
    """PROBE: an append is in flight; wait for its reply or for the next heartbeat reply."""
    last_heard: int | None = None
    """The leader's tick at the follower's last message in this term."""
    read_round: int = 0
    """The last heartbeat round that the follower confirmed."""
    commit_sent: int = 0
    """The commit index in the last append."""
    snapshot: SnapshotSender | None = None
    """Set only in SNAPSHOT."""
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """REPLICATE: last index and size of each append without a reply."""
    inflight_bytes: int = 0

    @property
    def blocked(self) -> bool:
        """Whether no append may be sent now."""
        if self.state is ProgressState.PROBE:
            return self.paused
        return (
            self.state is ProgressState.SNAPSHOT
            or len(self.inflight) >= MAX_INFLIGHT_APPENDS
            or self.inflight_bytes >= MAX_INFLIGHT_BYTES
        )

    def become_probe(self) -> None:
        """Find the last entry that both logs have."""
        self._enter(ProgressState.PROBE)

    def become_replicate(self) -> None:
        """Send entries without waiting for replies, because the logs match up to ``match``."""
        self._enter(ProgressState.REPLICATE)

    def become_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Send a snapshot, because the log no longer has the entries that the follower needs."""
        self._enter(ProgressState.SNAPSHOT)
        self.snapshot = SnapshotSender(snapshot)
        self.next = snapshot.index + 1

    def _enter(self, state: ProgressState) -> None:
        self.state, self.paused, self.snapshot = state, False, None
        self.next = self.match + 1
        self.inflight.clear()
        self.inflight_bytes = 0

    def note_sent(self, entries: tuple[RaftEntry, ...], commit: int) -> None:
        """Update the window after an append was sent."""
        self.commit_sent = commit
        if self.state is ProgressState.PROBE:
            self.paused = True
        elif entries:
            size = sum(entry.size for entry in entries)
            self.next = entries[-1].index + 1
            self.inflight.append((entries[-1].index, size))
            self.inflight_bytes += size

    def maybe_update(self, index: int) -> bool:
        """The follower has everything up to ``index`` on disk. Return whether that is new."""
        while self.inflight and self.inflight[0][0] <= index:
            self.free_first_inflight()
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        return True

    def free_first_inflight(self) -> None:
        """Remove the oldest append from the window."""
        self.inflight_bytes -= self.inflight.popleft()[1]

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Go back after a rejected append. Return False if the rejection is an old one."""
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
