"""The log that replicates the store to all managers, as seen by the rest of the manager.

A log delivers the same commands in the same order to the state machine of every manager, and reports the
members and the leader. ``manager.raft`` implements it with the managers' own disks,
``manager.etcd`` with an etcd cluster; ``manager.store`` is the state machine. They meet only here.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Protocol

from swarm.errors import PreconditionError, StaleError, UnavailableError


@dataclass(frozen=True, slots=True, kw_only=True)
class LogIdentity:
    """This manager. A raft id is random, and never used again after a removal."""

    cluster_id: str
    raft_id: int
    node_id: str

    def encode(self) -> bytes:
        """Return the identity as JSON; it is part of every seal of the Raft state."""
        return json.dumps(asdict(self), sort_keys=True).encode()


@dataclass(frozen=True, slots=True, kw_only=True)
class LogMember:
    """One manager."""

    raft_id: int
    node_id: str
    addr: str
    learner: bool = False
    """A learner receives the log but has no vote. Only Raft has them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LogStatus:
    """What a manager knows about itself and the others."""

    id: int
    """Its own raft id."""
    term: int
    """Higher for every new leader."""
    leader_id: int | None
    members: Mapping[int, LogMember]
    """All managers, by raft id."""
    active: frozenset[int]
    """The managers that are reachable, as far as this one knows; the leader always does."""
    outage: str
    """What users are told while there is no leader."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SavedState:
    """The state of an existing cluster, with which a new log begins."""

    cluster_id: str
    index: int
    snapshot: bytes = field(repr=False)
    node_id: str = ""
    """The node that continues as the manager; empty for a new one."""


class ReplicatedLog(Protocol):
    """What the store needs to write and to read the latest state."""

    async def propose(self, data: bytes) -> Any:
        """Replicate a command, and return what :meth:`StateMachine.apply` returned for it here.

        Raises:
            NotLeaderError: another manager leads. The command has no effect.
            DroppedError: the command has no effect.
            QuorumLostError: the command may or may not take effect.
            SwarmError: whatever the state machine raised.
        """

    async def read_barrier(self) -> int:
        """Wait until this manager has applied everything that was committed before the call.

        Returns the index up to which commands are applied; a read after that is linearisable.

        Raises:
            QuorumLostError: no majority confirmed the read in time.
            DroppedError: too many reads are pending.
        """

    async def settled(self) -> None:
        """Wait while this manager leads but has not applied all commands of earlier leaders.

        If there is nothing to wait for, this returns without running other tasks. A proposal made
        right afterwards therefore follows everything that the state machine shows.
        """


class Log(ReplicatedLog, Protocol):
    """A log in a manager process. All other calls need ``run`` to be running."""

    async def run(self) -> None:
        """Run until cancelled.

        Raises:
            RemovedError: this manager was removed.
            SwarmError: the log cannot be used any more.
        """

    async def ready(self) -> None:
        """Wait until everything is applied that was committed before; an only manager then leads."""

    async def stop_gracefully(self) -> None:
        """Transfer leadership if this manager has it; afterwards ``run`` may be cancelled."""

    @property
    def status(self) -> LogStatus:
        """The current status."""

    def on_status(self, callback: Callable[[LogStatus], None]) -> Callable[[], None]:
        """Call back when the leader, the term or the members change. Returns how to unsubscribe."""

    async def add_member(self, *, raft_id: int, node_id: str, addr: str) -> None:
        """Add a manager. As all changes of the members, this is for the leader."""

    async def update_member(self, *, raft_id: int, addr: str) -> None:
        """Change a manager's address."""

    async def remove(self, raft_id: int) -> None:
        """Remove a manager. Its raft id can never be used again."""

    async def transfer_leadership(self) -> int:
        """Transfer leadership, and return the raft id of the new leader."""

    def quorum(self, managers: int) -> int:
        """Return how many of so many managers must be reachable to make changes."""

    @property
    def access(self) -> bytes:
        """What another manager needs to use the same log; empty if it only needs the managers."""

    async def lock(self, old: bytes | None, new: bytes | None) -> None:
        """Encrypt what this manager has on disk with the unlock key ``new``, or with None not at all.

        ``old`` is the key before. Nothing happens if the files are as they should be.
        """


class StateMachine(Protocol):
    """What a log drives. It must do the same on every manager."""

    def apply(self, index: int, data: bytes) -> Any:
        """Apply a committed command. The proposer gets the result, or the SwarmError raised."""

    def capture(self) -> Callable[[], bytes]:
        """Return a function that encodes the complete present state.

        It takes long with thousands of nodes, so a thread calls it while later commands are applied.
        """

    def restore(self, index: int, data: bytes) -> None:
        """Replace the complete state by a snapshot taken at ``index``."""


class RemovedError(PreconditionError):
    """This manager was removed from the group. What it knows about the log is no longer of use."""


class NotLeaderError(StaleError):
    """The call had no effect, because only the leader can handle it.

    Attributes:
        leader_id: raft id of the leader, or None if it is not known.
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
    """The call had no effect: there was too much load, or another entry took the proposal's place."""
