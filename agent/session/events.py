"""Inputs and outputs of the session core."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeAlias

from swarm.model import EncryptionKey, Node, NodeRole, Peer, Task, TaskStatus, WeightedPeer


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionConfig:
    """Timing of a session, in seconds."""

    register_timeout: float = 5.0
    """Longest time to the first message of a session, as in Docker engines."""
    backoff_base: float = 0.1
    """After each failure the backoff becomes ``base + factor * backoff``; the pause is random below it."""
    backoff_factor: float = 2.0
    backoff_max: float = 8.0
    urgent_backoff: float = 0.5
    """Longest pause while a user waits for the session."""
    retry_after_max: float = 60.0
    """Longest pause that a busy manager may ask for."""
    min_heartbeat: float = 0.1
    """Bounds of the heartbeat period that a manager may ask for."""
    max_heartbeat: float = 3600.0
    status_batch: int = 64
    """Most task statuses in one call."""


class SessionPhase(StrEnum):
    IDLE = "idle"
    WAITING = "waiting"
    """Pausing before the next attempt."""
    REGISTERING = "registering"
    ACTIVE = "active"
    """A manager has accepted the session."""
    CLOSED = "closed"


# -- inputs: parsed messages of a manager --------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionUpdate:
    """A message of the Session stream; what is missing has not changed."""

    session_id: str
    node: Node | None = None
    managers: tuple[WeightedPeer, ...] = ()
    keys: tuple[EncryptionKey, ...] = ()
    root_ca: bytes = b""
    removed_addresses: tuple[str, ...] = ()


FileKey: TypeAlias = tuple[str, str]
"""``secret`` or ``config``, and its id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskChange:
    task_id: str
    task: Task | None = None
    """None removes the task."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignmentsUpdate:
    """A message of the Assignments stream: the complete list of tasks, or changes to it."""

    complete: bool
    applies_to: str
    results_in: str
    changes: tuple[TaskChange, ...] = ()
    files: Mapping[FileKey, bytes | None] = field(default_factory=dict)
    """Secrets and configs that tasks need; None removes one."""
    templated: frozenset[FileKey] = frozenset()
    """Those of ``files`` that have a template driver."""


# -- outputs: calls to make ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Connect:
    """Connect to ``peer`` and open the Session stream; ``epoch`` numbers the connections."""

    epoch: int
    peer: Peer


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Cancel every call of the connection and close it."""


@dataclass(frozen=True, slots=True)
class OpenAssignments:
    """Open the Assignments stream."""


@dataclass(frozen=True, slots=True)
class SendHeartbeat:
    pass


@dataclass(frozen=True, slots=True, kw_only=True)
class SendStatuses:
    """Send task statuses; the core expects ``on_reported`` afterwards."""

    statuses: tuple[tuple[str, TaskStatus], ...]


# -- outputs: events for the rest of the node ----------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOpened:
    """A manager accepted the session."""

    peer: Peer
    session_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionLost:
    """The session ended; the next attempt starts within ``retry_within`` seconds."""

    peer: Peer | None
    reason: str
    retry_within: float


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeChanged:
    """The node object changed in more than its status."""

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
    """Other nodes were recently removed from the cluster; they had these addresses."""

    addresses: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class RootOffered:
    """The manager sent new trusted roots, which are not verified yet."""

    root_pem: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class RenewalDemanded:
    """The manager demands a new certificate, for ``role``."""

    role: NodeRole


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskAssigned:
    """A task is new, or changed in more than its status."""

    task: Task


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskRemoved:
    task_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AssignmentsComplete:
    """A complete list of tasks was applied: the manager has no other tasks for this node."""


class SessionRejectReason(StrEnum):
    STALE_EPOCH = "stale_epoch"
    NO_MANAGERS = "no_managers"
    STATE_GOES_DOWN = "state_goes_down"
    BAD_KEYS = "bad_keys"
    OTHER_NODE = "other_node"


@dataclass(frozen=True, slots=True, kw_only=True)
class InputRejected:
    """A message, or a part of one, was ignored."""

    reason: SessionRejectReason
    detail: str = ""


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
SessionOutput = Connect | Disconnect | OpenAssignments | SendHeartbeat | SendStatuses | SessionEvent
