"""Guesses the report of a rollout from a service and its tasks, as Docker's API shows them.

Compatibility with Docker, and with 0.5 and earlier: their managers report no rollouts. The guess
knows no times of retries, and names a node only if the update's message does.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Final

from swarm.compat_messages import split_obstacle, split_warnings
from swarm.contract import SCHEDULER_LABEL
from swarm.errors import NotFoundError
from swarm.model import TaskState, TaskStatus
from swarm.reports.rollout import (
    RolloutKind,
    RolloutPhase,
    RolloutReport,
    RolloutWait,
    SlotPhase,
    SlotReport,
    TaskReport,
    WaitCause,
    latest,
    monitoring,
    most_important,
)
from swarm.specs import DEFAULT_MONITOR, DEFAULT_RESTART_DELAY
from swarmctl.cli.api import Api, path
from swarmctl.cli.printing.output import Row

RETRY_MARGIN: Final = 65 * 10**9
"""Nanoseconds beyond the restart delay within which a scheduler replaces a task, if it ever does.

After that, a global service that runs elsewhere is assumed to exclude the node.
"""

_OWN_ENDS: Final = frozenset({TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED})

_State = tuple[SlotPhase, RolloutWait | None]


def read_guess(api: Api, service_id: str) -> RolloutReport:
    """Return a guess at a service's report. Raise NotFoundError if it does not exist."""
    selection = {"service": [service_id]}
    current, tasks = api.get(
        path("tasks", filters=selection | {"_up-to-date": ["true"]}),
        path("tasks", filters=selection),
    )
    # Read the service last: a rollback in between would make the old tasks look up to date.
    services = api.get(path("services", status=1, filters={"id": [service_id]}))
    if not services:
        raise NotFoundError(f"service {service_id} not found")
    return guess_report(services[0], current, tasks, time.time_ns())


def guess_report(
    service: Row, current: Sequence[Row], tasks: Sequence[Row], now: int
) -> RolloutReport:
    """Return a guess at the report of a service, given its up-to-date tasks and all its tasks."""
    return _Guess(service, current, tasks, now).report()


