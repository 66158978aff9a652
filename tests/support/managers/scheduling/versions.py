"""The rules for failed updates, which come from comparing random histories with Docker."""

from __future__ import annotations

from collections import defaultdict

from support.managers.scheduling.agents import SHORT_RUN
from support.managers.scheduling.moves import RACE
from swarm.model import Node, NodeState, Service, Task, TaskState, UpdateState
from swarm.util.durations import SECOND

ABANDONED = "a prepared task never replaces the old version"
UNREPORTED = "an old version serves, and the update does not say so"
OUTDATED_REPORT = "an update names an old version that is gone"
SKIPPED = "a short program is not run in every slot"
LEFT_DOWN = "a rollback leaves a slot down without an attempt"
PREMATURE = "a rollback is complete before a revived slot has run"
SPREADS = "an update begins a serving slot after it has failed"
CRASH_SPREADS = "an update begins an idle slot after a crash"

RUNNING = TaskState.RUNNING
_ACTIVE = {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}
_PAUSED = {UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED}
_OWN_ENDS = {TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED}


def _slot_of(task):
    return task.service_id, task.slot or task.node_id


def _state(service):
    return service.update_status.state if service.update_status else None


def _serves(task):
    return task.status.state is task.desired_state is RUNNING


class VersionRules:
    """Checks which version a failed update leaves in each slot, and what it says about that."""

    def __init__(self, world, checker, is_same):
        self._world = world
        self._checker = checker
        self._is_same = is_same
        self._changed = defaultdict(int)
        """When each service, or one of its tasks, last changed."""
        self._nodes_changed = 0
        self._outlasted = defaultdict(int)
        """When a short program last outlasted the monitoring period in each slot."""
        self._down = {}
        """The slots of each service in which no task has been wanted or run since its rollback."""
        self._revived = {}
        """The slots of each service that its last rollback found down with the restored spec."""
        self._restart_due = {}
        """When an ended task of each slot was last retired after any delay that it had to await."""

    def has_outlasted(self, task):
        """Whether a short program has succeeded after the monitoring period."""
        revision = self._world.revision_of(task.spec)
        has_finished = revision.behaviour == "finishes" and task.status.state is TaskState.COMPLETE
        return has_finished and revision.monitor * 1000 < SHORT_RUN

    def has_successor_finished(self, task):
        return self._outlasted[_slot_of(task)] > task.meta.created_at

    def check(self, old, new):
        now = self._world.now()
        if isinstance(new, Node) and (not old or (old.spec, old.status) != (new.spec, new.status)):
            self._nodes_changed = now
        elif isinstance(new, Service):
            self._changed[new.id] = now
            if old and old.update_status and old.update_status.state in _ACTIVE:
                self._check_pause(new)
                self._check_rollback(new)
            if _state(new) is UpdateState.ROLLBACK_STARTED and old.spec != new.spec:
                self._down[new.id] = {
                    slot
                    for slot, tasks in self._slots(new).items()
                    if all(task.desired_state > RUNNING for task in tasks)
                }
            if _state(new) is UpdateState.ROLLBACK_STARTED:
                self._note_revived(old, new)
        elif isinstance(new, Task):
            self._changed[new.service_id] = now
            if old and old.status.state < new.status.state and self.has_outlasted(new):
                self._outlasted[_slot_of(new)] = now
            if old and old.status.state < new.status.state >= RUNNING >= new.desired_state:
                self._down.get(new.service_id, set()).discard(_slot_of(new))
            if old and old.desired_state <= RUNNING < new.desired_state and self._is_due(new):
                self._restart_due[_slot_of(new)] = now
            service = self._world.store.view.services.get(new.service_id)
            if old is None and service and self._is_undisturbed(service):
                self._check_beginning(service, new)

    def _note_revived(self, old, service):
        is_same_rollback = _state(old) is UpdateState.ROLLBACK_STARTED and (
            old.update_status.started_at == service.update_status.started_at
        )
        if not is_same_rollback:
            self._revived[service.id] = {
                slot
                for slot, tasks in self._slots(service).items()
                if all(task.desired_state > RUNNING for task in tasks)
                and not self._is_old(service, max(tasks, key=lambda task: task.meta.created_at))
            }

    def _is_due(self, task):
        """Whether a task has ended by itself, and its restart policy replaces it by now."""
        policy, state = self._world.revision_of(task.spec), task.status.state
        if state not in _OWN_ENDS or policy.condition == "none":
            return False
        if state is TaskState.REJECTED:
            return self._world.now() >= task.status.applied_at + policy.delay * SECOND
        return state is TaskState.FAILED or policy.condition == "any"

    def _is_undisturbed(self, service):
        """Whether no user or node has interfered with a service's update."""
        status = service.update_status
        if status is None or service.job_status or self._world.agents.cut_off:
            return False
        return max(self._checker.last_action, self._nodes_changed + RACE) <= status.started_at

    def _slots(self, service):
        slots = defaultdict(list)
        for task in self._world.store.view.tasks.by_service(service.id):
            if task.desired_state < TaskState.REMOVE:
                slots[_slot_of(task)].append(task)
        return slots

    def _is_old(self, service, task):
        return not self._is_same(task.spec, service.spec.task)

    def _check_pause(self, service):
        revision = self._world.revision_of(service.spec.task)
        if not self._is_undisturbed(service) or service.update_status.state not in _PAUSED:
            return
        if revision.behaviour != "finishes" or revision.update_delay or not service.spec.replicated:
            return
        tasks = self._world.store.view.tasks.by_service(service.id)
        old = {task.status.state for task in tasks if self._is_old(service, task)}
        new = {task.status.state for task in tasks if not self._is_old(service, task)}
        gets_to_run = all(TaskState.ASSIGNED <= state <= TaskState.COMPLETE for state in new)
        if old == {TaskState.COMPLETE} and gets_to_run:
            for slot, history in self._slots(service).items():
                is_skipped = all(self._is_old(service, task) for task in history)
                self._checker.require(not is_skipped, SKIPPED, slot)

    def _check_rollback(self, service):
        status = service.update_status
        if not self._is_undisturbed(service) or status.state is not UpdateState.ROLLBACK_COMPLETED:
            return
        slots = self._slots(service)
        for slot in self._checker.wanted_slots(service) & slots.keys():
            is_down = all(
                task.status.state > TaskState.COMPLETE and task.meta.created_at < status.started_at
                for task in slots[slot]
            )
            is_retried = any(task.desired_state <= RUNNING for task in slots[slot])
            self._checker.require(is_retried or not is_down, LEFT_DOWN, slot)
            is_revived = is_retried and slot in self._down.get(service.id, ())
            self._checker.require(not is_revived, PREMATURE, slot)

    def _check_beginning(self, service, task):
        """With strict settings, a release that never runs gets no further than its first slot."""
        revision = self._world.revision_of(service.spec.task)
        is_strict = revision.action != "continue" and not revision.ratio
        exits_early = revision.behaviour == "finishes" and revision.monitor * 1000 > SHORT_RUN
        never_runs = exits_early or revision.behaviour in {"rejected", "fails to start"}
        if not (is_strict and never_runs) or self._world.agents.is_calm:
            return
        started_at = service.update_status.started_at
        slots = self._slots(service)
        own = [other for other in slots.pop(_slot_of(task), ()) if other.id != task.id]
        is_first = not task.slot_state.restarts and all(self._is_old(service, it) for it in own)
        if not is_first or task.meta.created_at <= started_at + RACE:
            return
        is_rollback = _state(service) is UpdateState.ROLLBACK_STARTED
        unwatched = self._revived[service.id] if is_rollback else ()
        ended = [
            other.status
            for slot, tasks in slots.items()
            if slot not in unwatched
            for other in tasks
            if other.meta.created_at >= started_at and other.status.state in _OWN_ENDS
        ]
        settled = [end for end in ended if end.applied_at < task.meta.created_at - RACE]
        if any(map(_serves, own)):
            # Docker's workers report a short program as running, so the next slot races its exit.
            failures = settled if self._world.agents.workers else ended
            self._checker.require(not failures, SPREADS, task.id)
        elif own and not is_rollback:
            # The restart of an old task has the new spec, even if the update is paused.
            is_restart = self._restart_due.get(_slot_of(task)) == self._world.now()
            has_crashed = any(end.state is not TaskState.COMPLETE for end in settled)
            self._checker.require(is_restart or not has_crashed, CRASH_SPREADS, task.id)

    def check_reported(self):
        """Check the message of each update that has ended, unless something has just changed."""
        view = self._world.store.view
        for service in view.services:
            status = service.update_status
            if status is None or status.state in _ACTIVE or service.job_status:
                continue
            if self._world.now() - max(self._changed[service.id], self._nodes_changed) < 2 * SECOND:
                continue
            is_named = "an old version still runs" in status.message
            serving = list(filter(_serves, view.tasks.by_service(service.id)))
            if all(task.spec == service.spec.task for task in serving):
                self._checker.require(not is_named, OUTDATED_REPORT, status.message)
            for tasks in self._slots(service).values():
                has_failed = any(
                    task.spec == service.spec.task
                    and task.status.state in _OWN_ENDS
                    and task.meta.created_at >= status.started_at
                    for task in tasks
                )
                if self._serves_old(service, tasks) and (has_failed or status.state in _PAUSED):
                    self._checker.counts["reported old versions"] += 1
                    self._checker.require(is_named, UNREPORTED, status.message)

    def _serves_old(self, service, tasks):
        nodes = self._world.store.view.nodes
        return any(
            _serves(task)
            and self._is_old(service, task)
            and nodes.require(task.node_id).status.state is NodeState.READY
            for task in tasks
        )

    def check_at_rest(self):
        """Check, long after the last action, that no prepared task waits while all slots serve."""
        self.check_reported()
        nodes = self._world.store.view.nodes
        for service in self._world.store.view.services:
            slots = self._slots(service).values()
            if not all(any(map(_serves, tasks)) for tasks in slots):
                continue
            for task in self._world.store.view.tasks.by_service(service.id):
                is_prepared = task.status.state is task.desired_state is TaskState.READY
                if is_prepared and task.spec == service.spec.task:
                    is_frozen = not task.slot and nodes.require(task.node_id).spec.availability
                    self._checker.require(is_frozen, ABANDONED, task.id)
