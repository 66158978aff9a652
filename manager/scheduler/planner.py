"""Decides which tasks of a service to create, replace and stop.

This module does no I/O. ``docs/reference/scheduler.md`` states the rules.

Source: SwarmKit ``manager/orchestrator``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import cached_property
from itertools import chain, count, islice
from typing import Final

from manager.cluster.devices import has_lost_access, why_not_offered
from manager.cluster.features import lacks
from manager.cluster.homes import homes_of
from manager.cluster.nodes import can_run
from manager.cluster.service_addressing import addressing_of, has_stable_slots
from manager.cluster.tasks import (
    ended_by_itself,
    has_completed_job,
    has_run,
    is_active,
    is_assigned,
    is_current,
    is_live,
    runtime_of,
)
from manager.scheduler.absent_nodes import awaited_node, left_out
from manager.scheduler.capacity import Capacity
from manager.scheduler.handover import Handover
from manager.scheduler.nodes import (
    NodeChooser,
    has_engine_outage,
    has_lost_engine,
    runs_first_release,
)
from manager.scheduler.old_version import find_old_version
from manager.scheduler.plan import ServicePlan, Survey
from manager.scheduler.restarts import (
    after_backoff,
    after_restart,
    delay_start,
    delay_wait,
    ended_unstarted,
)
from manager.scheduler.returns import last_change
from manager.scheduler.runs import Runs
from manager.scheduler.slots import Slot, SlotKey, group_by_slot, is_global
from manager.scheduler.starts import Starter
from manager.scheduler.updates import Update
from manager.store import View
from swarm.docker.jobs import job_size
from swarm.features import Feature
from swarm.model import (
    Node,
    NodeAvailability,
    Service,
    SlotState,
    Task,
    TaskState,
    UpdateStatus,
)
from swarm.presence import Presence, is_disconnected, meaning_of, presence_of
from swarm.reports.writers import must_stop_first
from swarm.scheduler.constraints import is_well_formed, satisfies
from swarm.settings.local_data import is_sticky
from swarm.specs import resources_of, restart_policy_of
from swarm.util.durations import SECOND

MAX_NEW_SLOTS: Final = 2000
"""Maximum number of slots that one plan adds, including those still waiting for a node.

This bounds the cost of a plan, however many replicas are requested.
"""

RETURN_GRACE: Final = 30 * SECOND
"""How long a returning node has to report that a task ended while it was down, in nanoseconds.

Such a task is replaced like one on a lost node: its exit code is ignored, and no attempt is used.
"""


def plan_service(
    view: View,
    service: Service,
    now: int,
    refused: Mapping[str, str] | None = None,
    returned_at: Callable[[Node], int] = last_change,
) -> ServicePlan:
    """Return the changes that bring a service's tasks in line with its spec.

    Args:
        view: the state of the cluster.
        service: the service.
        now: nanoseconds since the epoch.
        refused: why tasks of the service could not be placed on some nodes recently, by node id.
        returned_at: returns when a node or its engine last came back.
    """
    return _Planner(view, service, now, refused or {}, returned_at).plan_all()


def plan_slots(
    view: View,
    service: Service,
    now: int,
    refused: Mapping[str, str],
    returned_at: Callable[[Node], int],
    only: Collection[int],
) -> ServicePlan | None:
    """Like :func:`plan_service`, but for some slots. Return None if all must be planned instead.

    ``only`` must be among the last plan's :attr:`~ServicePlan.steady` slots, and nothing but their
    tasks may have changed.
    """
    return _Planner(view, service, now, refused, returned_at).plan_slots(only)


def plan_size(view: View, service: Service) -> int:
    """Estimate the number of tasks that a service's plan has to examine or create."""
    if is_global(service):
        wanted = len(view.nodes)
    elif service.spec.replicated_job is not None:
        wanted = job_size(service.spec).concurrent
    else:
        wanted = service.spec.replicated.replicas if service.spec.replicated else 0
    return max(wanted, view.tasks.count_of_service(service.id))


