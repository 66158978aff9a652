"""Replaces a slot's task when it has ended or must move. This module does no I/O."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from manager.cluster.features import is_docker_node
from manager.cluster.tasks import (
    ended_by_itself,
    has_completed_job,
    has_run,
    is_active,
    is_assigned,
    is_current,
    is_live,
    is_started,
    status_time,
)
from manager.scheduler.context import Context
from manager.scheduler.nodes import has_engine_outage
from manager.scheduler.phases import Effect
from manager.scheduler.residency import Residency, shortage
from manager.scheduler.restarts import (
    after_backoff,
    after_restart,
    delay_start,
    delay_wait,
    ended_unstarted,
    has_run_to_end,
)
from manager.scheduler.slots import Slot
from swarm.model import Node, SlotState, Task, TaskState
from swarm.settings.local_data import holds_data
from swarm.specs import restart_policy_of
from swarm.util.durations import SECOND

RETURN_GRACE: Final = 30 * SECOND
"""How long a returning node has to report that a task ended while it was down, in nanoseconds.

Unless it has its own outcome, such a task is replaced like one on a lost node, and uses no attempt.
"""


class Upkeep:
    """Maintains the slots of one service, each on its own and regardless of an update's pace."""

    def __init__(
        self, context: Context, residency: Residency, returned_at: Callable[[Node], int]
    ) -> None:
        self._context = context
        self._view = context.view
        self._service = context.service
        self._now = context.now
        self._plan = context.plan
        self._update = context.update
        self._residency = residency
        self._returned_at = returned_at

    def reinstate(self, slot: Slot) -> None:
        """Return to an earlier task whose replacement has not started, and is no longer wanted.

        The task's node is back, its outcome has arrived, or a resumed update makes a new attempt.
        A node's return does not undo an update's attempts, or their count would begin again.
        """
        head = slot.head
        if head is None or is_started(head) or has_completed_job(head):
            return
        for task in slot.tasks:
            if task is head:
                continue
            was_lost = task.slot_state is not None and task.slot_state.vacated
            if not was_lost and self._has_finished_while_moving(slot, head, task):
                slot.revert_to(task, is_outdated=False)
                slot.remember()
                return
            if not is_active(task):
                continue
            has_result = has_completed_job(task) or self._has_own_outcome(task)
            is_back = was_lost and (
                has_result or (is_live(task) and not self._residency.is_lost(task))
            )
            is_retried = self._update.must_retry(slot) and self._residency.is_serving(task)
            is_outdated = not is_current(self._service, task, self._view.nodes.get(task.node_id))
            is_superseded = is_outdated and _has_tried_current_spec(slot, head)
            if (is_back and task.id == slot.state.moved_task and not is_superseded) or is_retried:
                slot.revert_to(task, is_outdated=is_outdated)
                return

    def _has_finished_while_moving(self, slot: Slot, head: Task, task: Task) -> bool:
        """Return whether a task that ``head`` only moves has succeeded, and needs no restart."""
        if task.id != slot.state.moved_task or task.status.state is not TaskState.COMPLETE:
            return False
        return (
            head.status.state <= TaskState.RUNNING
            and self._has_own_outcome(task)
            and (has_completed_job(task) or not restart_policy_of(task.spec).after_success)
            and is_current(self._service, task, self._view.nodes.get(task.node_id))
            and Effect.UNDER_WAY not in self._update.effects(slot)
        )

    def accept_outcome(self, slot: Slot) -> None:
        """Let the exit code of a task count that has ended by itself while its node was away."""
        head = slot.head
        if head is None or not slot.state.vacated or has_completed_job(head):
            return
        if is_active(head) and self._has_own_outcome(head):
            slot.remember(vacated=False)

    def _has_own_outcome(self, task: Task) -> bool:
        """Return whether a task has ended by itself, rather than with its host or its engine.

        Docker's nodes report both alike, with an exit code.
        """
        node = self._view.nodes.get(task.node_id)
        if node is None or is_docker_node(node.description):
            return False
        return ended_by_itself(task) and has_run(task)

    def _end_return_grace(self, slot: Slot, head: Task) -> None:
        """Trust a task's status again once its node has been back for long enough."""
        node = self._view.nodes.get(head.node_id)
        returned_at = 0 if node is None else self._returned_at(node)
        if abs(self._now - returned_at) < RETURN_GRACE:  # the clock may have been set back
            self._plan.wake(returned_at + RETURN_GRACE)
        else:
            slot.remember(vacated=False)

    def halt(self, slot: Slot) -> None:
        """End the tasks of a stopped service's slot, and note whether it resumes at the start."""
        self.reinstate(slot)
        self.accept_outcome(slot)
        head = slot.head
        for task in slot.tasks:
            is_in_use = is_active(task) or task.slot_state is not None
            if task is not head and is_in_use and not has_completed_job(task):
                slot.retire(task)
        if head is not None and not self._has_result(slot, head):
            slot.change(head, desired_state=max(TaskState.SHUTDOWN, head.desired_state))
            slot.remember(stopped=True)
            if not is_assigned(head):  # Nothing would keep its reason for waiting up to date.
                slot.change(head, status=replace(head.status, err=""))

    def _has_result(self, slot: Slot, head: Task) -> bool:
        """Return whether a task has an outcome that neither a stop nor a start changes."""
        if self._service.job_status is not None:
            return ended_by_itself(head) or not (is_active(head) or slot.state.stopped)
        return has_run_to_end(self._service, head) and not slot.state.vacated

    def _resume(self, slot: Slot, head: Task) -> None:
        """Replace a task that was stopped with its service, if possible on the same node."""
        state = self._update.first_state(paced=False)
        if self._service.job_status is not None:  # A stop gives a job no further attempts.
            state = slot.state
        slot.retire(head)
        slot.add_task(state)
        slot.move_to = head.node_id

    def maintain(self, slot: Slot, *, replaces: bool = True) -> None:
        """Replace a slot's current task if it has ended or must move, and stop its predecessors."""
        head = slot.head
        if head is None:
            if replaces:
                slot.add_task(self._update.first_state(paced=False))
            return
        if len(slot.tasks) > 1:
            self._retire_others(slot, head)
        if slot.state.evicted_task:
            self._explain_eviction(slot)
        if slot.state.stopped:
            if self._has_result(slot, head):  # It ended before the order reached its node.
                slot.remember(stopped=False)
            else:
                if replaces:
                    self._resume(slot, head)
                return
        if has_completed_job(head):
            if slot.state.vacated:
                self._end_return_grace(slot, head)
            return
        if is_active(head) and head.status.state <= TaskState.RUNNING:
            if not is_assigned(head):
                if replaces and (slot.is_outdated or self._would_start_too_early(slot, head)):
                    self._replace(slot, head, slot.state)
                return
            is_at_home = slot.home in {"", head.node_id} or self._awaits_rollback(slot, head)
            if self._residency.must_leave(head):
                slot.state = replace(slot.state, evicted_task=head.id)
            elif is_at_home and not self._residency.is_lost(head):
                if slot.state.vacated:
                    self._end_return_grace(slot, head)
                return
        self._end_head(slot, head, replaces=replaces)

    def _awaits_rollback(self, slot: Slot, head: Task) -> bool:
        """Return whether a task without data serves until a rollback brings its slot home."""
        if not slot.is_outdated or self._context.is_labelled_sticky:
            return False
        return not holds_data(self._service.spec, head)

    def _would_start_too_early(self, slot: Slot, head: Task) -> bool:
        """Return whether a task must wait for a kept one, but was created under start-first."""
        must_wait = slot.kept is not None and not self._context.start_first
        return must_wait and head.desired_state is TaskState.RUNNING

    def _end_head(self, slot: Slot, head: Task, *, replaces: bool) -> None:
        """Replace a current task that has ended or must move, or leave its slot without one."""
        state = self._successor(slot, head) if replaces else None
        if state is not None:
            self._restart(slot, head, state)
            return
        revives = self._update.revives(slot, head, replaces_tasks=self._context.has_outdated_slots)
        if replaces and revives and not self._residency.is_stranded(head):
            first = self._update.first_state(paced=False)
            self._replace(slot, head, replace(first, moved_task=slot.state.moved_task))
            return
        if replaces and Effect.UNDER_WAY in self._update.effects(slot):
            slot.state = replace(slot.state, settled_at=self._now)  # no task will run here
            if slot.kept is not None:  # The old task stays, so the update has failed in this slot.
                slot.state = replace(slot.state, failed_task=slot.state.failed_task or head.id)
        elif slot.kept is None and self._residency.is_stranded(head):
            slot.is_stranded = True
            slot.remember(vacated=True)
            return
        if is_active(head) or head.slot_state is not None:
            slot.change(head, desired_state=TaskState.SHUTDOWN, slot_state=slot.state)

    def _successor(self, slot: Slot, head: Task) -> SlotState | None:
        """Return the slot's state for its next task, or None if no restart is allowed."""
        if ended_by_itself(head) and not slot.state.vacated:
            if self._context.runs.gives_up(head, slot.state):
                return None
            state = after_restart(head, slot.state, self._now)
            if state is None and self._is_repeated(slot, head):
                state = after_backoff(head, slot.state)
                # Docker begins again only after the monitoring period.
                earliest = status_time(head) + self._update.config.monitor
                return replace(state, start_at=max(state.start_at or 0, earliest))
            return state
        policy = restart_policy_of(head.spec)
        has_started = head.desired_state >= TaskState.RUNNING
        is_final = not policy.after_failure and has_started and not slot.is_outdated
        if is_final and not self._is_repeated(slot, head):
            return None
        if is_active(head) and head.status.state is TaskState.SHUTDOWN:  # its node stopped it
            if has_engine_outage(self._view.nodes.get(head.node_id)):  # Treat it as down.
                return slot.state
            return replace(slot.state, start_at=delay_start(head, slot.state) + policy.delay)
        return slot.state

    def _is_repeated(self, slot: Slot, head: Task) -> bool:
        return self._context.start_first and self._update.repeats(slot, head, self._view)

    def _restart(self, slot: Slot, head: Task, state: SlotState) -> None:
        """Replace a slot's current task.

        If it failed before starting, wait out the restart delay first.
        """
        retry_at = state.start_at or 0
        if ended_unstarted(head) and retry_at > self._now:
            slot.is_backing_off = True
            slot.wait = delay_wait(retry_at)
            self._plan.wake(retry_at, slot.key.number)
        else:
            self._replace(slot, head, state)

    def _replace(self, slot: Slot, head: Task, state: SlotState) -> None:
        """Replace a slot's current task now, regardless of the pace of a rolling update."""
        # A rollback may return to a task that was kept, but that cannot stay.
        may_be_running = self._residency.is_serving(head) or self._residency.is_stranded(head)
        is_restored = self._update.is_active and _has_newer_head(slot, head)
        has_turn = state.paced and Effect.UNDER_WAY in self._update.effects(slot)
        if slot.is_outdated or (is_restored and may_be_running):
            first = self._update.first_state(paced=has_turn or not is_active(head))
            # A rollback does not wait for the restart delay of the version that it undoes.
            is_undone = slot.is_outdated and self._update.is_rollback and self._update.is_active
            state = replace(
                first,
                start_at=None if is_undone else state.start_at,
                evicted_task=state.evicted_task,
                moved_task=state.moved_task,
            )
        elif is_restored:
            # The kept task has just ended. The rollback is not complete until its successor runs.
            state = self._update.joined_state(state, paced=state.paced)
        elif self._update.refills(head):
            state = self._update.joined_state(state, paced=has_turn)
        if self._residency.is_serving(head) and self._residency.may_linger(head):
            slot.change(head, slot_state=None)
            state = replace(state, moved_task=head.id)
        elif (
            slot.kept is None
            and self._residency.is_stranded(head)
            and self._residency.may_keep(slot, head)
        ):
            slot.remember(vacated=True)
            slot.kept = head
            state = replace(state, moved_task=head.id)
        else:
            slot.retire(head)
            if slot.kept is None and has_run(head):  # The task may be pruned from the history.
                state = replace(state, moved_task=head.id)
        slot.add_task(state)

    def _retire_others(self, slot: Slot, head: Task) -> None:
        """Stop all tasks of a slot except the current one, ``head``.

        One task is kept until ``head`` can take over. With start-first, that is when ``head`` is
        running. With stop-first, :class:`Handover` decides.
        """
        if self._context.start_first:
            may_stay = not self._update.has_taken_over(head)
        else:
            may_stay = not is_started(head)
        for task in slot.tasks:
            if task is head or task.id in slot.changes or task.desired_state >= TaskState.REMOVE:
                continue
            if may_stay and slot.kept is None and self._residency.may_keep(slot, task):
                slot.kept = task
            elif (is_active(task) or task.slot_state is not None) and not has_completed_job(task):
                slot.retire(task)

    def _explain_eviction(self, slot: Slot) -> None:
        """Show an evicted task as rejected, as Docker does, but only once it has really stopped."""
        task = self._view.tasks.get(slot.state.evicted_task)
        if task is not None and is_live(task):
            return
        if task is not None and task.status.state is TaskState.SHUTDOWN:
            node = self._view.nodes.get(task.node_id)
            error = "assigned node no longer meets constraints"
            if node is not None and (missing := shortage(node, task)):
                error += f": it {missing}"
            status = replace(
                task.status,
                state=TaskState.REJECTED,
                message="task rejected by constraint enforcer",
                err=error,
            )
            slot.change(task, status=status)
        slot.remember(evicted_task="")


def _has_tried_current_spec(slot: Slot, head: Task) -> bool:
    """Return whether a slot has had a task with the service's spec that has ended by itself."""
    return not slot.is_outdated and (ended_by_itself(head) or slot.state.restarts > 0)


def _has_newer_head(slot: Slot, head: Task) -> bool:
    """Return whether a task that is newer than ``head`` has been the slot's current one."""
    created_at = head.meta.created_at or 0
    return any(task.slot_state and (task.meta.created_at or 0) > created_at for task in slot.tasks)
