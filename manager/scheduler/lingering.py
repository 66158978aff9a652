"""Decides which tasks keep serving on a drained node, and until when. This module does no I/O.

With start-first, each task waits for its own replacement. With stop-first, a replacement starts
only after its predecessor has stopped, so the last serving task waits for another slot's.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from manager.cluster.tasks import has_unreported_exit, is_active, is_assigned, is_live
from manager.scheduler.context import Context
from manager.scheduler.residency import Residency
from manager.scheduler.slots import Slot
from swarm.model import Node, Task, TaskState
from swarm.presence import is_disconnected
from swarm.util.durations import SECOND

RETRY_SECONDS: Final = 30
"""For how long after its start a drain waits for retries of a failed replacement."""


class Lingering:
    """Keeps one service available while its tasks leave drained nodes.

    Args:
        context: the service and its plan.
        residency: judges the service's tasks.
        changed_at: returns when a node was drained, or last came back.
    """

    def __init__(
        self, context: Context, residency: Residency, changed_at: Callable[[Node], int]
    ) -> None:
        self._context = context
        self._view = context.view
        self._residency = residency
        self._changed_at = changed_at

    def spare_last_task(self, slots: Sequence[Slot]) -> None:
        """Let one task of a stop-first service stay if all that serve are on drained nodes."""
        if self._context.start_first:
            return
        spared = unreplaced = ""
        # The last slot gets a node last, so its replacement takes no room from the others.
        for slot in slots:
            for task in filter(_has_serving_process, slot.tasks):
                if self._residency.is_leaving_drained_node(task):
                    spared = task.id
                    if task is slot.head:
                        unreplaced = task.id
                elif self._residency.is_serving(task):
                    return
        # A replacement that an update has already prepared can serve first, so it must not wait.
        self._context.spared_task = unreplaced or spared

    def stop_needless_tasks(self, slots: Sequence[Slot]) -> None:
        """Stop the tasks on drained nodes for which no replacement is on its way."""
        if not (self._context.start_first or self._context.spared_task):
            return
        for slot in slots:
            for task in slot.tasks:
                is_serving = is_active(slot.planned(task)) and is_live(task)
                if not (is_serving and self._residency.may_linger(task)):
                    continue
                awaited = [slot]
                if slot.is_occupied and not self._context.start_first:
                    awaited = [other for other in slots if other is not slot]
                drained_at = self._changed_at(self._view.nodes.require(task.node_id))
                if not any(self._can_start(other, drained_at) for other in awaited):
                    slot.retire(task)

    def _can_start(self, slot: Slot, drained_at: int) -> bool:
        """Return whether a slot is getting a task that can be expected to serve."""
        last_retry = drained_at + RETRY_SECONDS * SECOND
        keeps_failing = _retry_time(slot, self._context.now) > last_retry
        if keeps_failing or not slot.is_occupied:
            return False
        if slot.is_backing_off:
            return True
        head = slot.head
        if slot.new is None and head is not None and is_assigned(head):
            return not is_disconnected(self._view.nodes.get(head.node_id))
        return slot.wait is None or self._context.awaits_nodes


def _has_serving_process(task: Task) -> bool:
    is_running = is_active(task) and task.status.state is TaskState.RUNNING
    return is_running and not has_unreported_exit(task)


def _retry_time(slot: Slot, now: int) -> int:
    """Return when a slot's task was created as a retry, or is due if that is still ahead.

    The result is 0 if the slot has never needed a restart.
    """
    if slot.is_backing_off:
        return (slot.wait and slot.wait.until) or 0
    if not slot.state.restarts:
        return 0
    start_at = slot.state.start_at or 0
    if start_at > now:
        return start_at
    is_new = slot.new is not None and not slot.new.task_id
    return now if is_new or slot.head is None else slot.head.meta.created_at or 0
