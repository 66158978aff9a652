"""Log entries, snapshots, and the messages that members exchange."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import TypeAlias

from manager.raft.membership import RaftMembership

ENTRY_OVERHEAD_BYTES = 32
"""Bytes added to each entry's payload size when size limits are checked."""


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
        """The entry's size in bytes, including a fixed overhead."""
        return len(self.data) + ENTRY_OVERHEAD_BYTES


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSnapshot:
    """A snapshot of the state machine at ``index``, which replaces the log up to that entry."""

    index: int = 0
    term: int = 0
    membership: RaftMembership = field(default_factory=RaftMembership)
    data: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class PreVote:
    """A trial vote request, which changes no member's term (dissertation 9.6).

    The envelope contains the term in which the sender would campaign.
    """

    last_index: int
    last_term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PreVoteReply:
    """The reply to a pre-vote request.

    If granted, it carries the requested term. Otherwise, it carries the sender's term.
    """

    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """Raft's RequestVote message. With ``transfer``, voters ignore the current leader's lease."""

    last_index: int
    last_term: int
    transfer: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteReply:
    """The reply to a vote request, sent only after the vote is on disk."""

    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Append:
    """Raft's AppendEntries message. Without entries, it only updates the commit index."""

    prev_index: int
    prev_term: int
    entries: tuple[RaftEntry, ...] = ()
    commit: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendReply:
    """The reply to an Append message.

    If it is accepted, the sender has the leader's log up to ``index`` on disk. If it is rejected,
    ``index`` is the request's ``prev_index``, and the hint is the last entry at which the logs may
    match.
    """

    index: int
    rejected: bool = False
    hint_index: int = 0
    hint_term: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat:
    """The leader's heartbeat. Followers echo ``round`` to confirm pending reads."""

    commit: int
    round: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatReply:
    """The answer to a heartbeat.

    Round 0 confirms no read. A member also sends it unasked, to say that it is still saving its
    term or vote.
    """

    round: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotChunk:
    """InstallSnapshot: one part of a snapshot. All parts have the same index, term and digest."""

    index: int
    snapshot_term: int
    membership: RaftMembership
    digest: bytes
    """The SHA-256 digest of the whole snapshot."""
    total: int
    """Size of the whole snapshot, in bytes."""
    offset: int
    data: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotReply:
    """A follower's acknowledgement of the snapshot data before ``offset``."""

    index: int
    offset: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRequest:
    """A request to the leader for a read index (dissertation 6.4)."""

    context: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadReply:
    """The reply to a ReadRequest. The read may be served once ``index`` is applied."""

    context: int
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeoutNow:
    """Leadership transfer: the recipient should campaign immediately."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Removed:
    """A notification that the recipient was removed from the group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outdated:
    """A notification that the recipient is running from an old copy of its disk.

    It sent the start count ``incarnation``, but the sender has seen the higher count ``seen``.
    """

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
    """The envelope of a Raft message, with its sender, recipient and term."""

    cluster: str
    sender: int
    to: int
    term: int
    incarnation: int
    """The sender's start count, which reveals a member that runs from an old copy of its disk."""
    body: Body
