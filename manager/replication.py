"""The interfaces between the replicated log and the rest of the manager.

A log delivers the same commands in the same order to the state machine of every manager, and
reports the members and the leader. ``manager.raft`` implements it with the managers' own disks,
``manager.etcd`` with an etcd cluster; ``manager.store`` is the state machine. They meet only here.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol, TypeAlias

from swarm.errors import PreconditionError, StaleError, UnavailableError


@dataclass(frozen=True, slots=True, kw_only=True)
class LogIdentity:
    """The IDs that identify this manager in the replicated log.

    A Raft ID is random, and is never reused after its manager is removed.
    """

    cluster_id: str
    raft_id: int
    node_id: str

    def encode(self) -> bytes:
        """Return the identity as JSON, which is authenticated with all encrypted Raft state."""
        return json.dumps(asdict(self), sort_keys=True).encode()


@dataclass(frozen=True, slots=True, kw_only=True)
class LogMember:
    """A manager that takes part in the replicated log."""

    raft_id: int
    node_id: str
    addr: str
    learner: bool = False
    """Whether the manager receives the log without voting. Only Raft has learners."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogStatus:
    """One manager's view of the replicated log's leader and members."""

    id: int
    """This manager's Raft ID."""
    term: int
    """The leadership term, which increases with every new leader."""
    leader_id: int | None
    members: Mapping[int, LogMember]
    """All managers, by Raft ID."""
    active: frozenset[int]
    """Raft IDs of the reachable managers. On a follower, the set may be incomplete."""
    outage: str
    """The error message that users get while there is no leader."""

    @property
    def is_sole_writer(self) -> bool:
        """Whether every acknowledged write has been applied here, and no other manager can lead."""
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedState:
    """A snapshot of an existing cluster, used as the initial state of a new replicated log."""

    cluster_id: str
    index: int
    snapshot: bytes = field(repr=False)
    node_id: str = ""
    """The node ID that the manager keeps, or empty to generate a new one."""


class ReplicatedLog(Protocol):
    """The log operations that the store needs for writes and linearizable reads."""

    async def propose(self, data: bytes) -> Any:
        """Replicate a command, and return the result of applying it on this manager.

        Raises:
            NotLeaderError: another manager leads. The command has no effect.
            DroppedError: the command has no effect.
            QuorumLostError: the command may or may not take effect.
            SwarmError: whatever the state machine raised.
        """

    async def read_barrier(self) -> int:
        """Wait until this manager has applied everything that was committed before the call.

        Returns the index up to which commands are applied; a read after that is linearizable.

        Raises:
            QuorumLostError: no majority confirmed the read in time.
            DroppedError: too many reads are pending.
        """

    async def settled(self) -> None:
        """If this manager leads, wait until it has applied all commands from earlier terms.

        If there is nothing to wait for, this returns without running other tasks. A proposal made
        right afterwards therefore follows everything that the state machine shows.
        """


class Log(ReplicatedLog, Protocol):
    """The full interface of a replicated log, including its lifecycle and membership.

    The other methods work only while :meth:`run` is running.
    """

    async def run(self) -> None:
        """Replicate the log until cancelled.

        Raises:
            RemovedError: this manager was removed.
            SwarmError: the log cannot be used any more.
        """

    async def ready(self) -> None:
        """Wait until all previously committed entries are applied.

        If this is the only manager, also wait until it has become the leader.
        """

    async def stop_gracefully(self) -> None:
        """Transfer leadership if this manager has it. After that, ``run`` may be cancelled."""

    @property
    def status(self) -> LogStatus:
        """This manager's current view of the leader and the members."""

    @property
    def write_seconds(self) -> float:
        """How long the current write to this manager's own disk has taken so far, or 0."""

    def on_status(self, callback: Callable[[LogStatus], None]) -> Callable[[], None]:
        """Register a callback for changes of the leader, the term or the members.

        Return a function that unregisters it.
        """

    async def add_member(self, *, raft_id: int, node_id: str, addr: str) -> None:
        """Add a manager to the group. Only the leader can change the membership."""

    async def update_member(self, *, raft_id: int, addr: str) -> None:
        """Change a manager's address."""

    async def remove(self, raft_id: int) -> None:
        """Remove a manager. Its Raft ID can never be used again."""

    async def transfer_leadership(self) -> int:
        """Transfer leadership, and return the Raft ID of the new leader."""

    def quorum(self, managers: int) -> int:
        """Return how many managers must be reachable for writes in a group of the given size."""

    @property
    def access(self) -> bytes:
        """The encoded settings that another manager needs to connect to this log.

        They are empty for Raft, which needs nothing but the managers.
        """

    async def lock(self, old: bytes | None, new: bytes | None) -> None:
        """Encrypt the log's local keys with the unlock key ``new``, or decrypt them if it is None.

        ``old`` is the previous unlock key. Files that are already in the requested state are left
        alone.
        """


NewHistory: TypeAlias = Callable[[int, bytes], tuple[int, bytes]]
"""Maps the index and snapshot that survive a loss of entries to those with which the log continues.

The new index is higher than those of the lost entries.
"""


class StateMachine(Protocol):
    """The deterministic state machine to which a replicated log applies its commands."""

    def apply(self, index: int, data: bytes) -> Any:
        """Apply a committed command. The proposer gets the result, or the SwarmError raised."""

    def capture(self) -> Callable[[], bytes]:
        """Capture the current state and return a function that encodes it as a snapshot.

        Encoding is slow with thousands of nodes, so it runs in a thread while later commands are
        applied.
        """

    def restore(self, index: int, data: bytes) -> None:
        """Replace the complete state with a snapshot taken at ``index``."""


class RemovedError(PreconditionError):
    """This manager was removed from the group, so its copy of the log is obsolete."""


class NotLeaderError(StaleError):
    """The call had no effect, because only the leader can handle it.

    Attributes:
        leader_id: Raft ID of the leader, or None if it is not known.
        leader_addr: the leader's host:port, or None if it is not known.
    """

    def __init__(self, leader_id: int | None = None, leader_addr: str | None = None) -> None:
        where = f"the leader is at {leader_addr}" if leader_addr else "no leader is known now"
        super().__init__(f"This manager is not the leader; {where}.")
        self.leader_id = leader_id
        self.leader_addr = leader_addr


class QuorumLostError(UnavailableError):
    """No majority of managers confirmed the call. A proposal may still take effect."""


class DroppedError(UnavailableError):
    """A call had no effect, because of overload or because another log entry replaced it."""


def first_exception(error: BaseException) -> BaseException:
    """Return the exception that stopped a log's tasks, from any depth of exception groups."""
    return first_exception(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
