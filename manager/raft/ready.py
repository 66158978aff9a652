"""The data exchanged between the Raft core and the driver that performs its I/O."""

from __future__ import annotations

from dataclasses import dataclass, field

from manager.raft.events import RaftEvent
from manager.raft.messages import RaftEntry, RaftMessage, RaftSnapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class HardState:
    """The term, vote and commit index, which a member persists alongside its log."""

    term: int = 0
    """The highest term that this member has seen. It never decreases."""
    vote: int | None = None
    """The candidate that received this member's vote in ``term``."""
    commit: int = 0
    """The last saved commit index. It may lag, because it only speeds up a restart."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredState:
    """The persistent state that a Raft member loads at startup."""

    state: HardState = field(default_factory=HardState)
    snapshot: RaftSnapshot = field(default_factory=RaftSnapshot)
    first_index: int = 1
    prev_term: int = 0
    """Term of the entry before ``first_index``."""
    entries: tuple[RaftEntry, ...] = ()
    incarnation: int = 1
    """How many times the member has started from this disk."""

    @property
    def empty(self) -> bool:
        """Whether this is the state of a new member that has never saved anything."""
        return not self.entries and self.state == HardState() and self.snapshot.index == 0


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteBatch:
    """Changes that the driver writes to disk in one transaction before it calls ``advance``.

    Afterwards the disk contains the entries from ``first_index`` to ``last_index``.
    """

    state: HardState
    entries: tuple[RaftEntry, ...] = ()
    first_index: int = 1
    """Index of the first entry to keep. Earlier ones are covered by the snapshot."""
    prev_term: int = 0
    """Term of the entry before ``first_index``."""
    keep_to: int = 0
    """Index of the last stored entry to keep. A new leader's entries replace later ones."""
    snapshot: RaftSnapshot | None = None
    """A new snapshot that replaces the stored one, if any."""

    @property
    def last_index(self) -> int:
        """Index of the last entry after this batch."""
        return self.entries[-1].index if self.entries else self.keep_to


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadResult:
    """The result of ``request_read``. ``index`` is None if no majority confirmed it in time."""

    context: int
    index: int | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Ready:
    """The I/O and state machine work that the Raft core hands to its driver."""

    messages: tuple[RaftMessage, ...] = ()
    """Messages to send now. The state on which they depend is already on disk."""
    batch: WriteBatch | None = None
    """Changes to write to disk before calling ``advance``. Only one batch is pending at a time."""
    restore: RaftSnapshot | None = None
    """A snapshot to load into the state machine before applying ``committed``."""
    committed: tuple[RaftEntry, ...] = ()
    """Entries to apply in order. They are committed and on this member's disk."""
    reads: tuple[ReadResult, ...] = ()
    """Completed read requests. Each may be served once its index has been applied."""
    events: tuple[RaftEvent, ...] = ()
    """The events since the last call to ``ready``, for logging and tests."""

    @property
    def idle(self) -> bool:
        """Whether the driver has no work to do."""
        return self == Ready()
