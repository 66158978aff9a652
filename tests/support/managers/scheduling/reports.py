"""Checks the scheduler's reports against what the nodes run, and against what happens next.

A report predicts only what happens if nobody interferes. A change of the service or of a node
therefore cancels the predictions.
"""

from __future__ import annotations

from dataclasses import dataclass

from manager.scheduler.report import report_rollout
from support.managers.scheduling.checks import SLACK, Checker, is_same
from support.managers.scheduling.services import MS
from swarm.model import Cluster, Node, NodeState, Service, Task, TaskState, UpdateState
from swarm.reports.rollout import (
    OBSTACLES,
    RolloutKind,
    RolloutPhase,
    RolloutReport,
    SlotPhase,
    WaitCause,
)

NOT_FINAL = "a slot that was reported as ended gets a task"
EARLY = "a reported wait ends early"
LATE = "a reported wait does not end"
UNTRUE = "a report differs from the tasks"
SILENT = "a report names no wait"
STUCK = "a report expects progress, but there is none"

_AT_REST = {RolloutPhase.COMPLETE, RolloutPhase.FAILED, RolloutPhase.PAUSED}
_ENDED = {SlotPhase.GIVEN_UP, SlotPhase.COMPLETED}
_ACTIVE = {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}
_COMPLETED = {UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED}


@dataclass(slots=True)
class _Prediction:
    """The latest report on a service."""

    service: Service
    report: RolloutReport


def _state(service):
    return service.update_status.state if service.update_status else None


def _is_in(slot, task):
    if slot.node_id:
        return slot.node_id in {task.node_id, task.slot_state and task.slot_state.node_id}
    return task.slot == slot.number