class _Guess:
    """Builds a single report for one service."""

    def __init__(
        self, service: Row, current: Sequence[Row], tasks: Sequence[Row], now: int
    ) -> None:
        self._service = service
        self._now = now
        self._spec = service["Spec"]
        self._update = service.get("UpdateStatus") or {}
        self._job = service.get("JobStatus") or {}
        self._policy = self._spec["TaskTemplate"].get("RestartPolicy", {})
        mode, self._size = next(iter(self._spec["Mode"].items()))
        self._is_job = mode.endswith("Job")
        self._is_global = mode.startswith("Global")
        if self._is_job:
            iteration = self._job.get("JobIteration")
            current = tasks = [task for task in tasks if task.get("JobIteration") == iteration]
        self._current = {task["ID"] for task in current}
        self._tasks = list({task["ID"]: task for task in (*current, *tasks)}.values())

    def report(self) -> RolloutReport:
        slots = tuple(self._slots())
        goal = SlotPhase.COMPLETED if self._is_job else SlotPhase.RUNNING
        ready = sum(slot.phase is goal for slot in slots)
        if not self._is_job:  # The managers' count leaves out the tasks on nodes that are down.
            ready = min(ready, self._service["ServiceStatus"]["RunningTasks"])
        warnings: set[str] = set()
        for slot in slots:
            if slot.task is not None and slot.task.is_current:
                warnings.update(split_warnings(slot.task.status.message)[1])
        report = RolloutReport(
            service_id=self._service["ID"],
            name=self._spec["Name"],
            time=self._now,
            kind=self._kind(),
            wanted=self._wanted(slots),
            ready=ready,
            wait=most_important(slot.wait for slot in slots),
            slots=slots,
            message=self._update.get("Message", ""),
            warnings=tuple(sorted(warnings)),
        )
        return self._judge_job(report) if self._is_job else self._judge_service(report)

    def _kind(self) -> RolloutKind:
        if self._is_job:
            return RolloutKind.SCHEDULE if self._update else RolloutKind.RUN
        if not self._update:
            return RolloutKind.NONE
        is_rollback = self._update.get("State", "").startswith("rollback")
        return RolloutKind.ROLLBACK if is_rollback else RolloutKind.UPDATE

    def _wanted(self, slots: Sequence[SlotReport]) -> int:
        if self._is_job:
            return int(self._size.get("TotalCompletions", len(slots)))
        desired = int(self._service["ServiceStatus"]["DesiredTasks"])
        if not self._is_global:
            return desired
        # For a global service, DesiredTasks omits the slots that wait for a restart or have been
        # given up, so add them. Slots on nodes that are down are omitted too, and stay uncounted.
        uncounted = {SlotPhase.RETRYING, SlotPhase.GIVEN_UP}
        return desired + sum(slot.phase in uncounted for slot in slots)

    def _judge_job(self, report: RolloutReport) -> RolloutReport:
        job = self._job
        if job.get("Running"):
            return report
        if job.get("LastError"):
            message = report.message or f"the run {job['LastResult']}: {job['LastError']}"
            return replace(report, phase=RolloutPhase.FAILED, message=message)
        if self._is_ready(report):
            return replace(report, phase=RolloutPhase.COMPLETE)
        ended = {SlotPhase.COMPLETED, SlotPhase.GIVEN_UP}
        if report.has_given_up and all(slot.phase in ended for slot in report.slots):
            return replace(report, phase=RolloutPhase.FAILED)
        return report

    def _judge_service(self, report: RolloutReport) -> RolloutReport:
        state = self._update.get("State", "")
        if state in {"paused", "rollback_paused"}:
            return replace(report, phase=RolloutPhase.PAUSED, wait=None)
        if state in {"updating", "rollback_started"}:
            _, obstacle = split_obstacle(report.message)
            wait = RolloutWait(WaitCause.REPLICA, obstacle) if obstacle else report.wait
            return replace(report, phase=RolloutPhase.UPDATING, wait=wait)
        if not self._is_ready(report):
            return replace(report, phase=RolloutPhase.FAILED) if report.has_given_up else report
        monitor = self._spec.get("UpdateConfig", {}).get("Monitor") or DEFAULT_MONITOR
        running = [slot for slot in report.slots if slot.phase is SlotPhase.RUNNING]
        wait = monitoring(running, monitor, self._now)
        if self._has_surplus(report):
            wait = RolloutWait(WaitCause.STOP, "waiting for an old task to stop")
        phase = RolloutPhase.COMPLETE if wait is None else RolloutPhase.SETTLING
        return replace(report, phase=phase, wait=wait)

    def _is_ready(self, report: RolloutReport) -> bool:
        # The tasks of a global service, and thus their number, appear a moment after it is created.
        return report.ready >= report.wanted and bool(report.wanted or not self._is_global)

    def _has_surplus(self, report: RolloutReport) -> bool:
        tasks = map(self._describe, self._tasks)
        running = sum(task.is_current and task.status.state is TaskState.RUNNING for task in tasks)
        return bool(min(running, self._service["ServiceStatus"]["RunningTasks"]) > report.wanted)

    def _slots(self) -> Iterator[SlotReport]:
        groups: dict[tuple[int, str], list[Row]] = {}
        for task in self._tasks:
            if task["DesiredState"] == "remove":
                continue
            key = (0, task.get("NodeID", "")) if self._is_global else (task.get("Slot", 0), "")
            if not (self._is_global or self._is_job or task.get("Slot")):
                key = 0, task["ID"]  # an external scheduler need not number its tasks
            groups.setdefault(key, []).append(task)
        for (number, place), tasks in sorted(groups.items()):
            slot = self._slot(tasks)
            if slot is not None:
                yield replace(slot, number=number, node_id=place if self._is_global else "")

    def _slot(self, rows: Sequence[Row]) -> SlotReport | None:
        rows = sorted(rows, key=lambda row: _time(row["CreatedAt"]))
        tasks = [self._describe(row) for row in rows]
        ended = [task for task in tasks if task.status.state in _OWN_ENDS]
        if self._is_job:
            for task in ended:
                if task.status.state is TaskState.COMPLETE:
                    return SlotReport(phase=SlotPhase.COMPLETED, task=task)
        live = [self._describe(row) for row in rows if _is_live(row)]
        current = [task for task in live if task.is_current]
        if live and (current or not tasks[-1].is_current):
            head = (current or live)[-1]
            state: _State | None = _live_state(head)
        else:
            head = tasks[-1]
            state = self._ended_state(head, [task for task in ended if task.is_current])
        if state is None:
            return None
        phase, wait = state
        return SlotReport(phase=phase, wait=wait, task=head, failure=latest(ended))

    def _ended_state(self, head: TaskReport, failures: Sequence[TaskReport]) -> _State | None:
        """Return the state of a slot that has no live task, or None if it is no longer in use."""
        has_failed = head.status.state in _OWN_ENDS
        if self._is_global and not self._is_job:
            delay = self._policy.get("Delay", DEFAULT_RESTART_DELAY)
            is_history = self._now - head.time > delay + RETRY_MARGIN
            if not has_failed or (is_history and self._service["ServiceStatus"]["DesiredTasks"]):
                return None
        if not head.is_current or SCHEDULER_LABEL in (self._spec.get("Labels") or {}):
            return SlotPhase.OUTDATED, None
        if self._is_last_attempt(head, failures):
            return SlotPhase.GIVEN_UP, None
        if not has_failed:
            return None if self._is_global else (SlotPhase.STARTING, None)
        return SlotPhase.RETRYING, RolloutWait(WaitCause.RESTART_DELAY, "waiting for a restart")

    def _is_last_attempt(self, head: TaskReport, failures: Sequence[TaskReport]) -> bool:
        condition = self._policy.get("Condition", "any")
        if condition == "none":
            return True
        if condition == "on-failure" and head.status.state is TaskState.COMPLETE:
            return True
        window = self._policy.get("Window")
        recent = [task for task in failures if not window or task.time > head.time - window]
        return bool(0 < self._policy.get("MaxAttempts", 0) < len(recent))

    def _describe(self, task: Row) -> TaskReport:
        status = task["Status"]
        return TaskReport(
            id=task["ID"],
            node_id=task.get("NodeID", ""),
            status=TaskStatus(
                state=TaskState[status["State"].upper()],
                message=status.get("Message", ""),
                err=status.get("Err", ""),
                applied_at=_time(task["UpdatedAt"]),
            ),
            is_current=task["ID"] in self._current,
        )


def _live_state(task: TaskReport) -> _State:
    status = task.status
    if not task.is_current:
        return SlotPhase.OUTDATED, None
    if status.state is TaskState.RUNNING:
        return SlotPhase.RUNNING, None
    if status.state is TaskState.PENDING and status.err:
        return SlotPhase.BLOCKED, RolloutWait(WaitCause.PLACEMENT, status.err)
    if status.state is TaskState.PREPARING:
        return SlotPhase.STARTING, RolloutWait(WaitCause.IMAGE, status.message or "preparing")
    return SlotPhase.STARTING, None


def _is_live(task: Row) -> bool:
    has_ended = TaskState[task["Status"]["State"].upper()] > TaskState.RUNNING
    return not has_ended and task["DesiredState"] != "shutdown"


def _time(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 10**6) * 1000
