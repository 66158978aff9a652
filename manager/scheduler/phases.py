"""Derives how far a slot has come in an update, and states what follows from that.

:func:`phase_of` derives the phase from the stored state, and :data:`EFFECTS` is the table that the
other modules decide by. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, Flag, auto
from typing import Final

from manager.cluster.tasks import is_current, is_live
from manager.scheduler.slots import Slot
from swarm.model import Service, Task, TaskState
from swarm.util.durations import SECOND

MIN_RUN: Final = SECOND
"""Run time in nanoseconds below which an exit is early, however short the monitoring period is."""


class UpdatePhase(Enum):
    """A slot's progress towards the service's spec."""

    UNCHANGED = auto()
    """It has had the current spec from the start."""
    OUTDATED = auto()
    """It waits for its turn."""
    INTERRUPTED = auto()
    """It waits for its turn, and an earlier update has not finished with it."""
    STARTING = auto()
    """Its new task is pending, being prepared, or not yet healthy."""
    HEALTHY = auto()
    """Its new task is healthy, which Docker calls running. Its node waits for it to listen."""
    UPDATED = auto()
    """Its new task has been running, or it gets no task."""
    FINISHED = auto()
    """Its program has exited with status 0 after the monitoring period, without listening."""
    EXITED = auto()
    """Its new task has exited with status 0 too early."""
    FAILED = auto()
    """Its new task was rejected, or has failed too early."""
    RETRYING = auto()
    """It has failed, and its old task is stopping for another attempt."""


class Effect(Flag):
    """A consequence of a slot's phase."""

    NONE = 0
    HOLDS_TURN = auto()
    """It counts against the parallelism. Otherwise, it does so until its update delay is over."""
    UNDER_WAY = auto()
    """It keeps its turn from slots that are serving, and the update from being complete."""
    FAILURE = auto()
    """It counts towards the failure ratio."""
    MAY_BE_DOWN = auto()
    """Other replicas are stopped although it is not serving."""


EFFECTS: Final[Mapping[UpdatePhase, Effect]] = {
    UpdatePhase.UNCHANGED: Effect.NONE,
    UpdatePhase.OUTDATED: Effect.NONE,
    UpdatePhase.INTERRUPTED: Effect.UNDER_WAY,
    UpdatePhase.STARTING: Effect.UNDER_WAY | Effect.HOLDS_TURN,
    UpdatePhase.HEALTHY: Effect.UNDER_WAY,
    UpdatePhase.UPDATED: Effect.NONE,
    UpdatePhase.FINISHED: Effect.MAY_BE_DOWN,
    UpdatePhase.EXITED: Effect.FAILURE | Effect.MAY_BE_DOWN,
    UpdatePhase.FAILED: Effect.FAILURE | Effect.MAY_BE_DOWN,
    UpdatePhase.RETRYING: Effect.FAILURE | Effect.UNDER_WAY | Effect.HOLDS_TURN,
}


def phase_of(service: Service, slot: Slot, monitor: int) -> UpdatePhase:
    """Return a slot's phase, with its planned changes. ``monitor`` is the monitoring period."""
    state = slot.state
    is_unsettled = state.update is not None and state.settled_at is None
    if slot.is_outdated:
        return UpdatePhase.INTERRUPTED if is_unsettled else UpdatePhase.OUTDATED
    if is_unsettled:
        if state.failed_task:
            return UpdatePhase.RETRYING
        return UpdatePhase.HEALTHY if _is_healthy(slot) else UpdatePhase.STARTING
    if state.failed_task:
        # A task leaves the history only after the failure action has been decided for it.
        ends = {task.status.state for task in slot.tasks if task.id == state.failed_task}
        return UpdatePhase.EXITED if ends <= {TaskState.COMPLETE} else UpdatePhase.FAILED
    for task in slot.tasks:
        if has_succeeded(task, monitor) and is_current(service, task):
            return UpdatePhase.FINISHED
    return UpdatePhase.UNCHANGED if state.update is None else UpdatePhase.UPDATED


def has_succeeded(task: Task, monitor: int) -> bool:
    """Return whether a program has exited with 0 after the monitoring period, without listening.

    Nodes report the run time only of such a program, and only if it publishes no port.
    """
    run_time = task.status.run_time or 0
    return task.status.state is TaskState.COMPLETE and run_time > max(monitor, MIN_RUN)


def _is_healthy(slot: Slot) -> bool:
    head = slot.head
    if head is None or slot.new is not None:
        return False
    return is_live(head) and head.status.healthy_at is not None
