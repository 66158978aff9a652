"""Reports a service's rollout, from a plan that is never committed. This module does no I/O.

The planner is a function of the store, so the report needs no state of its own, and says what the
scheduler is going to do. ``docs/reference/faults.md`` states what each value promises.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from manager.cluster.services import UpdateKind, has_external_scheduler
from manager.cluster.tasks import (
    ended_by_itself,
    has_completed_job,
    is_active,
    is_assigned,
    is_current,
    is_live,
    is_on_down_node,
    may_be_running,
)
from manager.scheduler.plan import Survey
from manager.scheduler.planner import plan_service
from manager.scheduler.restarts import has_finished
from manager.scheduler.rolling import NO_NODE_WAIT
from manager.scheduler.slot_report import SCHEDULER_WAIT, SlotReporter, State
from manager.scheduler.slots import Slot, group_by_slot, is_global
from manager.scheduler.updates import Update
from manager.store import View
from swarm.docker.jobs import job_size
from swarm.model import JobStatus, Service, Task, TaskState, UpdateState
from swarm.reports.job_health import is_scheduled
from swarm.reports.rollout import (
    RolloutKind,
    RolloutPhase,
    RolloutReport,
    RolloutWait,
    SlotPhase,
    SlotReport,
    WaitCause,
    monitor_wait,
    monitoring,
    most_important,
)
from swarm.specs import update_config_of
from swarm.status_messages import split_warnings

_EXTERNAL_WAIT: Final = RolloutWait(
    WaitCause.EXTERNAL_SCHEDULER, "waiting for an external scheduler"
)
_ENDED: Final = frozenset({SlotPhase.COMPLETED, SlotPhase.GIVEN_UP})

_Progress = tuple[RolloutPhase, RolloutWait | None]


def report_rollout(view: View, service: Service, now: int) -> RolloutReport:
    """Return how far a service is from its spec, and what it waits for."""
    return _Reporter(view, service, now).report()


class _Reporter:
    """Builds a single report for one service."""

    def __init__(self, view: View, service: Service, now: int) -> None:
        self._view = view
        self._service = service
        self._now = now
        self._update = Update(service, now)
        self._slots = SlotReporter(view=view, service=service, update=self._update, now=now)
        self._tasks = view.tasks.by_service(service.id)
        self._is_job = service.job_status is not None

    def report(self) -> RolloutReport:
        if has_external_scheduler(self._view, self._service):
            report = self._count(tuple(self._external_slots()))
            phase, wait = self._external_progress(report)
        elif self._service.stopped:
            survey = plan_service(self._view, self._service, self._now).survey
            report = self._count(tuple(map(self._stopped_slot, survey.wanted)))
            wait = self._stop_wait(self._tasks)
            phase = RolloutPhase.STOPPED if wait is None else RolloutPhase.STOPPING
        else:
            survey = plan_service(self._view, self._service, self._now).survey
            report = self._count(tuple(self._planned_slots(survey)))
            report = replace(report, old_version=survey.old_version)
            phase, wait = self._progress(report, survey)
        return replace(report, phase=phase, wait=wait)

    def _count(self, slots: tuple[SlotReport, ...]) -> RolloutReport:
        """Return a report that lacks only its phase and its wait."""
        goals = {SlotPhase.COMPLETED} if self._is_job else {SlotPhase.RUNNING, SlotPhase.COMPLETED}
        warnings: set[str] = set()
        for slot in slots:
            if slot.task is not None and slot.task.is_current:
                warnings.update(split_warnings(slot.task.status.message)[1])
        return RolloutReport(
            service_id=self._service.id,
            name=self._service.spec.annotations.name,
            time=self._now,
            kind=self._kind(),
            wanted=self._wanted(slots),
            ready=sum(slot.phase in goals for slot in slots),
            slots=slots,
            message=self._message(),
            warnings=tuple(sorted(warnings)),
        )

    def _kind(self) -> RolloutKind:
        status = self._service.update_status
        if self._is_job:
            return RolloutKind.RUN if status is None else RolloutKind.SCHEDULE
        if status is None:
            return RolloutKind.NONE
        if status.state is UpdateState.ROLLBACK_COMPLETED:
            return RolloutKind.ROLLBACK
        return RolloutKind[UpdateKind.of(self._service).name]

    def _wanted(self, slots: Sequence[SlotReport]) -> int:
        spec = self._service.spec
        job = self._service.job_status
        if job is not None and is_scheduled(job) and job.last_execution is None:
            return 0
        if is_global(self._service):
            return len(slots)
        return spec.replicated.replicas if spec.replicated else job_size(spec).completions

    def _message(self) -> str:
        job = self._service.job_status
        if self._service.update_status is not None:
            return self._service.update_status.message
        if job is not None and job.last_error and not job.running:
            return f"the run {job.last_result}: {job.last_error}"
        return ""

    # Services of the built-in scheduler

    def _stopped_slot(self, slot: Slot) -> SlotReport:
        state: State = SlotPhase.STOPPED, self._stop_wait(slot.tasks)
        head = slot.head
        if head is not None and not slot.is_outdated:
            if has_completed_job(head) or has_finished(self._service, head):
                state = SlotPhase.COMPLETED, None
            elif self._is_job and ended_by_itself(head) and not is_active(head):
                state = SlotPhase.GIVEN_UP, None
        return self._slots.describe(slot.key, head, slot.tasks, state)

    def _stop_wait(self, tasks: Sequence[Task]) -> RolloutWait | None:
        """Return the wait for the tasks of a stopped service that may still run, if any."""
        live = (task for task in tasks if is_live(task) and task.node_id in self._view.nodes)
        return most_important(map(self._slots.stopping, live))

    def _planned_slots(self, survey: Survey) -> Iterator[SlotReport]:
        def describe(slot: Slot, state: State) -> SlotReport:
            return self._slots.describe(slot.key, slot.head, slot.tasks, state)

        for slot in survey.wanted:
            state = self._slots.planned(slot)
            if survey.is_failing and state[0] not in {SlotPhase.RUNNING, SlotPhase.OUTDATED}:
                state = SlotPhase.STARTING, SCHEDULER_WAIT  # The slot is not planned yet.
            yield describe(slot, state)
        for slot in survey.frozen:
            if slot.head is not None and (slot.is_occupied or self._is_job):
                yield describe(slot, self._slots.frozen(slot, slot.head))
        for slot in survey.vacated if self._is_job else ():
            if slot.head is not None and (slot.is_stranded or has_completed_job(slot.head)):
                yield describe(slot, self._slots.planned(slot))

    def _progress(self, report: RolloutReport, survey: Survey) -> _Progress:
        job = self._service.job_status
        wait = most_important(slot.wait for slot in report.slots)
        if job is not None and is_scheduled(job):
            return _scheduled_progress(job, wait)
        if self._update.is_paused:
            return RolloutPhase.PAUSED, None
        if self._update.is_active:
            wait = most_important((wait, self._pause_of_update(survey)))
            return RolloutPhase.UPDATING, survey.obstacle or wait or SCHEDULER_WAIT
        if is_global(self._service) and not report.wanted:
            return RolloutPhase.CONVERGING, NO_NODE_WAIT
        if report.ready >= report.wanted:
            planned: list[Task] = []
            for slot in survey.slots:
                planned += map(slot.planned, slot.tasks)
            return self._settling(report, planned)
        if self._is_job:  # its other slots run on after a failure
            has_failed = all(slot.phase in _ENDED for slot in report.slots)
        else:
            has_failed = report.has_given_up
        return (RolloutPhase.FAILED, None) if has_failed else (RolloutPhase.CONVERGING, wait)

    def _pause_of_update(self, survey: Survey) -> RolloutWait | None:
        """Return the delay or the monitoring period that an update is in, if any."""
        slots = survey.involved
        if any(slot.is_outdated for slot in slots):
            until = self._update.delay_end(slots)
            text = "waiting for the update delay"
            return None if until is None else RolloutWait(WaitCause.UPDATE_DELAY, text, until)
        if task := self._update.undecided_exit(slots):
            text = f"waiting for the exit code of task {task.id}, whose process has ended"
            return RolloutWait(WaitCause.STOP, text)
        until = self._update.monitor_end(slots)
        return monitor_wait(until) if until is not None and until > self._now else None

    def _settling(self, report: RolloutReport, tasks: Sequence[Task]) -> _Progress:
        """Return the progress of a service whose slots are all ready."""
        if self._is_job:
            return RolloutPhase.COMPLETE, None
        monitor = update_config_of(self._service.spec).monitor
        running = [slot for slot in report.slots if slot.phase is SlotPhase.RUNNING]
        waits = [monitoring(running, monitor, self._now)]
        for task in tasks:
            is_stopping = task.status.state is TaskState.RUNNING and not is_active(task)
            if is_stopping and may_be_running(self._view, task) and self._is_current(task):
                waits.append(self._slots.stopping(task))
        wait = most_important(waits)
        return RolloutPhase.COMPLETE if wait is None else RolloutPhase.SETTLING, wait

    def _is_current(self, task: Task) -> bool:
        return is_current(self._service, task, self._view.nodes.get(task.node_id))

    # Services of external schedulers, whose plans are unknown

    def _external_slots(self) -> Iterator[SlotReport]:
        """Describe each task that should run, and each numbered slot that has lost its task."""
        for key, tasks in sorted(group_by_slot(self._service, self._tasks).items()):
            history = [task for task in tasks if task.desired_state < TaskState.REMOVE]
            heads = [task for task in history if self._is_in_use(task)]
            for task in heads:
                yield self._slots.describe(key, task, history, self._external_state(task))
            if key.number and not heads and any(map(ended_by_itself, history)):
                yield self._slots.describe(key, None, history, (SlotPhase.BLOCKED, _EXTERNAL_WAIT))

    def _is_in_use(self, task: Task) -> bool:
        if self._is_job and not self._is_current(task):
            return False
        is_under_way = is_active(task) and task.status.state <= TaskState.RUNNING
        return has_completed_job(task) or (is_under_way and not is_on_down_node(self._view, task))

    def _external_state(self, task: Task) -> State:
        if has_completed_job(task):
            return SlotPhase.COMPLETED, None
        if not self._is_current(task):
            return SlotPhase.OUTDATED, _EXTERNAL_WAIT
        if not is_assigned(task) or task.desired_state < TaskState.RUNNING:
            return SlotPhase.BLOCKED, _EXTERNAL_WAIT
        return self._slots.observed(task)

    def _external_progress(self, report: RolloutReport) -> _Progress:
        """Judge by the tasks alone: nothing completes the update status of such a service."""
        is_outdated = any(slot.phase is SlotPhase.OUTDATED for slot in report.slots)
        is_empty = is_global(self._service) and not report.wanted
        has_surplus = report.ready > report.wanted and not self._is_job
        if report.ready >= report.wanted and not (is_outdated or is_empty or has_surplus):
            return self._settling(report, self._tasks)
        wait = most_important(slot.wait for slot in report.slots) or _EXTERNAL_WAIT
        return RolloutPhase.UPDATING if is_outdated else RolloutPhase.CONVERGING, wait


def _scheduled_progress(job: JobStatus, wait: RolloutWait | None) -> _Progress:
    """Return the progress of a scheduled job's latest run, which ends when its status says so."""
    if job.running:
        return RolloutPhase.CONVERGING, wait
    text = "its schedule is paused" if job.paused else "waiting for its next run"
    phase = RolloutPhase.FAILED if job.last_error else RolloutPhase.COMPLETE
    return phase, RolloutWait(WaitCause.SCHEDULE, text, job.next_execution)
