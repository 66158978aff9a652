"""The update rules for programs that finish without listening.

Docker counts such a task as running at once, whereas our nodes first wait for it to listen. These
rules keep that wait from changing the outcome for tools that start jobs with a forced update.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manager.cluster.tasks import has_run, is_assigned
from manager.scheduler.slots import Slot
from swarm.compat_messages import reason_of
from swarm.model import Task, TaskReason, TaskState
from swarm.specs import UpdateConfig
from swarm.util.durations import SECOND

MIN_RUN: Final = SECOND
"""Run time in nanoseconds below which an exit is early, however short the monitoring period is."""


def has_outlasted(task: Task, monitor: int) -> bool:
    """Return whether a task has succeeded after the monitoring period, as its node measured it."""
    run_time = task.status.run_time or 0
    return task.status.state is TaskState.COMPLETE and run_time > max(monitor, MIN_RUN)


def postpones_failure(slots: Sequence[Slot], config: UpdateConfig) -> bool:
    """Return whether an update's failure action must wait until the remaining slots have begun.

    It does if the program has run and exited, and those slots are between two runs. Docker would
    have begun them before the exit, and they have no serving task to lose.
    """
    if config.delay >= max(config.monitor, MIN_RUN):
        return False  # Docker, too, sees the exit before it begins the next slot.
    remaining = [slot for slot in slots if slot.is_outdated]
    if not remaining or not all(map(_is_between_runs, remaining)):
        return False
    return all(_gets_to_run(slot) for slot in slots if not slot.is_outdated)


def _is_between_runs(slot: Slot) -> bool:
    if slot.head is None or slot.is_running:
        return False
    has_ended = slot.head.status.state > TaskState.RUNNING
    return has_ended or any(task.status.state is TaskState.COMPLETE for task in slot.tasks)


def _gets_to_run(slot: Slot) -> bool:
    """Return whether an updated slot has a node, and has failed only by an exit, if at all."""
    if slot.head is not None and not is_assigned(slot.head):
        return False
    failed = [task for task in slot.tasks if task.id == slot.state.failed_task]
    return all(map(_has_exited, failed))


def _has_exited(task: Task) -> bool:
    is_rejected = task.status.state is TaskState.REJECTED
    return has_run(task) and not (is_rejected or reason_of(task.status) is TaskReason.UNHEALTHY)
