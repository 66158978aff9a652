"""Describes a planned slot: its phase, and what it waits for. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from manager.cluster.tasks import (
    ended_by_itself,
    has_completed_job,
    is_active,
    is_assigned,
    is_current,
    is_live,
    is_on_down_node,
    may_run_command,
    status_time,
)
from manager.scheduler.absent_nodes import node_wait, why_unable
from manager.scheduler.restarts import after_restart, delay_wait, has_finished
from manager.scheduler.slots import Slot, SlotKey
from manager.scheduler.updates import Update
from manager.store import View
from swarm.model import NodeAvailability, Service, Task, TaskState
from swarm.reports.rollout import RolloutWait, SlotPhase, SlotReport, TaskReport, WaitCause

SCHEDULER_WAIT: Final = RolloutWait(WaitCause.SCHEDULER, "waiting for the scheduler")
_TURN_WAIT: Final = RolloutWait(WaitCause.TURN, "waiting for its turn in the update")
_DRAIN_WAIT: Final = RolloutWait(
    WaitCause.TURN, "waiting for another replica to serve, before it leaves its drained node"
)

State = tuple[SlotPhase, RolloutWait | None]


@dataclass(frozen=True, slots=True, kw_only=True)
class SlotReporter:
    """Describes the slots of one service."""

    view: View
    service: Service
    update: Update
    now: int

    def describe(
        self, key: SlotKey, head: Task | None, tasks: Iterable[Task], state: State
    ) -> SlotReport:
        """Return the report of a slot, given its current task, its history and its state."""
        phase, wait = state
        failed = [task for task in tasks if ended_by_itself(task) and not self._has_succeeded(task)]
        return SlotReport(
            number=key.number,
            node_id=key.node_id,
            phase=phase,
            wait=wait,
            task=self._task(head),
            failure=self._task(max(failed, key=status_time, default=None)),
        )

    def planned(self, slot: Slot) -> State:
        """Return the state of a slot that the planner maintains."""
        head = slot.head
        if slot.wait is not None:
            is_delay = slot.wait.cause is WaitCause.RESTART_DELAY
            return SlotPhase.RETRYING if is_delay else SlotPhase.BLOCKED, slot.wait
        if head is None or (slot.new is not None and not slot.new.task_id):
            return SlotPhase.STARTING, SCHEDULER_WAIT
        if has_completed_job(head):
            return SlotPhase.COMPLETED, None
        if slot.is_stranded:
            return self._blocked_by_node(head)
        if slot.is_outdated and self.update.applies_to(slot):
            wait = self._absence(head) if slot.key.node_id else None
            return SlotPhase.OUTDATED, wait or _TURN_WAIT
        if not slot.is_occupied:
            if slot.kept is not None and not self._is_observed(slot.kept):
                return self._blocked_by_node(slot.kept)  # it takes over again if its node returns
            if has_finished(self.service, head) and not slot.is_outdated:
                return SlotPhase.COMPLETED, None
            return SlotPhase.GIVEN_UP, None
        if not is_assigned(head) and head.status.err:
            # The planner's choice of a node may be refused again when it is committed.
            return SlotPhase.BLOCKED, RolloutWait(WaitCause.PLACEMENT, head.status.err)
        return self._on_its_way(slot, head)

    def frozen(self, slot: Slot, head: Task) -> State:
        """Return the state of a global slot whose node gets no new task."""
        if has_completed_job(head):
            return SlotPhase.COMPLETED, None
        if slot.is_occupied and is_assigned(head) and not slot.is_outdated:
            if head.desired_state is TaskState.RUNNING:
                return self.observed(head)
        elif ended_by_itself(head) and after_restart(head, slot.state, self.now) is None:
            return SlotPhase.GIVEN_UP, None
        phase = SlotPhase.OUTDATED if slot.is_outdated else SlotPhase.BLOCKED
        return phase, self._unavailability(slot.key.node_id, head)

    def observed(self, task: Task) -> State:
        """Return the state of a slot whose current task is in the hands of its node."""
        if is_on_down_node(self.view, task):  # A plan that stops early has not looked at the slot.
            return self._blocked_by_node(task)
        if task.status.state is TaskState.RUNNING:
            return SlotPhase.RUNNING, None
        if absence := self._absence(task):
            return SlotPhase.BLOCKED, absence
        if task.status.state >= TaskState.READY:
            text = "waiting for a task to start, or to pass its health check"
            container = task.status.container
            if container is None or not container.pid:  # The node says what holds the task up.
                text = task.status.err or text
            elif task.status.err:  # This is the output of a failing health check.
                text = f"waiting for a health check: {task.status.err.splitlines()[-1]}"
            return SlotPhase.STARTING, RolloutWait(WaitCause.HEALTH, text, node_id=task.node_id)
        if task.status.state is TaskState.PREPARING and task.status.err:  # such as another writer
            wait = RolloutWait(WaitCause.VOLUME, task.status.err, node_id=task.node_id)
            return SlotPhase.STARTING, wait
        # While a node downloads an image, the message has its progress.
        progress = task.status.message if task.status.state is TaskState.PREPARING else ""
        wait = RolloutWait(WaitCause.IMAGE, progress or "preparing", node_id=task.node_id)
        return SlotPhase.STARTING, wait

    def stopping(self, task: Task) -> RolloutWait:
        """Return the wait for a task that was told to stop."""
        text = "waiting for an old task to stop"
        return self._absence(task) or RolloutWait(WaitCause.STOP, text, node_id=task.node_id)

    def _on_its_way(self, slot: Slot, head: Task) -> State:
        if is_assigned(head) and head.desired_state is TaskState.RUNNING:
            return self.observed(head)
        start_at = slot.state.start_at or 0
        if start_at > self.now:
            return SlotPhase.RETRYING, delay_wait(start_at)
        if is_assigned(head) and (head.status.state < TaskState.READY or self._absence(head)):
            return self.observed(head)
        if slot.kept is not None and slot.planned(head).desired_state < TaskState.RUNNING:
            node = self.view.nodes.require(slot.kept.node_id)
            is_drained = node.spec.availability is NodeAvailability.DRAIN
            return SlotPhase.STARTING, _DRAIN_WAIT if is_drained else _TURN_WAIT
        for task in slot.tasks:
            is_leaving = task is not head and not is_active(slot.planned(task))
            if is_leaving and may_run_command(self.view, task):
                return SlotPhase.STARTING, self.stopping(task)
        return SlotPhase.STARTING, SCHEDULER_WAIT

    def _has_succeeded(self, task: Task) -> bool:
        return has_completed_job(task) or has_finished(self.service, task)

    def _is_observed(self, task: Task) -> bool:
        """Return whether the managers know the state of a live task."""
        is_vacated = task.slot_state is not None and task.slot_state.vacated
        return not (is_live(task) and (is_vacated or is_on_down_node(self.view, task)))

    def _absence(self, task: Task) -> RolloutWait | None:
        """Return the wait for a task's node, if that cannot start or stop the task."""
        node = self.view.nodes.get(task.node_id)
        problem = node and why_unable(node, task)
        return node_wait(node, problem) if node and problem else None

    def _blocked_by_node(self, task: Task) -> State:
        return SlotPhase.BLOCKED, self._unavailability(task.node_id, task)

    def _unavailability(self, node_id: str, task: Task) -> RolloutWait:
        node = self.view.nodes.require(node_id)
        is_paused = node.spec.availability is NodeAvailability.PAUSE
        problem = why_unable(node, task) or ("it is paused" if is_paused else "")
        return node_wait(node, problem or "it cannot take a new task of the service")

    def _task(self, task: Task | None) -> TaskReport | None:
        if task is None:
            return None
        return TaskReport(
            id=task.id,
            node_id=task.node_id,
            status=task.status,
            is_current=is_current(self.service, task, self.view.nodes.get(task.node_id)),
        )
