"""Transfers a snapshot from the leader to a follower in chunks, with flow control."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from manager.raft.config import SNAPSHOT_CHUNK_BYTES, SNAPSHOT_WINDOW_BYTES
from manager.raft.messages import RaftSnapshot, SnapshotChunk


@dataclass(slots=True)
class SnapshotSender:
    """Sends a snapshot to one follower in chunks.

    ``confirmed <= sent <= len(snapshot.data)`` always holds.
    """

    snapshot: RaftSnapshot
    digest: bytes = field(init=False)
    confirmed: int = 0
    sent: int = 0
    started: bool = False
    """Whether a chunk has been sent in this attempt. Even an empty snapshot needs one."""
    idle_ticks: int = 0
    """Ticks since the follower last confirmed new data."""

    def __post_init__(self) -> None:
        self.digest = hashlib.sha256(self.snapshot.data).digest()

    def next_chunk(self) -> SnapshotChunk | None:
        """Return the next chunk to send, or None if the window is full or everything is sent."""
        snapshot = self.snapshot
        total = len(snapshot.data)
        window_is_full = self.sent - self.confirmed >= SNAPSHOT_WINDOW_BYTES
        if self.started and (self.sent >= total or window_is_full):
            return None
        offset = self.sent
        self.started = True
        self.sent = min(total, offset + SNAPSHOT_CHUNK_BYTES)
        return SnapshotChunk(
            index=snapshot.index,
            snapshot_term=snapshot.term,
            membership=snapshot.membership,
            digest=self.digest,
            total=total,
            offset=offset,
            data=snapshot.data[offset : self.sent],
        )

    def confirm(self, offset: int) -> None:
        """Record that the follower has received the data before ``offset``.

        The offset decreases if the follower had to start over.
        """
        if offset > self.confirmed:
            self.idle_ticks = 0
        self.sent = offset if offset < self.confirmed else max(self.sent, offset)
        self.confirmed = offset

    def retry(self) -> None:
        """Rewind the transfer, so that all unacknowledged chunks are sent again."""
        self.sent = self.confirmed
        self.started = False
        self.idle_ticks = 0


@dataclass(slots=True)
class SnapshotReceiver:
    """Reassembles a snapshot from its chunks on a follower.

    A new leader can resume the transfer if it has an identical snapshot.
    """

    first: SnapshotChunk
    leader_term: int
    """Term of the last leader that sent a chunk."""
    data: bytearray = field(default_factory=bytearray)

    def accepts(self, chunk: SnapshotChunk) -> bool:
        """Return whether the chunk belongs to this snapshot."""
        first = self.first
        return (
            chunk.index == first.index
            and chunk.snapshot_term == first.snapshot_term
            and chunk.digest == first.digest
            and chunk.total == first.total
        )

    def add(self, chunk: SnapshotChunk) -> bool:
        """Add a chunk if it is the next one, and return whether the data is now complete."""
        if chunk.offset != len(self.data):
            return False
        self.data += chunk.data
        return len(self.data) == chunk.total

    def finish(self) -> RaftSnapshot | None:
        """Return the snapshot, or None if its digest is wrong."""
        data = bytes(self.data)
        first = self.first
        if hashlib.sha256(data).digest() != first.digest:
            return None
        return RaftSnapshot(
            index=first.index, term=first.snapshot_term, membership=first.membership, data=data
        )
