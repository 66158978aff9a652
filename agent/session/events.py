"""Inputs and outputs of the session's state machine."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, TypeAlias

from swarm.model import Driver, EncryptionKey, Node, NodeRole, Peer, Task, TaskStatus, WeightedPeer
from swarm.presence import LiveTasks


class SessionPhase(StrEnum):
    IDLE = "idle"
    WAITING = "waiting"
    """The node is pausing before its next attempt to connect."""
    REGISTERING = "registering"
    ACTIVE = "active"
    """A manager has accepted the session."""
    CLOSED = "closed"


# -- inputs: parsed messages of a manager --------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionUpdate:
    """A message of the Session stream. Omitted fields are unchanged."""

    session_id: str
    node: Node | None = None
    managers: tuple[WeightedPeer, ...] = ()
    keys: tuple[EncryptionKey, ...] = ()
    root_ca: bytes = b""
    removed_addresses: tuple[str, ...] = ()
    unconfirmed_services: frozenset[str] = frozenset()
    live_tasks: LiveTasks = field(default_factory=LiveTasks)


FileKey: TypeAlias = tuple[str, str]
"""Identifies a secret or config by its kind (``secret`` or ``config``) and its ID."""


class File(NamedTuple):
    """The content of a secret or config, and its template driver if it has one."""

    data: bytes
    templating: Driver | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignmentsUpdate:
    """A message of the Assignments stream: the complete list of tasks, or changes to it."""

    complete: bool
    applies_to: str
    results_in: str
    tasks: Mapping[str, Task | None] = field(default_factory=dict)
    files: Mapping[FileKey, File | None] = field(default_factory=dict)
    """Secrets and configs that tasks need. As in ``tasks``, a value of None is a removal."""


# -- outputs: calls to make ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """Open the Session stream at ``peer``; ``epoch`` numbers the attempts.

    The last connection is closed and a new one is made, unless ``reuses_connection``.
    """

    epoch: int
    peer: Peer
    reuses_connection: bool = False


@dataclass(frozen=True, slots=True)
class SendHeartbeat:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class SendStatuses:
    """A request to send task statuses. The caller must then call ``on_reported``."""

    statuses: tuple[tuple[str, TaskStatus], ...]


# -- outputs: events for the rest of the node ----------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOpened:
    """A manager accepted the session, so the Assignments stream is to be opened."""

    peer: Peer
    session_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionLost:
    """The session ended; the next attempt starts within ``retry_within`` seconds."""

    peer: Peer | None
    reason: str
    retry_within: float
    keeps_connection: bool = False
    """Whether the next attempt reuses the connection, because the manager was only busy."""
    was_accepted: bool = False
    """Whether the peer accepted the TCP connection."""
    is_removed: bool = False
    """Whether a manager has said since the last session that this node was removed."""
    is_unknown: bool = False
    """Whether the peer has refused the session because it does not know this node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeChanged:
    """A field of the node object other than its status has changed."""

    node: Node


@dataclass(frozen=True, slots=True, kw_only=True)
class ManagersChanged:
    peers: tuple[Peer, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class KeysChanged:
    """New network encryption keys, for all subsystems."""

    keys: tuple[EncryptionKey, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodesRemoved:
    """Reports the addresses of nodes that were recently removed from the cluster."""

    addresses: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class RootOffered:
    """The manager sent new trusted roots, which are not verified yet."""

    root_pem: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class RenewalDemanded:
    """The manager requires this node to renew its certificate, with the given role."""

    role: NodeRole


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskAssigned:
    """A task is new, or a field other than its status has changed."""

    task: Task


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskRemoved:
    task_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignmentsComplete:
    """A complete list of tasks was applied: the manager has no other tasks for this node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class InputRejected:
    """A message, or a part of one, was ignored."""

    reason: str


SessionEvent = (
    SessionOpened
    | SessionLost
    | NodeChanged
    | ManagersChanged
    | KeysChanged
    | NodesRemoved
    | RootOffered
    | RenewalDemanded
    | TaskAssigned
    | TaskRemoved
    | AssignmentsComplete
    | InputRejected
)
SessionOutput = Connect | SendHeartbeat | SendStatuses | SessionEvent
