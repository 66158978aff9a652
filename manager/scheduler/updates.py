"""Paces rolling updates, and detects when they fail or complete. This module does no I/O.

An update advances, fails and restarts tasks by Docker's rules and on Docker's facts: its periods
begin when a task becomes healthy. The wait for a task to listen delays the stop of a serving task,
the end of a server's monitoring period, and the report that the update is complete.
``docs/docker-swarm/differences.md`` names the exceptions.

An update is identified by its start time, and its progress is in the states of the slots. The
service is written only when the status changes.

Source: SwarmKit ``manager/orchestrator/update``, also for the messages.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace

from manager.cluster.services import ACTIVE, PAUSED, UpdateKind
from manager.cluster.tasks import (
    ended_by_itself,
    has_unreported_exit,
    healthy_since,
    is_active,
    is_assigned,
    is_current,
    status_time,
)
from manager.scheduler.phases import EFFECTS, MIN_RUN, Effect, UpdatePhase, has_succeeded, phase_of
from manager.scheduler.plan import ServicePlan
from manager.scheduler.restarts import has_finished
from manager.scheduler.slots import Slot
from manager.store import View
from swarm.model import Service, SlotState, Task, TaskReason, TaskState, UpdateState, UpdateStatus
from swarm.reports.rollout import OldVersion, RolloutWait
from swarm.settings import addressing
from swarm.specs import container_of, restart_policy_of, update_config_of
from swarm.status_messages import describe_old_version, kept_clause, reason_of, split_obstacle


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

    def phase(self, slot: Slot) -> UpdatePhase:
        """Return how far a slot has come towards the current spec."""
        return phase_of(self._service, slot, self.config.monitor)

    def effects(self, slot: Slot) -> Effect:
        """Return what follows from a slot's phase."""
        return EFFECTS[self.phase(slot)]

    def has_had_turn(self, slot: Slot) -> bool:
        """Return whether an update has made its first attempt in a slot, successful or not."""
        return slot.state.update is not None and Effect.UNDER_WAY not in self.effects(slot)

    def first_state(self, *, paced: bool) -> SlotState:
        """Return the state of a slot that gets its first task with the current spec."""
        return SlotState(update=self._id if paced or self.is_active else None, paced=paced)

    def joined_state(self, state: SlotState, *, paced: bool) -> SlotState:
        """Return the state of a slot whose next task this update must wait for."""
        return replace(state, update=self._id, paced=paced, settled_at=None, failed_task="")

    def moved_state(self, state: SlotState, task_id: str) -> SlotState:
        """Return the state of a slot that a rebalance or a restart is replacing now.

        Only a rebalance keeps the restart count.
        """
        if self._kind is UpdateKind.RESTART:
            state = self.first_state(paced=True)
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
        head = slot.head
        state = slot.state
        if head is None or state.update is None or slot.is_outdated or state.stopped:
            return
        if state.settled_at is not None:
            head = _ended_while_moving(slot) or head
        monitor = self._last_monitor if is_last and is_active(head) else self.config.monitor
        has_ended = ended_by_itself(head) and not state.vacated
        is_suspect = has_ended and not has_finished(self._service, head)
        healthy_at = healthy_since(head) or status_time(head)
        if state.settled_at is None:
            if has_ended or head.status.state is TaskState.RUNNING:
                # Unlike on Docker, the monitoring period does not excuse a task that never serves.
                failed = is_suspect and not has_succeeded(head, monitor)
                slot.remember(
                    update=self._id,
                    settled_at=healthy_at,
                    running_at=None if has_ended else status_time(head),
                    failed_task=head.id if failed else "",
                )
            return
        if is_suspect and not state.failed_task:
            end = min(state.settled_at, healthy_at) + monitor
            if status_time(head) <= max(end, self._server_monitor_end(state, head)):
                slot.remember(failed_task=head.id)

    def _server_monitor_end(self, state: SlotState, task: Task | None) -> int:
        """Return when a slot's new task has served for the monitoring period, or 0 for a job.

        A server gets no request before it listens, which can be long after it is healthy.
        """
        if state.running_at is None or task is None or _may_be_job(self._service, task):
            return 0
        return state.running_at + self.config.monitor

    def failure(self, slots: Sequence[Slot]) -> UpdateStatus | None:
        """Return the new status if more slots have failed than the service tolerates."""
        if not self.is_active or self.config.failure_action == "continue":
            return None
        members = list(filter(self._is_member, slots))
        outdated = [slot for slot in slots if slot.is_outdated]
        failed = [slot for slot in members if Effect.FAILURE in self.effects(slot)]
        if self.is_rollback and outdated:
            # Docker does not watch the slots that a rollback revives, so they hold back no others.
            failed = [slot for slot in failed if slot.state.paced]
        total = len(members) + len(outdated)
        if not failed or _float32(len(failed) / total) <= self.config.max_failure_ratio:
            return None
        can_roll_back = self._kind is UpdateKind.UPDATE and self._service.previous_spec is not None
        rolls_back = can_roll_back and self.config.failure_action == "rollback"
        # A rollback runs a job in every slot anyway.
        if not rolls_back and self._is_starting_jobs(members, failed, outdated):
            return None
        last = max((slot.state for slot in failed), key=lambda state: state.settled_at or 0)
        cause = f"due to failure or early termination of task {last.failed_task}"
        state = UpdateState.ROLLBACK_PAUSED if self.is_rollback else UpdateState.PAUSED
        message = f"{self._kind} paused {cause}"
        if rolls_back:
            state = UpdateState.ROLLBACK_STARTED
            message = f"update rolled back {cause}"
        return replace(self._status, state=state, message=message)

    def _is_starting_jobs(
        self, members: Sequence[Slot], failed: Sequence[Slot], outdated: Sequence[Slot]
    ) -> bool:
        """Return whether the failure action waits until the outdated slots have begun.

        It does if the program has only exited with 0, and those slots are between two runs. That is
        how tools start a job on every node, whereas on Docker the exit races with the update.
        """
        if not outdated or self.config.delay >= max(self.config.monitor, MIN_RUN):
            return False  # With such a delay, Docker always sees the exit first.
        return (
            all(self.phase(slot) is UpdatePhase.EXITED for slot in failed)
            and all(slot.head is None or is_assigned(slot.head) for slot in members)
            and all(map(_is_between_runs, outdated))
        )

    def room(self, slots: Sequence[Slot], plan: ServicePlan, *, is_serving: bool) -> int:
        """Return how many more slots may be updated now, given whether they have a serving task."""
        if self.is_paused:
            return 0
        if self._wait_for_each_other(slots):
            return len(slots)
        blocking = Effect.UNDER_WAY if is_serving else Effect.HOLDS_TURN
        busy = 0
        for slot in self._paced(slots):
            if blocking in self.effects(slot):
                busy += 1
            elif (free_at := self._delay_end(slot)) > self._now:
                busy += 1
                plan.wake(free_at)
        return max((self.config.parallelism or len(slots)) - busy, 0)

    def is_delaying(self, slots: Sequence[Slot], plan: ServicePlan) -> bool:
        """Return whether a slot was updated less than the update delay ago."""
        for slot in slots:
            if slot.state.paced and slot.kept is None:
                is_done = Effect.UNDER_WAY not in self.effects(slot)
                if is_done and (free_at := self._delay_end(slot)) > self._now:
                    plan.wake(free_at)
                    return True
        return False

    def revives(self, slot: Slot, head: Task, *, replaces_tasks: bool) -> bool:
        """Return whether a rollback gives a new task to a slot that its restart policy has ended.

        Docker's rollback always does. Here, a program that has succeeded runs again only if the
        rollback ``replaces_tasks`` in other slots, and so undoes a release.
        """
        if slot.is_outdated or not self._is_rolling_back(head):
            return False
        if head.status.state is TaskState.COMPLETE:
            return replaces_tasks and status_time(head) < self._id
        return True

    def refills(self, head: Task) -> bool:
        """Return whether a rollback is what restarts a task that had been stopped."""
        return self._is_rolling_back(head) and not is_active(head)

    def repeats(self, slot: Slot, head: Task, view: View) -> bool:
        """Return whether a start-first update replaces a task despite its restart policy.

        Docker repeats such an update while an old task is left, and leaves that task only if its
        replacement has never become healthy.
        """
        old = slot.kept
        if self.is_paused or slot.is_outdated or old is None:
            return False
        if is_current(self._service, old, view.nodes.get(old.node_id)):
            return False
        return old.status.state is TaskState.RUNNING and _was_never_healthy(head)

    def applies_to(self, slot: Slot) -> bool:
        """Return whether an outdated slot is to get a new task.

        One that has finished gets it only from an update that is under way, or that it missed.
        """
        return slot.is_occupied or self.is_active or self.has_skipped(slot)

    def has_skipped(self, slot: Slot) -> bool:
        """Return whether an outdated global slot missed this update because its node was away."""
        if not slot.key.node_id or slot.head is None or slot.is_stranded:
            return False
        return (slot.head.meta.created_at or 0) < self._id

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
        # A returning node may report that a task runs which was given up in its absence.
        serves = task.status.state is TaskState.RUNNING and is_active(task)
        return serves or has_succeeded(task, self._last_monitor)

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
        message = f"{self._kind} completed{kept_clause(self._status.message)}"
        return replace(self._status, state=state, completed_at=self._now, message=message)

    def monitor_end(self, slots: Sequence[Slot]) -> int | None:
        """Return when the updated slots have been monitored, or None if that is not known yet."""
        members = list(filter(self._is_member, slots))
        if any(Effect.UNDER_WAY in self.effects(slot) for slot in members):
            return None
        if self.undecided_exit(slots) is not None:
            return None
        return max(map(self._slot_monitor_end, members), default=0)

    def _slot_monitor_end(self, slot: Slot) -> int:
        served_at = self._server_monitor_end(slot.state, slot.head)
        return max(_healthy_at(slot) + self._last_monitor, served_at)

    def undecided_exit(self, slots: Sequence[Slot]) -> Task | None:
        """Return a task that has exited in its monitoring period, and waits for its exit code."""
        for slot in filter(self._is_member, slots):
            head = slot.head
            if head is None or not has_unreported_exit(head) or slot.state.failed_task:
                continue
            is_waiting = is_active(head) and head.status.state <= TaskState.RUNNING
            if is_waiting and status_time(head) <= self._slot_monitor_end(slot):
                return head
        return None

    def delay_end(self, slots: Sequence[Slot]) -> int | None:
        """Return when the next slot's update delay ends, or None if none is in its delay."""
        done = [slot for slot in self._paced(slots) if Effect.HOLDS_TURN not in self.effects(slot)]
        return min((end for end in map(self._delay_end, done) if end > self._now), default=None)

    def _delay_end(self, slot: Slot) -> int:
        return _healthy_at(slot) + self.config.delay

    def _paced(self, slots: Sequence[Slot]) -> Iterator[Slot]:
        """Yield the slots that have had a turn in this update."""
        return (slot for slot in slots if slot.state.paced and self._is_member(slot))

    def _is_rolling_back(self, task: Task) -> bool:
        """Return whether a rollback is in progress that began after a task was created."""
        return self.is_rollback and self.is_active and (task.meta.created_at or 0) < self._id

    def _wait_for_each_other(self, slots: Sequence[Slot]) -> bool:
        """Return whether the replicas need their peers to become healthy, and none of them is.

        A single new task would find no working peer, and there is no serving task to protect.
        """
        labels = self._service.spec.annotations.labels
        if not (addressing.parse_lenient(labels).early or addressing.has_fallback(labels)):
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


