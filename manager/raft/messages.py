"""Log entries, snapshots, and the messages that members exchange."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import TypeAlias

from manager.raft.membership import RaftMembership

ENTRY_OVERHEAD_BYTES = 32
"""Counted for each entry in addition to its data."""


class EntryKind(enum.IntEnum):
    """The kind of a log entry. The numbers are used on disk and on the wire."""

    COMMAND = 1
    NOOP = 2
    MEMBERSHIP = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftEntry:
    """One log entry."""

    index: int
    """Position in the log; starts at 1 and has no gaps."""
    term: int
    """Term of the leader that created the entry; never lower than the previous entry's."""
    kind: EntryKind = EntryKind.COMMAND
    data: bytes = b""

    @property
    def size(self) -> int:
        """Bytes that the entry counts towards every limit."""
        return len(self.data) + ENTRY_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSnapshot:
    """The state machine after it applied ``index``. Replaces the log up to that entry."""

    index: int = 0
    term: int = 0
    membership: RaftMembership = field(default_factory=RaftMembership)
    data: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class PreVote:
    """Asks whether a candidate could win, without changing any term (dissertation 9.6).

    The envelope contains the term in which the sender would campaign.
    """

    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PreVoteReply:
    """A grant repeats the requested term; a rejection has the sender's own term."""

    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """RequestVote. With ``transfer``, voters ignore the lease of the current leader."""

    last_index: int
    last_term: int
    transfer: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteReply:
    """A vote, which the sender has on disk."""

    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Append:
    """AppendEntries. Without entries it only updates the commit index."""

    prev_index: int
    prev_term: int
    entries: tuple[RaftEntry, ...] = ()
    commit: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendReply:
    """Accepted: the sender has the leader's log up to ``index`` on disk.

    Rejected: ``index`` is the request's ``prev_index``, and the hint is the last entry at which the
    logs may match.
    """

    index: int
    rejected: bool = False
    hint_index: int = 0
    hint_term: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """Sent by the leader. Followers return ``round``, which confirms reads (see ``leader``)."""

    commit: int
    round: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatReply:
    """The answer to a heartbeat."""

    round: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotChunk:
    """InstallSnapshot: one part of a snapshot. All parts have the same index, term and digest."""

    index: int
    snapshot_term: int
    membership: RaftMembership
    digest: bytes
    """SHA-256 of the complete data."""
    total: int
    """Size of the complete data."""
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotReply:
    """Requests the snapshot's data from ``offset`` on."""

    index: int
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRequest:
    """Asks the leader for a read index (dissertation 6.4)."""

    context: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadReply:
    """A member that has applied ``index`` may serve the read."""

    context: int
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeoutNow:
    """Leadership transfer: the recipient should campaign immediately."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Removed:
    """The recipient was removed from the group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outdated:
    """The recipient sent ``incarnation``, but a later one (``seen``) is known: its disk is an old copy."""

    incarnation: int
    seen: int


Body: TypeAlias = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | SnapshotChunk
    | SnapshotReply
    | ReadRequest
    | ReadReply
    | TimeoutNow
    | Removed
    | Outdated
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftMessage:
    """The envelope of every message."""

    cluster: str
    sender: int
    to: int
    term: int
    incarnation: int
    """How many times the sender has started from its disk."""
    body: Body