class ReportChecker(Checker):
    """Adds the rules for reports, which are made after every commit."""

    def __init__(self, world):
        super().__init__(world)
        self._predictions = {}

    def check(self, changes):
        super().check(changes)
        affected = set()
        for change in changes:
            old, new = change.old, change.new
            if isinstance(change.item, Task):
                affected.add(change.item.service_id)
                if new is not None:
                    self._check_task(old, new)
            elif isinstance(change.item, Service):
                affected.add(change.item.id)
                self._check_service(old, new)
                self._predictions.pop(change.item.id, None)
            elif isinstance(new, Cluster | Node) and not self._is_only_busy(old, new):
                affected.update(service.id for service in self._view.services)
                self._predictions.clear()
        for service_id in affected:
            self._report(service_id)

    def check_converged(self):
        super().check_converged()
        for service in self._view.services:
            report = report_rollout(self._view, service, self._world.now())
            is_blocked = report.wait is not None and report.wait.cause in OBSTACLES
            self.require(report.phase in _AT_REST or is_blocked, STUCK, report)

    @staticmethod
    def _is_only_busy(old, new):
        return isinstance(old, Node) and old.certificate != new.certificate

    # Making reports

    def _report(self, service_id):
        service = self._view.services.get(service_id)
        if service is None:
            return
        now = self._world.now()
        report = report_rollout(self._view, service, now)
        self.counts["reports"] += 1
        self._check_present(service, report)
        prediction = self._predictions[service_id] = _Prediction(service, report)
        waits = [report.wait, *(slot.wait for slot in report.slots)]
        ends = {wait.until for wait in waits if wait and wait.cause is not WaitCause.SCHEDULE}
        if report.wait is not None and report.wait.cause is WaitCause.SCHEDULER:
            ends.add(now)
        if ends := ends - {None}:
            delay = (min(ends) + 2 * SLACK - now) // MS
            self._world.clock.after(delay, lambda: self._check_end(prediction))

    # What is true now

    def _check_present(self, service, report):
        tasks = self._view.tasks.by_service(service.id)
        for slot in report.slots:
            self.counts[f"slots reported {slot.phase.name.lower()}"] += 1
            task = slot.task and self._view.tasks.get(slot.task.id)
            if slot.phase is SlotPhase.RUNNING:
                node = self._view.nodes.require(task.node_id)
                runs = task.status.state is task.desired_state is TaskState.RUNNING
                is_current = report.is_job or is_same(task.spec, service.spec.task)
                is_up = node.status.state is not NodeState.DOWN
                self.require(runs and is_current and is_up, UNTRUE, slot)
            elif slot.phase is SlotPhase.COMPLETED:
                is_current = task.job_iteration == service.job_status.job_iteration
                self.require(is_current and task.status.state is TaskState.COMPLETE, UNTRUE, slot)
            elif slot.phase is not SlotPhase.GIVEN_UP:
                self.require(slot.wait is not None, SILENT, slot)
        if report.phase not in _AT_REST and not report.is_job:
            self.require(report.wait is not None, SILENT, report)
        if report.phase is RolloutPhase.COMPLETE and not report.is_job:
            self._check_complete(service, report, tasks)
        is_updating = _state(service) in _ACTIVE
        self.require((report.phase is RolloutPhase.UPDATING) == is_updating, UNTRUE, report)

    def _check_complete(self, service, report, tasks):
        monitor = self._world.revision_of(service.spec.task).monitor * 1000 * MS
        stable = [
            task
            for task in tasks
            if task.status.state is task.desired_state is TaskState.RUNNING
            and is_same(task.spec, service.spec.task)
            and task.status.applied_at + monitor <= report.time
        ]
        wanted = service.spec.replicated.replicas if service.spec.replicated else report.wanted
        self.require(len(stable) >= wanted == report.ready, UNTRUE, report)

    # What happens next

    def _valid(self, service_id):
        """Return the latest prediction, unless a plan from before it may still be committed."""
        prediction = self._predictions.get(service_id)
        if prediction is None or self._world.now() - self.last_action <= SLACK:
            return None
        return prediction

    def _check_task(self, old, new):
        prediction = self._valid(new.service_id)
        is_started = new.desired_state is TaskState.RUNNING and (
            old is None or old.desired_state < TaskState.RUNNING
        )
        if prediction is None or not (old is None or is_started):
            return
        report = prediction.report
        if report.is_job and report.phase in _AT_REST:
            self.require(False, NOT_FINAL, report)
        for slot in report.slots:
            if not _is_in(slot, new):
                continue
            self.require(slot.phase not in _ENDED, NOT_FINAL, slot)
            # An update does not wait for the restart delay of the task that it replaces.
            is_updated = slot.task is not None and not slot.task.is_current
            if slot.phase is SlotPhase.RETRYING and is_started and not is_updated:
                self.counts["predicted restarts"] += 1
                self.require(self._world.now() >= slot.wait.until, EARLY, slot)
            if slot.phase is SlotPhase.OUTDATED and report.wait and old is None:
                is_delayed = report.wait.cause is WaitCause.UPDATE_DELAY
                if is_delayed and new.slot_state.paced and self._is_all_serving(report):
                    self.counts["predicted update delays"] += 1
                    self.require(self._world.now() >= report.wait.until, EARLY, report)

    @staticmethod
    def _is_all_serving(report):
        return all(
            slot.task and slot.task.status.state is TaskState.RUNNING for slot in report.slots
        )

    def _check_service(self, old, new):
        prediction = self._valid((new or old).id)
        if prediction is None or new is None or old.spec != new.spec:
            return
        wait = prediction.report.wait
        has_completed = _state(old) in _ACTIVE and _state(new) in _COMPLETED
        if has_completed and wait is not None and wait.cause is WaitCause.MONITOR:
            self.counts["predicted completions"] += 1
            self.require(self._world.now() >= wait.until, EARLY, prediction.report)

    def _check_end(self, prediction):
        """Check that something has happened since the earliest end that a report named."""
        service_id = prediction.service.id
        if self._predictions.get(service_id) is not prediction:
            return
        old = prediction.report
        self._report(service_id)
        new = self._predictions[service_id].report
        self.counts["predicted ends of waits"] += 1
        if old.phase is RolloutPhase.SETTLING and old.wait.cause is WaitCause.MONITOR:
            self.require(new.phase is RolloutPhase.COMPLETE, LATE, old, new)
        now = self._world.now()
        for before, after in zip(old.slots, new.slots, strict=False):
            if before.phase is SlotPhase.RETRYING and before.wait.until < now - SLACK:
                self.require(after.phase is not SlotPhase.RETRYING, LATE, before, after)
        # Nothing was committed, so the wait must have given way to another one.
        if new.kind is not RolloutKind.SCHEDULE or new.phase not in _AT_REST:
            is_idle = new.wait is not None and new.wait.cause is WaitCause.SCHEDULER
            self.require(not is_idle, LATE, old, new)