class _Planner:
    """Builds a single plan for one service."""

    def __init__(
        self,
        view: View,
        service: Service,
        now: int,
        refused: Mapping[str, str],
        returned_at: Callable[[Node], int],
    ) -> None:
        self._returned_at = returned_at
        self._view = view
        self._service = service
        self._now = now
        self._refused = refused
        self._plan = ServicePlan()
        self._update = Update(service, now)
        self._runs = Runs(view, service, now, self._plan)
        self._start_first = self._update.config.start_first and not must_stop_first(service.spec)
        self._satisfied: dict[str, bool] = {}
        self._is_sticky = is_sticky(service.spec)
        self._homes = homes_of(view, service.spec)

    @cached_property
    def _chooser(self) -> NodeChooser:
        return NodeChooser(self._view, self._service, self._now, self._refused)

    @cached_property
    def _has_old_manager(self) -> bool:
        """Whether any manager runs Overswarm 0.1.

        Compatibility with 0.1: as leader, it would never start a task that is waiting on its node.
        """
        return any(map(runs_first_release, self._view.nodes.managers()))

    @cached_property
    def _can_hand_over(self) -> bool:
        """Whether tasks may be kept until their replacements are prepared.

        Compatibility with 0.4: as leader, it would start a pull-only task.
        """
        managers = self._view.nodes.managers()
        return not any(lacks(node.description, Feature.HANDOVER) for node in managers)

    @cached_property
    def _awaits_nodes(self) -> bool:
        """Whether some nodes have not yet reconnected after a change of leader."""
        return any(
            presence_of(node) is Presence.AWAITED and node.description for node in self._view.nodes
        )

    @cached_property
    def _first_state(self) -> SlotState:
        return self._update.first_state(paced=False)

    def plan_slots(self, numbers: Collection[int]) -> ServicePlan | None:
        """Plan only the given slots. Return None if the whole service must be planned instead."""
        slots = []
        for number in sorted(numbers):
            tasks = self._view.tasks.by_slot(self._service.id, number)
            slots.append(self._slot(SlotKey(number), list(tasks)))
        if any(slot.head is None or slot.is_outdated for slot in slots):
            return None
        for slot in slots:
            self._update.observe(slot)
            self._maintain(slot)
        if any(slot.kept or slot.state.vacated for slot in slots):
            return None
        self._start(slots)
        if not self._plan.is_waiting:
            self._plan.steady = frozenset(numbers)
        return self._finish(slots)

    def plan_all(self) -> ServicePlan:
        """Plan every slot."""
        service = self._service
        plan = self._plan
        groups = group_by_slot(service, self._view.tasks.by_service(service.id))
        slots = {key: self._slot(key, groups[key]) for key in sorted(groups)}
        if self._runs.is_idle:
            self._runs.plan_next(slots.values())
            last_run = [slot for slot in slots.values() if slot.head is not None]
            plan.survey = Survey(slots=slots.values(), wanted=last_run)
            return self._finish(slots.values())
        if service.job_status is not None:
            self._end_earlier_iterations(slots.values())
        frozen: list[Slot] = []
        if is_global(service):
            wanted, frozen = self._global_slots(slots)
        else:
            wanted = self._numbered_slots(slots)
        for slot in wanted:
            self._reinstate(slot)
        is_last = not any(slot.is_outdated for slot in wanted)
        for slot in (*wanted, *frozen):
            self._update.observe(slot, is_last=is_last)
        plan.status = self._update.failure(wanted)
        if plan.status is not None:
            # Stop here, so that no further task gets a spec that is about to be rolled back.
            plan.survey = Survey(
                slots=slots.values(), wanted=wanted, frozen=frozen, is_failing=True
            )
            return plan
        for slot in wanted:
            self._maintain(slot)
        for slot in frozen:
            self._maintain(slot, replaces=False)
        if not is_global(service):
            wanted += self._add_slots(slots, wanted)
        involved = wanted + [slot for slot in frozen if self._is_postponed(slot)]
        handover = Handover(
            self._view, service, self._update, involved, self._now, start_first=self._start_first
        )
        handover.stop_predecessors(plan)
        self._roll(involved, handover)
        self._start([*wanted, *frozen])
        plan.survey = Survey(slots=slots.values(), wanted=wanted, frozen=frozen, involved=involved)
        if service.update_status is not None and service.job_status is None:
            plan.status = self._update_status(handover)
        if self._runs.is_running:
            self._runs.plan_end(slots.values(), awaits_nodes=self._awaits_nodes)
        if (
            service.spec.replicated is not None
            and len(wanted) == service.spec.replicated.replicas
            and not (self._update.is_active or plan.is_waiting)
            and not any(slot.is_outdated or slot.kept for slot in wanted)
        ):
            plan.steady = frozenset(slot.key.number for slot in wanted)
        return self._finish(slots.values())

    def _slot(self, key: SlotKey, tasks: list[Task]) -> Slot:
        slot = Slot(self._view, self._service, key, tasks)
        if self._is_sticky and (key.number or self._service.job_status is not None):
            slot.stick(self._homes.get(key.number))
        return slot

    def _start(self, slots: list[Slot]) -> None:
        Starter(
            view=self._view,
            service=self._service,
            plan=self._plan,
            now=self._now,
            chooser=lambda: self._chooser,
            start_first=self._start_first,
            may_prepare=not self._has_old_manager,
            fixed=addressing_of(self._service.spec).slots,
        ).run(slots)
        if self._start_first:
            for slot in slots:
                self._finish_drain(slot)

    def _finish(self, slots: Collection[Slot]) -> ServicePlan:
        self._plan.slots = [slot for slot in slots if slot.has_changed]
        self._plan.hides_nodes = self._has_old_manager
        return self._plan

    # Which slots a service has

    def _numbered_slots(self, slots: dict[SlotKey, Slot]) -> list[Slot]:
        """Return the existing slots that are to stay, and remove the others."""
        replicated = self._service.spec.replicated
        if replicated is None:
            return [slot for slot in slots.values() if slot.head is not None]
        used = [slot for slot in slots.values() if slot.head is not None and slot.key.number]
        if (unnumbered := slots.get(SlotKey(0, ""))) is not None:  # another scheduler's tasks
            unnumbered.remove(task for task in unnumbered.tasks if self._is_lost(task))
        if has_stable_slots(self._service.spec):
            for slot in used:
                if slot.key.number > replicated.replicas:
                    slot.remove(slot.tasks)
            return [slot for slot in used if slot.key.number <= replicated.replicas]
        if len(used) <= replicated.replicas:
            return used
        used.sort(key=lambda slot: not slot.is_running)
        seen: Counter[str] = Counter()
        ranks = {}
        for slot in used:
            head = slot.head
            node_id = head.node_id if head is not None else ""
            seen[node_id] += 1
            runs = any(
                task.status.state is TaskState.RUNNING
                and is_active(task)
                and not self._is_lost(task)
                for task in slot.tasks
            )
            ranks[slot.key] = not runs, not slot.is_occupied, not node_id, seen[node_id], slot.key
        if self._is_sticky:
            used.sort(key=lambda slot: slot.key)
        else:
            used.sort(key=lambda slot: ranks[slot.key])
        for slot in used[replicated.replicas :]:
            slot.remove(slot.tasks)
        return sorted(used[: replicated.replicas], key=lambda slot: slot.key)

    def _add_slots(self, slots: dict[SlotKey, Slot], used: list[Slot]) -> list[Slot]:
        """Add and return the missing slots of a service or job, using the lowest free numbers."""
        spec = self._service.spec
        first = 1
        taken = {slot.key.number for slot in used}
        if spec.replicated_job is not None:
            job = job_size(spec)
            occupied = sum(slot.is_occupied for slot in used)
            missing = min(job.completions - len(used), job.concurrent - occupied)
            # Compatibility with 0.1: it numbers a job's slots from 1, whereas Docker starts at 0.
            # An iteration keeps the numbering that it began with.
            starts_at_zero = 0 in taken if taken else not self._has_old_manager
            if starts_at_zero:
                first = 0
        else:
            replicas = spec.replicated.replicas if spec.replicated else 0
            missing = replicas - len(used)
        if missing <= 0:
            return []
        pending = sum(slot.head is not None and not is_assigned(slot.head) for slot in used)
        is_consecutive = has_stable_slots(spec) or spec.replicated_job is not None
        with_data = [] if is_consecutive else sorted(self._homes.keys() - taken)
        taken.update(with_data)
        free = chain(with_data, (number for number in count(first) if number not in taken))
        added = []
        for number in islice(free, max(min(missing, MAX_NEW_SLOTS - pending), 0)):
            key = SlotKey(number)
            if key not in slots:
                slots[key] = self._slot(key, [])
            self._fill(slots[key])
            added.append(slots[key])
        if 0 < len(added) < missing:
            self._plan.wake(self._now)
        return added

    def _global_slots(self, slots: dict[SlotKey, Slot]) -> tuple[list[Slot], list[Slot]]:
        """Return the wanted and the frozen slots of a global service, and vacate all others.

        A frozen slot keeps its task, but gets no new one.
        """
        runtime = runtime_of(self._service.spec.task)
        nodes = [node for node in self._view.nodes if not _is_gone(node) and self._allows(node)]
        able = {node.id for node in nodes if can_run(node.description, runtime)}
        wanted = []
        frozen = []
        for node in nodes:
            key = SlotKey(node_id=node.id)
            if (
                node.spec.availability is NodeAvailability.PAUSE
                or is_disconnected(node)
                # If no node can run the service, create pending tasks to show why.
                or (able and node.id not in able)
                or not is_well_formed(self._service.spec.task.placement)
            ):
                if key in slots:
                    frozen.append(slots[key])
            else:
                if key not in slots:
                    slots[key] = self._slot(key, [])
                wanted.append(slots[key])
        present = {node.id for node in nodes}
        for slot in slots.values():
            if slot.key.node_id not in present:
                self._vacate(slot)
        return wanted, frozen

    def _vacate(self, slot: Slot) -> None:
        """Stop the tasks of a global service on a node that is drained, excluded or removed.

        A node that is only down keeps the tasks that it was told to run.
        """
        for task in filter(is_active, slot.tasks):
            if self._is_stranded(task) and self._allows(self._view.nodes.require(task.node_id)):
                if task is slot.head:
                    slot.is_stranded = True
                    slot.remember(vacated=True)
            elif (task.desired_state < TaskState.RUNNING and is_live(task)) or not is_assigned(
                task
            ):
                slot.remove([task])  # it never started
            elif task is not slot.head:
                slot.retire(task)
            elif not has_completed_job(task):
                slot.change(task, desired_state=TaskState.SHUTDOWN)
                slot.remember(vacated=slot.state.vacated or is_live(task))

    def _end_earlier_iterations(self, slots: Collection[Slot]) -> None:
        keeps_history = not is_global(self._service)
        for slot in slots:
            for task in slot.tasks:
                if is_current(self._service, task):
                    continue
                if keeps_history and task.status.state > TaskState.RUNNING:
                    slot.change(task, slot_state=None)
                else:
                    slot.remove([task])

    # One slot

    def _fill(self, slot: Slot) -> None:
        slot.add_task(self._first_state)

    def _reinstate(self, slot: Slot) -> None:
        """Return to a kept task whose replacement has not started, and is no longer wanted.

        Either the task's node is back, or a resumed update is going to make a new attempt.
        """
        head = slot.head
        if head is None or _is_started(head) or has_completed_job(head):
            return
        for task in slot.tasks:
            if task is head or not is_active(task):
                continue
            was_lost = task.slot_state is not None and task.slot_state.vacated
            is_back = was_lost and (
                has_completed_job(task) or (is_live(task) and not self._is_lost(task))
            )
            is_retried = self._update.must_retry(slot) and self._is_serving(task)
            if (is_back and task.id == slot.state.moved_task) or is_retried:
                node = self._view.nodes.get(task.node_id)
                slot.revert_to(task, is_outdated=not is_current(self._service, task, node))
                return

    def _end_return_grace(self, slot: Slot, head: Task) -> None:
        """Trust a task's status again once its node has been back for long enough."""
        node = self._view.nodes.get(head.node_id)
        returned_at = 0 if node is None else self._returned_at(node)
        if abs(self._now - returned_at) < RETURN_GRACE:  # the clock may have been set back
            self._plan.wake(returned_at + RETURN_GRACE)
        else:
            slot.remember(vacated=False)

    def _maintain(self, slot: Slot, *, replaces: bool = True) -> None:
        """Replace a slot's current task if it has ended or must move, and stop its predecessors."""
        head = slot.head
        if head is None:
            if replaces:
                self._fill(slot)
            return
        if len(slot.tasks) > 1:
            self._retire_others(slot, head)
        if slot.state.evicted_task:
            self._explain_eviction(slot)
        if has_completed_job(head):
            if slot.state.vacated:
                self._end_return_grace(slot, head)
            return
        if is_active(head) and head.status.state <= TaskState.RUNNING:
            if not is_assigned(head):
                if replaces and (slot.is_outdated or self._would_start_too_early(slot, head)):
                    self._replace(slot, head, slot.state)
                return
            is_at_home = slot.home in {"", head.node_id}
            if self._must_leave(head):
                slot.state = replace(slot.state, evicted_task=head.id)
            elif is_at_home and not self._is_lost(head):
                if slot.state.vacated:
                    self._end_return_grace(slot, head)
                return
        self._end_head(slot, head, replaces=replaces)

    def _would_start_too_early(self, slot: Slot, head: Task) -> bool:
        """Return whether a task must wait for a kept one, but was created under start-first."""
        must_wait = slot.kept is not None and not self._start_first
        return must_wait and head.desired_state is TaskState.RUNNING

    def _end_head(self, slot: Slot, head: Task, *, replaces: bool) -> None:
        """Replace a current task that has ended or must move, or leave its slot without one."""
        state = self._successor(slot, head) if replaces else None
        if state is not None:
            self._restart(slot, head, state)
            return
        if replaces and self._update.revives(slot, head) and not self._is_stranded(head):
            self._replace(slot, head, SlotState())
            return
        is_updating = slot.state.update is not None and slot.state.settled_at is None
        if replaces and is_updating:
            slot.state = replace(slot.state, settled_at=self._now)  # no task will run here
        elif slot.kept is None and self._is_stranded(head):
            slot.is_stranded = True
            slot.remember(vacated=True)
            return
        if is_active(head) or head.slot_state is not None:
            slot.change(head, desired_state=TaskState.SHUTDOWN, slot_state=slot.state)

    def _successor(self, slot: Slot, head: Task) -> SlotState | None:
        """Return the slot's state for its next task, or None if no restart is allowed."""
        if ended_by_itself(head) and not slot.state.vacated:
            if self._runs.gives_up(head, slot.state):
                return None
            state = after_restart(head, slot.state, self._now)
            if state is None and self._start_first and self._update.keeps_trying(slot, head):
                return after_backoff(head, slot.state)
            return state
        policy = restart_policy_of(head.spec)
        has_started = head.desired_state >= TaskState.RUNNING
        if not policy.after_failure and has_started and not slot.is_outdated:
            return None
        if is_active(head) and head.status.state is TaskState.SHUTDOWN:  # its node stopped it
            if has_engine_outage(self._view.nodes.get(head.node_id)):  # Treat it as down.
                return slot.state
            return replace(slot.state, start_at=delay_start(head, slot.state) + policy.delay)
        return slot.state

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
        may_be_running = self._is_serving(head) or self._is_stranded(head)
        is_restored = self._update.is_active and _has_newer_head(slot, head)
        if slot.is_outdated or (is_restored and may_be_running):
            is_under_way = state.paced and state.settled_at is None
            first = self._update.first_state(paced=is_under_way or not is_active(head))
            state = replace(
                first,
                start_at=state.start_at,
                evicted_task=state.evicted_task,
                moved_task=state.moved_task,
            )
        elif is_restored:
            # The kept task has just ended. The rollback is not complete until its successor runs.
            state = replace(state, update=self._first_state.update, settled_at=None, failed_task="")
        if self._is_serving(head) and self._may_linger(head):
            slot.change(head, slot_state=None)
            state = replace(state, moved_task=head.id)
        elif slot.kept is None and self._is_stranded(head) and self._may_keep(slot, head):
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
        if self._start_first:
            may_stay = not self._update.has_taken_over(head)
        else:
            may_stay = not _is_started(head)
        for task in slot.tasks:
            if task is head or task.id in slot.changes or task.desired_state >= TaskState.REMOVE:
                continue
            if may_stay and slot.kept is None and self._may_keep(slot, task):
                slot.kept = task
            elif (is_active(task) or task.slot_state is not None) and not has_completed_job(task):
                slot.retire(task)

    def _finish_drain(self, slot: Slot) -> None:
        """Stop a task on a drained node if no replacement is on its way."""
        for task in slot.tasks:
            if is_active(slot.planned(task)) and is_live(task) and self._may_linger(task):
                head = slot.head
                has_node = slot.new.node_id if slot.new else head and is_assigned(head)
                if not (slot.is_occupied and (has_node or self._awaits_nodes)):
                    slot.retire(task)

    def _explain_eviction(self, slot: Slot) -> None:
        """Show an evicted task as rejected, as Docker does, but only once it has really stopped."""
        task = self._view.tasks.get(slot.state.evicted_task)
        if task is not None and is_live(task):
            return
        if task is not None and task.status.state is TaskState.SHUTDOWN:
            node = self._view.nodes.get(task.node_id)
            error = "assigned node no longer meets constraints"
            if node is not None and (shortage := _shortage(node, task)):
                error += f": it {shortage}"
            status = replace(
                task.status,
                state=TaskState.REJECTED,
                message="task rejected by constraint enforcer",
                err=error,
            )
            slot.change(task, status=status)
        slot.remember(evicted_task="")

    # Updates

    def _update_status(self, handover: Handover) -> UpdateStatus | None:
        """Return the update's new status if it has completed, or its message has changed."""
        service = self._service
        survey = self._plan.survey
        awaited = awaited_node(self._view, survey.involved)
        completed = None if awaited else self._update.completion(survey.involved, self._plan)
        if completed is None:
            survey.obstacle = awaited or handover.obstacle()
        else:
            ending = left_out(self._view, survey.slots)
            if is_global(service) and not (ending or survey.wanted or survey.frozen):
                ending = " without a task, because no available node meets the constraints"
            message = completed.message + ending
            service = replace(service, update_status=replace(completed, message=message))
        survey.old_version = find_old_version(self._view, service, survey, self._now)
        status = Update(service, self._now).explained(survey.obstacle, survey.old_version)
        return None if status == self._service.update_status else status

    def _is_postponed(self, slot: Slot) -> bool:
        """Return whether a frozen slot has a task that an update must count, and wait for.

        As in Docker, an update leaves out the nodes that are paused.
        """
        node = self._view.nodes.require(slot.key.node_id)
        is_paused = node.spec.availability is NodeAvailability.PAUSE
        has_process = any(task.status.state is TaskState.RUNNING for task in slot.tasks)
        is_involved = has_process or (slot.is_occupied and not slot.is_outdated)
        return is_disconnected(node) and not is_paused and is_involved

    def _roll(self, slots: list[Slot], handover: Handover) -> None:
        """Update as many outdated slots as the parallelism allows, starting with idle ones."""
        outdated = [slot for slot in slots if slot.is_outdated and self._may_update(slot)]
        if not outdated:
            return
        outdated.sort(
            key=lambda slot: (slot.is_running, not slot.state.vacated, not self._is_reachable(slot))
        )
        # Count the slots that an earlier update took down and whose nodes have not reconnected.
        stalled = 0
        for slot in slots:
            is_under_way = slot.state.paced and slot.state.settled_at is None
            if (
                is_under_way
                and slot.is_outdated
                and slot.is_occupied
                and not self._may_update(slot)
            ):
                stalled += 1
        room = repair_room = self._update.room(slots, self._plan) - stalled
        if not self._start_first:
            # Slots that wait for a broken one must not keep it from being repaired.
            not_waiting = [slot for slot in slots if slot.kept is None or slot.is_outdated]
            repair_room = self._update.room(not_waiting, self._plan) - stalled
        for updated, slot in enumerate(outdated):
            is_serving = handover.is_serving(slot)
            if updated >= (room if is_serving else repair_room):
                break
            if is_serving and not self._start_first and not handover.reserve(slot):
                break
            self._update_slot(slot)

    def _update_slot(self, slot: Slot) -> None:
        slot.kept = None
        for task in slot.tasks:
            if slot.kept is None and self._may_keep(slot, slot.planned(task)):
                slot.kept = task
            elif is_active(task) or task.slot_state is not None:
                slot.retire(task)
        if slot.move_to and slot.head is not None:
            slot.change(slot.head, slot_state=None)
            slot.add_task(self._update.moved_state(slot.state, slot.head.id))
        else:
            slot.add_task(self._update.first_state(paced=True))

    def _may_update(self, slot: Slot) -> bool:
        if not slot.is_occupied and not self._update.is_active:
            return False  # only an update restarts a slot that has finished
        # The slot of a global service can be updated only while its node is reachable.
        return not slot.key.node_id or self._is_reachable(slot)

    # Nodes

    def _is_reachable(self, slot: Slot) -> bool:
        node = self._view.nodes.get(slot.head.node_id) if slot.head else None
        return meaning_of(node).takes_orders

    def _is_serving(self, task: Task) -> bool:
        return (
            is_active(task)
            and task.status.state is TaskState.RUNNING
            and (not self._is_lost(task) or self._may_linger(task))
            and not self._must_leave(task)
        )

    def _is_stranded(self, task: Task) -> bool:
        """Return whether a task may still be running while its node or its engine is down.

        Tasks on a drained node do not count.
        """
        node = self._view.nodes.get(task.node_id)
        return (
            _is_started(task)
            and node is not None
            and (not meaning_of(node).runs_tasks or has_lost_engine(node, task))
            and node.spec.availability is not NodeAvailability.DRAIN
            and self._can_hand_over
        )

    def _may_keep(self, slot: Slot, task: Task) -> bool:
        """Return whether a task may keep running until its replacement can take over."""
        if self._is_stranded(task):
            return slot.home in {"", task.node_id}
        if not self._is_serving(task):
            return False
        if self._start_first:
            return True
        node = self._view.nodes.require(task.node_id)
        if runs_first_release(node) and task in self._view.tasks.reserving(node.id):
            return False  # its replacement cannot be prepared while it holds ports or resources
        return self._can_hand_over

    def _may_linger(self, task: Task) -> bool:
        """Return whether a task may stay on its drained node until its replacement is running."""
        node = self._view.nodes.get(task.node_id)
        return (
            self._start_first
            and node is not None
            and node.spec.availability is NodeAvailability.DRAIN
            and meaning_of(node).runs_tasks
            and self._service.spec.replicated is not None
            and not (self._is_sticky or self._has_old_manager)
        )

    def _is_lost(self, task: Task) -> bool:
        """Return whether a task's node is removed, down or drained, or has lost its engine."""
        node = self._view.nodes.get(task.node_id)
        return node is None or _is_gone(node) or self._is_stranded(task)

    def _allows(self, node: Node) -> bool:
        """Return whether the service's constraints let its tasks stay on a node."""
        if node.id not in self._satisfied:
            placement = self._service.spec.task.placement
            self._satisfied[node.id] = satisfies(placement, node) or not is_well_formed(placement)
        return self._satisfied[node.id]

    def _must_leave(self, task: Task) -> bool:
        """Return whether a task must be evicted from its node.

        That is the case if the node no longer meets the task's constraints, offers its devices, or
        has enough resources for it.
        """
        node = self._view.nodes.get(task.node_id)
        if node is None or _is_gone(node) or node.spec.availability is NodeAvailability.PAUSE:
            return False
        if _shortage(node, task):
            return True
        if self._allows(node):
            return False
        # New constraints apply as the rolling update proceeds.
        is_updating = self._update.is_active or self._update.is_paused
        return not (is_updating and satisfies(task.spec.placement, node))


def _shortage(node: Node, task: Task) -> str:
    """Describe what a node no longer provides for a task; empty if nothing is missing."""
    if has_lost_access(node.description, task):
        return why_not_offered(node.description, task.service_annotations.labels) or ""
    if task.spec.resources and node.description and node.description.resources:
        reserved = replace(resources_of(task.spec).reservations, generic=())
        if Capacity(node, ()).select(reserved) is None:
            return "has less CPU or memory than the task reserves"
    return ""


def _has_newer_head(slot: Slot, head: Task) -> bool:
    """Return whether a task that is newer than ``head`` has been the slot's current one."""
    created_at = head.meta.created_at or 0
    return any(task.slot_state and (task.meta.created_at or 0) > created_at for task in slot.tasks)


def _is_gone(node: Node) -> bool:
    return not meaning_of(node).runs_tasks or node.spec.availability is NodeAvailability.DRAIN


def _is_started(task: Task) -> bool:
    """Return whether a task's node was told to run it, and has not reported its end."""
    return task.desired_state is TaskState.RUNNING and is_live(task)
