"""Frozen dataclasses for the messages of ``overswarm.v1.Scheduler``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TypeAlias

from swarm.errors import PreconditionError
from swarm.model import (
    Annotations,
    Network,
    NetworkAttachmentConfig,
    Node,
    PortProtocol,
    Service,
    Task,
    TaskState,
)

WatchedObject: TypeAlias = Node | Service | Task | Network


class RefusalReason(IntEnum):
    UNKNOWN = 0
    INVALID = 1
    NODE_NOT_FOUND = 2
    NODE_NOT_READY = 3
    NODE_NOT_ACTIVE = 4
    NODE_LACKS_DRIVER = 5
    SERVICE_NOT_FOUND = 6
    NETWORK_NOT_FOUND = 7
    NO_INGRESS = 8
    ADDRESS_TAKEN = 9
    ADDRESS_INVALID = 10
    POOL_EXHAUSTED = 11
    PORT_TAKEN = 12
    TASK_NOT_FOUND = 13
    STATE_BACKWARDS = 14
    REPEATED = 15
    SLOT_TAKEN = 16
    CONSTRAINT = 17
    RESOURCES = 18
    MAX_REPLICAS = 19
    NODE_UNSUITABLE = 20
    NO_EFFECT = 21

    @classmethod
    def _missing_(cls, _: object) -> RefusalReason:
        return cls.UNKNOWN  # A newer manager may send other values.


class WatchKind(IntEnum):
    NODES = 1
    SERVICES = 2
    TASKS = 3
    NETWORKS = 4
    ALLOCATIONS = 5
    EVENTS = 6


class EventKind(IntEnum):
    UNKNOWN = 0
    NODE_STATE = 1
    NODE_AVAILABILITY = 2
    TASK_STATE = 3
    TASK_DESIRED_STATE = 4
    PLACEMENT_REFUSED = 5

    @classmethod
    def _missing_(cls, _: object) -> EventKind:
        return cls.UNKNOWN  # A newer manager may send other values.


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """A scheduler lease: the right of one copy of a scheduler to write under its name."""

    name: str
    token: str = field(repr=False)
    version: int = 0
    """The first store version at which a watch includes all changes of earlier holders."""


class LeaseLostError(PreconditionError):
    """A call was refused because its lease has expired or was released."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Conditions:
    """What must be true for a scheduler's call to take effect.

    Attributes:
        lease: the call fails with :class:`LeaseLostError` if this lease has ended.
        require_empty_slots: refuse each placement whose slot has a live task.
        strict: refuse each placement that has a violation, such as an unsatisfied constraint.
    """

    lease: Lease | None = None
    require_empty_slots: bool = False
    strict: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskPlacement:
    """A scheduler's request to create a task on a particular node.

    Attributes:
        node_id: the ID of the node on which to run the task.
        service_id: the service that defines what the task runs.
        slot: number of the replica, from 1; 0 for tasks of global services.
        networks: specific addresses to request on the service's networks.
        annotations: the task's name and labels. The name must begin with the service's name and a
            dot, and defaults to ``service.slot.id``.
        desired_state: RUNNING, or READY to only prepare the task.
    """

    node_id: str
    service_id: str
    slot: int = 0
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    annotations: Annotations | None = None
    desired_state: TaskState = TaskState.RUNNING


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacedTask:
    """A task that was created; ``networks`` maps network ids to the task's addresses (CIDR)."""

    task_id: str
    node_id: str
    networks: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    violations: tuple[Refusal, ...] = ()
    """The reasons why a strict call would refuse the placement. Only a dry run reports them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Refusal:
    """A manager's explanation of why it refused a scheduler's request.

    Attributes:
        reason: machine-readable reason.
        message: one sentence for users.
        help: what would make the request succeed, one sentence.
        node_id, service_id, network_id, task_id: the object that is the cause, if any.
        pool: a subnet (CIDR) or an address.
        port, protocol: a published port.
        holder: the current owner of the address or port, such as ``task abc``.
    """

    reason: RefusalReason
    message: str
    help: str = ""
    node_id: str = ""
    service_id: str = ""
    network_id: str = ""
    task_id: str = ""
    pool: str = ""
    port: int = 0
    protocol: PortProtocol = PortProtocol.TCP
    holder: str = ""


PlacementResult: TypeAlias = PlacedTask | Refusal | None
"""The outcome of one task placement.

None means that the placement was valid, but another one caused the atomic request to be refused.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateTasksResult:
    results: tuple[PlacementResult, ...]
    """The result of each placement, in request order."""
    committed: bool
    """Whether tasks were created, by this call or an earlier one with the same request ID."""
    repeated: bool = False
    """Whether the tasks were created by an earlier call with the same request ID."""
    version: int = 0
    """The first store version at which a watch includes the new tasks."""
    first_results: tuple[PlacementResult, ...] = ()
    """For a repeated request, the results exactly as the earlier call returned them."""

    @property
    def placed(self) -> tuple[PlacedTask, ...]:
        return tuple(result for result in self.results if isinstance(result, PlacedTask))

    @property
    def refused(self) -> tuple[Refusal, ...]:
        return tuple(result for result in self.results if isinstance(result, Refusal))


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchChange:
    """A new or changed object, or the last state of a removed one."""

    item: WatchedObject
    removed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Allocation:
    """The address usage of a subnet. ``removed`` is true if its network has been removed."""

    network_id: str
    subnet: str
    size: int = 0
    used: int = 0
    removed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """A node or task state change, or a refused placement. ``time`` is in Unix nanoseconds."""

    kind: EventKind
    time: int
    node_id: str = ""
    service_id: str = ""
    task_id: str = ""
    state: str = ""
    reason: str = ""
    refusal: Refusal | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchUpdate:
    """A batch of cluster changes, delivered by a watch stream.

    Attributes:
        version: the version from which a watch can resume, or 0 if more changes of the same version
            follow.
        reset: whether the client must discard all objects. This update and the following ones, up
            to the first with a version, then contain the complete state.
    """

    version: int = 0
    reset: bool = False
    changes: tuple[WatchChange, ...] = ()
    allocations: tuple[Allocation, ...] = ()
    events: tuple[Event, ...] = ()


class Refusals(tuple[Refusal, ...]):  # noqa: SLOT001  # A tuple's subclass cannot have slots.
    """The refused parts of a change. It is empty if the whole change was made."""

    version: int = 0
    """The store version that includes the change."""
