"""Events that the Raft core emits for logging and for assertions in tests."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TypeAlias


class RaftRole(enum.Enum):
    """The roles of the Raft paper, plus the pre-candidate that has not entered a new term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class RaftRejectReason(enum.Enum):
    """Why a message was rejected."""

    OTHER_CLUSTER = "other-cluster"
    WRONG_RECIPIENT = "wrong-recipient"
    REMOVED_MEMBER = "removed-member"
    NON_MEMBER = "non-member"
    OLDER_TERM = "older-term"
    LEASE = "lease"
    UNEXPECTED = "unexpected-in-role"
    IMPOSSIBLE_INDEX = "impossible-index"
    IMPOSSIBLE_TERM = "impossible-term"
    TWO_LEADERS = "two-leaders"
    MALFORMED = "malformed"
    OVERSIZED = "oversized"
    BAD_DIGEST = "bad-digest"
    LOG_GAP = "log-gap"
    STALE_REPLY = "stale-reply"
    BEHIND = "log-behind"
    VOTED = "voted-for-another"
    OVERLOADED = "overloaded"
    STALE_INCARNATION = "stale-incarnation"


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageRejected:
    """An incoming Raft message was rejected."""

    reason: RaftRejectReason
    message: str
    """Class name of the message's body."""
    sender: int
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RoleChanged:
    """The member changed its role, or kept it in a new term."""

    role: RaftRole
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderChanged:
    """This member has a new leader, or has lost its leader."""

    leader: int | None
    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MembershipChanged:
    """A new membership is in force. It may not be committed yet."""

    index: int
    voters: tuple[int, ...]
    learners: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LogTruncated:
    """The entries from ``index`` on were replaced by another leader's."""

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotSent:
    """The leader began sending a snapshot to a follower that needs compacted entries."""

    to: int
    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotReceived:
    """A complete snapshot arrived from the leader."""

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class QuorumLost:
    """The leader steps down because it has not heard from a majority for an election timeout."""

    term: int
    active: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskStalled:
    """The leader steps down because its disk has fallen behind those of a majority."""

    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskSlow:
    """The leader hands over, because another voter keeps storing entries much faster."""

    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferStarted:
    """The leader began transferring leadership to another member."""

    to: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TransferAborted:
    """The target of a leadership transfer did not take over in time."""

    to: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRemoved:
    """This member was removed from the group."""

    term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StateLost:
    """This member's log ends before ``confirmed``, an index that it once acknowledged."""

    confirmed: int
    last_index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StateOutdated:
    """This member was started from an outdated copy of its disk.

    Other members have seen a higher start count (incarnation) from it.
    """

    incarnation: int
    seen: int


RaftEvent: TypeAlias = (
    MessageRejected
    | RoleChanged
    | LeaderChanged
    | MembershipChanged
    | LogTruncated
    | SnapshotSent
    | SnapshotReceived
    | QuorumLost
    | DiskStalled
    | DiskSlow
    | TransferStarted
    | TransferAborted
    | MemberRemoved
    | StateLost
    | StateOutdated
)