def _healthy_at(slot: Slot) -> int:
    """Return when the new task of a slot that is past its start became healthy, or ended."""
    if slot.state.settled_at is not None:
        return slot.state.settled_at
    return (slot.head and slot.head.status.healthy_at) or 0


def _ended_while_moving(slot: Slot) -> Task | None:
    """Return the update's task if it has ended by itself while a drain was replacing it."""
    for task in slot.tasks:
        # A task on a lost node keeps its slot state, and its end does not count.
        is_moving = task.id == slot.state.moved_task and task.slot_state is None
        is_new = (task.meta.created_at or 0) >= (slot.state.update or 0)
        if is_moving and is_new and is_active(task) and ended_by_itself(task):
            return task
    return None


def _may_be_job(service: Service, task: Task) -> bool:
    """Return whether a task publishes no port, and has exited with 0 or is meant to run once."""
    endpoint = service.spec.endpoint
    if endpoint and endpoint.ports:
        return False
    return task.status.state is TaskState.COMPLETE or not restart_policy_of(task.spec).after_failure


def _is_between_runs(slot: Slot) -> bool:
    if slot.head is None or slot.is_running:
        return False
    has_ended = slot.head.status.state > TaskState.RUNNING
    return has_ended or any(task.status.state is TaskState.COMPLETE for task in slot.tasks)


def _was_never_healthy(task: Task) -> bool:
    """Return whether a task was rejected, or has failed or been lost before it became healthy."""
    status = task.status
    if status.state < TaskState.RUNNING:
        return healthy_since(task) is None
    if status.state is not TaskState.FAILED:
        return status.state is TaskState.REJECTED
    if healthy_since(task) is not None:
        return False
    if status.reason or reason_of(status) is not TaskReason.RUN_FAILED:
        return True
    # Stored data: before 0.10, nodes did not say when a task became healthy. One without a health
    # check is healthy as soon as it has started.
    return container_of(task.spec).healthcheck.test[:1] not in ([], ["NONE"])


def _float32(value: float) -> float:
    """Round to single precision like the spec's failure ratio, so 7/10 does not exceed 0.7."""
    rounded: float = struct.unpack("f", struct.pack("f", value))[0]
    return rounded
