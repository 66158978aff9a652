"""Paces rolling updates, and detects when they fail or complete. This module does no I/O.

An update is identified by its start time, and its progress is in the states of the slots. The
service is written only when the status changes.

Source: SwarmKit ``manager/orchestrator/update``, also for the messages.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import replace

from manager.cluster.services import ACTIVE, PAUSED, UpdateKind
from manager.cluster.tasks import ended_by_itself, is_current, status_time
from manager.scheduler.plan import ServicePlan
from manager.scheduler.restarts import has_finished
from manager.scheduler.short_runs import has_outlasted, postpones_failure
from manager.scheduler.slots import Slot
from swarm.compat_messages import describe_old_version, split_obstacle
from swarm.model import Service, SlotState, Task, TaskState, UpdateState, UpdateStatus
from swarm.reports.rollout import OldVersion, RolloutWait
from swarm.settings import addressing
from swarm.specs import container_of, update_config_of


class Update:
    """The latest update or rollback of a service, whether in progress or finished.

    Attributes:
        config: the settings that apply.
        is_rollback: it is an unfinished rollback.
        is_active: it is in progress.
        is_paused: it has failed, and begins no more slots until the service is updated again.
    """

    def __init__(self, service: Service, now: int) -> None:
        self._service = service
        self._now = now
        self._status = service.update_status or UpdateStatus()
        self._id = self._status.started_at or 0
        self._kind = UpdateKind.of(service)
        self.is_rollback = self._kind is UpdateKind.ROLLBACK
        self.config = update_config_of(service.spec, rollback=self.is_rollback)
        self.is_active = self._status.state in ACTIVE
        self.is_paused = self._status.state in PAUSED

    def first_state(self, *, paced: bool) -> SlotState:
        """Return the state of a slot that gets its first task with the current spec."""
        return SlotState(update=self._id if paced or self.is_active else None, paced=paced)

    def moved_state(self, state: SlotState, task_id: str) -> SlotState:
        """Return the state of a slot that a rebalance is moving now. The restart count is kept."""
        return replace(state, paced=True, settled_at=None, start_at=None, moved_task=task_id)

    @property
    def _last_monitor(self) -> int:
        """The monitoring period for the last tasks of an update, in nanoseconds.

        As in Docker, it is at least as long as the update delay.
        """
        return max(self.config.monitor, self.config.delay)

    def observe(self, slot: Slot, *, is_last: bool = False) -> None:
        """Record whether a slot's updated task has started running or has failed.

        ``is_last`` is true if no other slot is waiting to be updated.
        """
        monitor = self._last_monitor if is_last else self.config.monitor
        head = slot.head
        state = slot.state
        if head is None or state.update is None or slot.is_outdated:
            return
        has_ended = ended_by_itself(head) and not state.vacated
        failed = has_ended and not (
            has_finished(self._service, head) or has_outlasted(head, monitor)
        )
        if state.settled_at is None:
            if has_ended or head.status.state is TaskState.RUNNING:
                slot.remember(
                    update=self._id,
                    settled_at=status_time(head),
                    failed_task=head.id if failed else "",
                )
        elif failed and not state.failed_task and status_time(head) <= state.settled_at + monitor:
            slot.remember(failed_task=head.id)

    def failure(self, slots: Sequence[Slot]) -> UpdateStatus | None:
        """Return the new status if more slots have failed than the service tolerates."""
        if not self.is_active or self.config.failure_action == "continue":
            return None
        members = [slot.state for slot in slots if self._is_member(slot)]
        failed = [state for state in members if state.failed_task]
        total = len(members) + sum(slot.is_outdated for slot in slots)
        if not failed or _float32(len(failed) / total) <= self.config.max_failure_ratio:
            return None
        if postpones_failure(slots, self.config):
            return None
        last = max(failed, key=lambda state: state.settled_at or 0)
        cause = f"due to failure or early termination of task {last.failed_task}"
        state = UpdateState.ROLLBACK_PAUSED if self.is_rollback else UpdateState.PAUSED
        message = f"{self._kind} paused {cause}"
        can_roll_back = self._kind is UpdateKind.UPDATE and self._service.previous_spec is not None
        if can_roll_back and self.config.failure_action == "rollback":
            state = UpdateState.ROLLBACK_STARTED
            message = f"update rolled back {cause}"
        return replace(self._status, state=state, message=message)

    def room(self, slots: Sequence[Slot], plan: ServicePlan) -> int:
        """Return how many more slots may be updated now."""
        if self.is_paused:
            return 0
        if self._wait_for_each_other(slots):
            return len(slots)
        busy = 0
        for slot in slots:
            if not slot.state.paced or not self._is_member(slot):
                continue
            if slot.state.settled_at is None:
                busy += 1
            elif (free_at := slot.state.settled_at + self.config.delay) > self._now:
                busy += 1
                plan.wake(free_at)
        return max((self.config.parallelism or len(slots)) - busy, 0)

    def is_delaying(self, slots: Sequence[Slot], plan: ServicePlan) -> bool:
        """Return whether a slot was updated less than the update delay ago."""
        for slot in slots:
            if slot.state.paced and slot.state.settled_at is not None and slot.kept is None:
                free_at = slot.state.settled_at + self.config.delay
                if free_at > self._now:
                    plan.wake(free_at)
                    return True
        return False

    def has_failed_in(self, slot: Slot) -> bool:
        """Return whether a slot's update to the current spec has failed."""
        state = slot.state
        return bool(state.failed_task) and state.settled_at is not None and not slot.is_outdated

    def has_succeeded_in(self, slot: Slot) -> bool:
        """Return whether the current spec has run to its end in a slot, and not too early."""
        finished = (task for task in slot.tasks if has_outlasted(task, self.config.monitor))
        return any(is_current(self._service, task) for task in finished)

    def revives(self, slot: Slot, head: Task) -> bool:
        """Return whether a rollback gives a new task to a slot that its restart policy has ended.

        Docker's rollback does so too. A program that has succeeded is not run again.
        """
        if not (self.is_rollback and self.is_active) or slot.is_outdated:
            return False
        is_earlier = (head.meta.created_at or 0) < self._id
        return is_earlier and head.status.state is not TaskState.COMPLETE

    def keeps_trying(self, slot: Slot, head: Task) -> bool:
        """Return whether a start-first update replaces a failed task despite its restart policy.

        Docker repeats such an update while an old task is left. There, that task only survives a
        replacement that is rejected, or that ends before it has passed a health check.
        """
        old = slot.kept
        if self.is_paused or slot.is_outdated or old is None or is_current(self._service, old):
            return False
        if old.status.state is not TaskState.RUNNING:
            return False
        state = head.status.state
        return state is TaskState.REJECTED or (
            state is TaskState.FAILED and _has_health_check(head)
        )

    def must_retry(self, slot: Slot) -> bool:
        """Return whether a slot failed in an earlier update, which this one resumes."""
        return self.is_active and bool(slot.state.failed_task) and not self._is_member(slot)

    def explained(self, obstacle: RolloutWait | None, old: OldVersion | None) -> UpdateStatus:
        """Return the status with a message that names the obstacle and the old version, if any."""
        message, _ = split_obstacle(self._status.message)
        if self.is_active and obstacle is not None:
            message += f"; {obstacle.text}"
            if old is not None:
                message += f"; {describe_old_version(old.tasks)}"
        elif old is not None:
            message += f"; {old.text}"
        return replace(self._status, message=message)

    def has_taken_over(self, task: Task) -> bool:
        """Return whether a start-first replacement has done enough for the old task to stop."""
        return task.status.state is TaskState.RUNNING or has_outlasted(task, self._last_monitor)

    def completion(self, slots: Sequence[Slot], plan: ServicePlan) -> UpdateStatus | None:
        """Return the completed status once all slots are updated and monitoring has ended."""
        if not self.is_active or any(slot.is_outdated for slot in slots):
            return None
        end = self.monitor_end(slots)
        if end is None:
            return None
        if end > self._now:
            plan.wake(end)
            return None
        state = UpdateState.ROLLBACK_COMPLETED if self.is_rollback else UpdateState.COMPLETED
        return replace(
            self._status, state=state, completed_at=self._now, message=f"{self._kind} completed"
        )

    def monitor_end(self, slots: Sequence[Slot]) -> int | None:
        """Return when the updated slots have been monitored, or None if one has yet to start."""
        end = 0
        for slot in filter(self._is_member, slots):
            if slot.state.settled_at is None:
                return None
            end = max(end, slot.state.settled_at + self._last_monitor)
        return end

    def delay_end(self, slots: Sequence[Slot]) -> int | None:
        """Return when the next slot's update delay ends, or None if none is in its delay."""
        states = [slot.state for slot in slots if slot.state.paced and self._is_member(slot)]
        settled = [state.settled_at for state in states if state.settled_at is not None]
        ends = [time + self.config.delay for time in settled]
        return min((end for end in ends if end > self._now), default=None)

    def _wait_for_each_other(self, slots: Sequence[Slot]) -> bool:
        """Return whether the replicas need their peers to become healthy, and none of them is.

        A single new task would find no working peer, and there is no serving task to protect.
        """
        if not addressing.parse_lenient(self._service.spec.annotations.labels).early:
            return False
        return not any(slot.is_running for slot in slots)

    def _is_member(self, slot: Slot) -> bool:
        """Return whether a slot counts towards this update.

        It does if this update changed it, or if an earlier one did and its task is not running yet.
        """
        state = slot.state
        if state.update is None or slot.is_outdated:
            return False
        return state.update == self._id or state.settled_at is None


def _has_health_check(task: Task) -> bool:
    """Return whether a task's spec has a health check. Managers do not know that of its image."""
    return container_of(task.spec).healthcheck.test[:1] not in ([], ["NONE"])


def _float32(value: float) -> float:
    """Round to single precision like the spec's failure ratio, so 7/10 does not exceed 0.7."""
    rounded: float = struct.unpack("f", struct.pack("f", value))[0]
    return rounded
