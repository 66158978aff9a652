"""Raft-specific errors. Those common to all log backends are in ``manager.replication``."""

from __future__ import annotations

import enum
from pathlib import Path

from swarm.errors import HostError, PreconditionError


class ConfChangeRejection(enum.Enum):
    """Why a membership change or a leadership transfer was rejected."""

    PENDING = "another membership change is still pending"
    TERM_NOT_STARTED = "the leader has not yet committed an entry in its own term"
    KNOWN = "a member with this Raft id already exists"
    REMOVED = "this Raft id was permanently removed; join again to get a new one"
    UNKNOWN = "no member has this Raft id"
    NOT_LEARNER = "the member is already a voter"
    NOT_VOTER = "the member is not a voter yet"
    NOT_CAUGHT_UP = "the learner has not caught up with the log yet"
    LAST_VOTER = "the last voting manager cannot be removed"
    QUORUM = "too few of the remaining managers are reachable; the change would lose the quorum"
    FULL = "the group already has the maximum number of managers"
    TRANSFERRING = "leadership is being transferred"
    NO_TARGET = "no other voting manager is reachable"


class ConfChangeRejectedError(PreconditionError):
    """A membership change was rejected. ``reason`` identifies the cause."""

    def __init__(self, reason: ConfChangeRejection, raft_id: int) -> None:
        super().__init__(f"Cannot change manager {raft_id:x}: {reason.value}.")
        self.reason = reason
        self.raft_id = raft_id


class StateLostError(HostError):
    """This manager has lost acknowledged log entries, because its disk is an outdated copy."""


class StorageError(HostError):
    """The Raft state cannot be read or written. The message names the file and a remedy."""


class CorruptStateError(StorageError):
    """The Raft state on disk is incomplete or was changed."""


def remedy(path: Path) -> str:
    """Return instructions for recovering from a damaged Raft state file."""
    return (
        f"If other managers are running, delete {path.parent}, and this one joins them again. "
        "If it is the only one, run 'swarm leave --force' and then 'swarm restore' with a backup."
    )


class RaftLockedError(PreconditionError):
    """Autolock is on, and the unlock key is missing or wrong."""
