"""The scheduler's report on how far a service is from its spec. This module does no I/O.

``proto/overswarm/v1/rollouts.proto`` describes the fields and values. Times are in nanoseconds
since the epoch. Texts are for people: a decision reads only the other fields.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from swarm.model import TaskStatus


class RolloutKind(IntEnum):
    """What the latest change of a service has started."""

    NONE = 0
    UPDATE = 1
    ROLLBACK = 2
    REBALANCE = 3
    RUN = 4
    SCHEDULE = 5
    RESTART = 6


class RolloutPhase(IntEnum):
    """The progress of a whole service."""

    CONVERGING = 0
    UPDATING = 1
    SETTLING = 2
    COMPLETE = 3
    PAUSED = 4
    FAILED = 5
    STOPPING = 6
    STOPPED = 7


class SlotPhase(IntEnum):
    """The progress of one replica."""

    BLOCKED = 0
    RETRYING = 1
    STARTING = 2
    RUNNING = 3
    OUTDATED = 4
    COMPLETED = 5
    GIVEN_UP = 6
    STOPPED = 7


class WaitCause(IntEnum):
    """What a service or slot waits for. Apart from the first, the most important come first."""

    SCHEDULER = 0
    NODE = 1
    HOME = 2
    VOLUME = 3
    PLACEMENT = 4
    REPLICA = 5
    RESTART_DELAY = 6
    IMAGE = 7
    HEALTH = 8
    STOP = 9
    UPDATE_DELAY = 10
    MONITOR = 11
    TURN = 12
    EXTERNAL_SCHEDULER = 13
    SCHEDULE = 14


OBSTACLES: Final = frozenset(
    {WaitCause.NODE, WaitCause.HOME, WaitCause.VOLUME, WaitCause.PLACEMENT, WaitCause.REPLICA}
)
"""The causes that may last until a person acts."""


@dataclass(frozen=True, slots=True)
class RolloutWait:
    """What a service or slot waits for, and until when."""

    cause: WaitCause = WaitCause.SCHEDULER
    text: str = ""
    until: int | None = None
    node_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskReport:
    """A task, as far as it explains the phase of its slot."""

    id: str
    node_id: str = ""
    status: TaskStatus
    is_current: bool = False

    @property
    def time(self) -> int:
        """When its status last changed."""
        return self.status.applied_at or self.status.timestamp or 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotReport:
    """The state of one replica."""

    number: int = 0
    node_id: str = ""
    phase: SlotPhase = SlotPhase.BLOCKED
    wait: RolloutWait | None = None
    task: TaskReport | None = None
    failure: TaskReport | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class OldVersion:
    """The tasks of an earlier spec that keep serving while the update makes no progress."""

    tasks: int = 0
    text: str = ""
    is_stuck: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RolloutReport:
    """The state of a service or job, and of its slots."""

    service_id: str
    name: str
    time: int
    kind: RolloutKind = RolloutKind.NONE
    phase: RolloutPhase = RolloutPhase.CONVERGING
    wanted: int = 0
    ready: int = 0
    wait: RolloutWait | None = None
    slots: tuple[SlotReport, ...] = ()
    message: str = ""
    warnings: tuple[str, ...] = ()
    old_version: OldVersion | None = None

    @property
    def is_job(self) -> bool:
        return self.kind in {RolloutKind.RUN, RolloutKind.SCHEDULE}

    @property
    def is_stopped(self) -> bool:
        """Whether a user has stopped the service. Its last tasks may still be ending."""
        return self.phase in {RolloutPhase.STOPPING, RolloutPhase.STOPPED}

    @property
    def has_given_up(self) -> bool:
        """Whether the restart policy has ended a slot for good."""
        return any(slot.phase is SlotPhase.GIVEN_UP for slot in self.slots)

    @property
    def finished(self) -> int:
        """The number of slots in which a one-off service has succeeded. It is 0 for a job."""
        return 0 if self.is_job else sum(slot.phase is SlotPhase.COMPLETED for slot in self.slots)

    @property
    def last_failure(self) -> TaskReport | None:
        """The latest failure of the current spec in a slot that has not recovered from it."""
        recovered = {SlotPhase.RUNNING, SlotPhase.COMPLETED}
        failures = [slot.failure for slot in self.slots if slot.phase not in recovered]
        return latest(task for task in failures if task is not None and task.is_current)


def latest(tasks: Iterable[TaskReport]) -> TaskReport | None:
    """Return the task whose status changed last."""
    return max(tasks, key=lambda task: task.time, default=None)


def most_important(waits: Iterable[RolloutWait | None]) -> RolloutWait | None:
    """Return the wait that best explains a delay. Of two with one cause, the earlier end wins."""

    def rank(wait: RolloutWait) -> tuple[bool, int, int]:
        return wait.cause is WaitCause.SCHEDULER, wait.cause, wait.until or 0

    return min(filter(None, waits), key=rank, default=None)


def monitoring(slots: Iterable[SlotReport], monitor: int, now: int) -> RolloutWait | None:
    """Return the wait for the running tasks to outlast the monitoring period, if one has not."""
    starts = [slot.task.time for slot in slots if slot.task is not None]
    recent = [start for start in starts if abs(now - start) < monitor]  # clocks can be set back
    return monitor_wait(max(recent) + monitor) if recent else None


def monitor_wait(until: int) -> RolloutWait:
    return RolloutWait(WaitCause.MONITOR, "monitoring the new tasks", until)
