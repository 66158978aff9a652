"""Detects that an earlier version keeps serving, and finds the cause.

The update's message and the rollout report both come from here, and clients only show them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from manager.cluster.tasks import (
    ended_by_itself,
    is_active,
    is_current,
    is_live,
    may_be_running,
    status_time,
)
from manager.scheduler.phases import Effect
from manager.scheduler.plan import Survey
from manager.scheduler.slots import Slot
from manager.scheduler.updates import Update
from manager.store import View, name_of
from swarm.model import NodeAvailability, Service, Task, TaskState
from swarm.reports.rollout import OldVersion
from swarm.status_messages import describe_old_version
from swarm.util.durations import SECOND

PROGRESS_TIMEOUT: Final = 45 * SECOND
"""How long new tasks may keep failing before their update counts as stuck, in nanoseconds."""

AWAITED_ATTEMPTS: Final = 4
"""Number of a slot's attempts that are awaited, however long their delays and starts take."""

MAX_ERROR_LENGTH: Final = 300
"""Characters of a task's error that the cause quotes."""


def find_old_version(view: View, service: Service, survey: Survey, now: int) -> OldVersion | None:
    """Describe the serving tasks of an earlier spec, unless the update is replacing them."""
    update = Update(service, now)
    if update.is_active and survey.obstacle is None:
        return None
    slots = [slot for slot in (*survey.wanted, *survey.frozen) if _serves_old(view, service, slot)]
    if not slots:
        return None
    failure = "" if update.is_active else _failure(service, survey.wanted, update)
    obstacle = survey.obstacle.text if survey.obstacle else ""
    cause = failure or obstacle or _skipped_node(view, service, survey.frozen)
    if not cause:
        return None
    deadline = _last_progress(service, survey.wanted) + update.config.delay + PROGRESS_TIMEOUT
    is_trying = any(_is_trying(slot, now) for slot in survey.wanted)
    return OldVersion(
        tasks=len(slots),
        text=f"{describe_old_version(len(slots))}: {cause}",
        # Scripts rely on a command that outlasts any wait for a node or for another replica.
        is_stuck=bool(failure) and now > deadline and not is_trying,
    )


def _serves_old(view: View, service: Service, slot: Slot) -> bool:
    if slot.kept is None and not slot.is_outdated:
        return False
    return any(
        task.status.state is TaskState.RUNNING
        and is_active(slot.planned(task))
        and may_be_running(view, task)
        and not is_current(service, task, view.nodes.get(task.node_id))
        for task in slot.tasks
    )


def _failure(service: Service, slots: Sequence[Slot], update: Update) -> str:
    """Describe the latest failure that keeps an old task serving; empty if there is none."""
    failed = [
        slot
        for slot in slots
        if (slot.kept is not None and update.has_had_turn(slot))
        or (update.is_paused and not slot.is_outdated)
    ]
    ended: list[Task] = []
    for slot in failed:
        ended += (
            task for task in slot.tasks if ended_by_itself(task) and is_current(service, task)
        )
    if ended:
        return _describe_end(max(ended, key=status_time))
    has_failed = update.is_paused or any(Effect.FAILURE in update.effects(slot) for slot in failed)
    return "a new task has failed" if has_failed else ""  # It has left the task history.


def _describe_end(task: Task) -> str:
    if task.status.state is TaskState.COMPLETE:
        return "a new task has exited with status 0"
    verb = "was rejected" if task.status.state is TaskState.REJECTED else "has failed"
    error = " ".join(task.status.err.splitlines())[:MAX_ERROR_LENGTH]
    return f"a new task {verb} ({error})" if error else f"a new task {verb}"


def _skipped_node(view: View, service: Service, frozen: Sequence[Slot]) -> str:
    """Name a node that keeps its old task of a global service; empty if there is none."""
    for slot in frozen:
        if _serves_old(view, service, slot):
            node = view.nodes.require(slot.key.node_id)
            is_paused = node.spec.availability is NodeAvailability.PAUSE
            problem = "is paused" if is_paused else "cannot take a new task"
            return f"node {name_of(node) or node.id} {problem}"
    return ""


def _last_progress(service: Service, slots: Sequence[Slot]) -> int:
    """Return when the update began, or a slot's first attempt last advanced."""
    times = [service.update_status.started_at or 0] if service.update_status else [0]
    for slot in slots:
        if slot.head is not None and slot.state.update is not None and not slot.is_outdated:
            times.append(slot.state.settled_at or status_time(slot.head))
    return max(times)


def _is_trying(slot: Slot, now: int) -> bool:
    """Return whether one of a slot's first attempts is under way, or follows after a delay."""
    failed_attempts = slot.state.restarts + slot.is_backing_off
    if failed_attempts >= AWAITED_ATTEMPTS:
        return False
    if slot.is_backing_off or (slot.state.start_at or 0) > now:
        return True
    if slot.new is not None:
        return bool(slot.new.node_id)
    head = slot.head
    if head is None or not is_live(head) or head.status.state is TaskState.RUNNING:
        return False
    return slot.kept is None or head.status.state < slot.planned(head).desired_state
