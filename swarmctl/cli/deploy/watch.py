"""Decides whether a deployed service runs its new version, is on its way, or has failed."""

from __future__ import annotations

import copy
import math
from collections.abc import Collection
from dataclasses import replace
from typing import Final, NamedTuple

from swarm.contract import SCHEDULE_LABEL
from swarm.docker.convert import Json
from swarm.errors import NotFoundError, PreconditionError
from swarm.model import TaskState
from swarm.reports.rollout import (
    RolloutKind,
    RolloutPhase,
    RolloutReport,
    SlotPhase,
    SlotReport,
    TaskReport,
    latest,
    monitoring,
    most_important,
)
from swarm.specs import DEFAULT_MONITOR, RestartPolicy
from swarm.status_messages import kept_clause
from swarm.util.durations import SECOND
from swarmctl.cli.api import Api, path
from swarmctl.cli.services.rollouts import (
    check_viable,
    describe_progress,
    read_rollout,
    with_old_version,
)

MAX_FAILURES: Final = 4
"""Failures of one replica that fail a deployment. Applications often exit until a peer is up."""

CRASH_DELAYS: Final = 7
"""For how many restart delays a replica with unlimited attempts may crash in any case."""

_LATE: Final = 2 * SECOND
"""A task that counts as running this long after it became healthy may not be listening yet.

Nodes wait a little longer than this for a port to open, and then take the task for a worker.
"""


class Reading(NamedTuple):
    """The scheduler's report on a service, and the service as it was stored right afterwards."""

    report: RolloutReport
    service: Json


def read_service(api: Api, service_id: str) -> Reading:
    """Raises PreconditionError if the service does not exist."""
    try:
        return Reading(read_rollout(api, service_id), api.get(path("services", service_id)))
    except NotFoundError:
        raise PreconditionError("the service was removed") from None


class Watch:
    """Follows the scheduler's reports on one service during a deployment.

    Args:
        submitted: the service as it was stored by the deployment, or found unchanged.
        resumes: whether replicas may recover from the failures that have paused an update.
        is_ahead: whether it was submitted before its dependencies were ready. If a replica then
            fails for good, the service is started once more when they are.

    Attributes:
        service_id: the service's ID.
        is_excused: whether crashes are tolerated for now. The caller sets it.
        has_dependencies: whether its dependencies are ready. The caller sets it.
        text: the service's progress.
        has_started: whether a container of the new version has started.
        is_failing: whether a replica of the new version has failed, and does not run again yet.
        silent_seconds: the age of the newest running task that may not be listening; else infinite.
        is_ready: whether all its tasks run the new version, or have completed.
        is_done: whether it has also been ready for its monitoring period.
        has_recovered: whether its update is paused, and can now be resumed.
        suspect: the task that best explains a failure or a delay, if any.
    """

    def __init__(self, submitted: Json, *, resumes: bool = False, is_ahead: bool = False) -> None:
        self._resumes = resumes
        self._is_ahead = is_ahead
        self._second_start: Json | None = None
        """The spec that starts the service once more, until the managers have stored it."""
        self.is_excused = False
        self.has_dependencies = True
        self.has_started = False
        self.is_failing = False
        self.silent_seconds = math.inf
        self.has_recovered = False
        self.text = ""
        self.is_ready = False
        self.is_done = False
        self.suspect: TaskReport | None = None
        self.service_id: str = submitted["ID"]
        self._spec = submitted["Spec"]
        self._seen: set[str] | None = None
        """The IDs of the known failed tasks. Those in the first report do not count."""
        self._failures: dict[tuple[int, str], dict[str, TaskReport]] = {}
        """The failed tasks of each slot, by ID."""

    @property
    def keeps_failing(self) -> bool:
        """Whether a replica has failed often enough to end the deployment."""
        return any(self._are_too_many(failures.values()) for failures in self._failures.values())

    def forget_crashes(self) -> None:
        """Count anew, because a service has come up that the replicas may have been missing."""
        for failures in self._failures.values():
            for task in list(failures.values()):
                if task.status.state is not TaskState.REJECTED:
                    del failures[task.id]

    def act_on(self, reading: Reading, api: Api) -> None:
        """Take in a reading, and resume or restart the service if due. Raises as ``observe``."""
        report, service = reading
        spec = service["Spec"]
        if spec != self._spec:  # The change may be newer than the report.
            report = read_service(api, self.service_id).report
        self.observe(report, spec)
        if self.has_recovered or (self._second_start and self.has_dependencies):
            version = service["Version"]["Index"]
            target = path("services", self.service_id, "update", version=version, policyChecked=1)
            api.call("POST", target, self._second_start or spec)

    def observe(self, report: RolloutReport, spec: Json) -> None:
        """Take in a report, and the spec that it is about.

        Raises:
            PreconditionError: the new version has failed.
        """
        self.is_ready = self.is_done = self.has_recovered = False
        if report.is_stopped:
            raise PreconditionError("something else has stopped the service")
        if report.is_job and SCHEDULE_LABEL in self._spec["Labels"]:
            self.text = "scheduled"
            self.is_ready = self.is_done = True
            return
        if spec == self._second_start:
            self._spec, self._second_start, self._is_ahead = spec, None, False
            self.forget_crashes()
        if spec != self._spec:
            self._handle_other_spec(report)
            return
        # The spec is the wanted one, even if an earlier rollback has restored it.
        monitor = spec.get("UpdateConfig", {}).get("Monitor") or DEFAULT_MONITOR
        may_recover = self._resumes and _may_recover(report)
        if not spec.get("EndpointSpec", {}).get("Ports"):  # Otherwise, clients expect a server.
            report = _accept_finished(report, monitor)
        self.text = describe_progress(report)
        self.suspect = _find_suspect(report)
        self.has_started |= any(map(_has_started, report.slots))
        self.is_failing = report.last_failure is not None
        self.silent_seconds = _silent_seconds(report)
        if self._is_ahead and any(map(_has_run_in_vain, report.slots)):
            self._second_start = copy.deepcopy(spec)
            template = self._second_start["TaskTemplate"]
            template["ForceUpdate"] = template.get("ForceUpdate", 0) + 1
            self.text = "stopped; it starts once more when its dependencies are ready"
            self._count_failures(report, is_excused=True)
            return
        if may_recover and report.phase is RolloutPhase.PAUSED:
            self.has_recovered = _has_recovered(report, monitor)
        else:
            check_viable(report)
        if not report.is_job:  # A job's restart policy has a limit.
            self._count_failures(report, is_excused=self.is_excused)
        self.is_ready = report.phase in {RolloutPhase.SETTLING, RolloutPhase.COMPLETE}
        self.is_done = report.phase is RolloutPhase.COMPLETE

    def _handle_other_spec(self, report: RolloutReport) -> None:
        if report.kind is not RolloutKind.ROLLBACK:
            self.suspect = None
            raise PreconditionError("something else changed the service during the deployment")
        # The tasks that caused the rollback are no longer current.
        failures = [slot.failure for slot in report.slots]
        causes = [task for task in failures if task is not None and not task.is_current]
        self.suspect = latest(causes) or self.suspect
        if report.phase is RolloutPhase.PAUSED:
            raise PreconditionError("the update failed, and so did its rollback")
        if report.phase is not RolloutPhase.UPDATING:
            raise PreconditionError(
                f"the update failed, and was rolled back{kept_clause(report.message)}"
            )
        self.text = "rolling back"

    def _count_failures(self, report: RolloutReport, *, is_excused: bool) -> None:
        if self._seen is None:
            self._seen = {slot.failure.id for slot in report.slots if slot.failure is not None}
        for slot in report.slots:
            task = slot.failure
            if task is None or not task.is_current or task.id in self._seen:
                continue
            self._seen.add(task.id)
            failures = self._failures.setdefault((slot.number, slot.node_id), {})
            failures[task.id] = task
            has_run = any(
                other.status.state is not TaskState.REJECTED for other in failures.values()
            )
            if self._are_too_many(failures.values()) and not (has_run and is_excused):
                self.suspect = task
                verb = "stopped" if has_run else "failed to start"
                reason = f"a replica has {verb} {len(failures)} times"
                raise PreconditionError(with_old_version(reason, report))

    def _are_too_many(self, failures: Collection[TaskReport]) -> bool:
        return len(failures) >= MAX_FAILURES and not self._may_await_peer(failures)

    def _may_await_peer(self, failures: Collection[TaskReport]) -> bool:
        """Return whether a replica has crashed for so short a time that a peer may be starting."""
        policy = self._spec["TaskTemplate"].get("RestartPolicy", {})
        has_crashed = any(task.status.state is TaskState.FAILED for task in failures)
        if policy.get("MaxAttempts") or not has_crashed:
            return False
        times = [task.time for task in failures]
        delay: int = policy.get("Delay", RestartPolicy().delay)
        return max(times) - min(times) < CRASH_DELAYS * delay


def _count(report: RolloutReport, phase: SlotPhase) -> int:
    return sum(slot.phase is phase for slot in report.slots)


def _has_run(task: TaskReport | None) -> bool:
    """Return whether a task has the new version, and its node has started its container."""
    states = {TaskState.STARTING, TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED}
    return task is not None and task.is_current and task.status.state in states


def _has_started(slot: SlotReport) -> bool:
    return _has_run(slot.task) or _has_run(slot.failure)


def _has_run_in_vain(slot: SlotReport) -> bool:
    return slot.phase is SlotPhase.GIVEN_UP and _has_run(slot.task)


def _silent_seconds(report: RolloutReport) -> float:
    running = [slot.task for slot in report.slots if slot.task and slot.phase is SlotPhase.RUNNING]
    late = [task for task in running if task.time - (task.status.healthy_at or task.time) >= _LATE]
    return min(((report.time - task.time) / SECOND for task in late), default=math.inf)


def _may_recover(report: RolloutReport) -> bool:
    """Return whether the failed slots of a paused update are likely to run after a restart.

    A rejected task, as for a missing image, is not waiting for a peer.
    """
    failures = [slot.failure for slot in report.slots if slot.failure and slot.failure.is_current]
    was_rejected = any(task.status.state is TaskState.REJECTED for task in failures)
    return not was_rejected and not report.has_given_up


def _has_recovered(report: RolloutReport, monitor: int) -> bool:
    """Return whether every failed slot has since run the new version for ``monitor``."""
    working = {SlotPhase.RUNNING, SlotPhase.COMPLETED}
    failed = [slot for slot in report.slots if slot.failure and slot.failure.is_current]
    if not report.ready or any(slot.phase not in working for slot in failed):
        return False
    running = [slot for slot in report.slots if slot.phase is SlotPhase.RUNNING]
    return monitoring(running, monitor, report.time) is None


def _has_finished(slot: SlotReport) -> bool:
    """Return whether a slot's new version has exited with status 0, and is not restarted."""
    task = slot.task
    has_succeeded = task is not None and task.is_current and task.status.state is TaskState.COMPLETE
    return has_succeeded and slot.phase is SlotPhase.GIVEN_UP


def _accept_finished(report: RolloutReport, monitor: int) -> RolloutReport:
    """Count the slots that have finished as ready, because Compose allows one-off services.

    Unless the service has the label ``overswarm.may-finish``, the managers take them for failures,
    which may even have paused the update.
    """
    if report.is_job or not any(map(_has_finished, report.slots)):
        return report
    slots = tuple(
        replace(slot, phase=SlotPhase.COMPLETED, failure=None) if _has_finished(slot) else slot
        for slot in report.slots
    )
    report = replace(
        report, slots=slots, ready=report.ready + sum(map(_has_finished, report.slots))
    )
    if report.phase is RolloutPhase.UPDATING or report.has_given_up:
        return report
    if report.phase is RolloutPhase.PAUSED:
        has_failed = any(slot.failure and slot.failure.is_current for slot in slots)
        if has_failed or _count(report, SlotPhase.OUTDATED):
            return report
    if report.ready < report.wanted:
        wait = most_important(slot.wait for slot in slots)
        return replace(report, phase=RolloutPhase.CONVERGING, wait=wait)
    running = [slot for slot in slots if slot.phase is SlotPhase.RUNNING]
    wait = monitoring(running, monitor, report.time)
    phase = RolloutPhase.COMPLETE if wait is None else RolloutPhase.SETTLING
    return replace(report, phase=phase, wait=wait)


def _find_suspect(report: RolloutReport) -> TaskReport | None:
    """Return the task that best explains why a service is not complete."""

    def tasks_in(*phases: SlotPhase) -> list[TaskReport]:
        return [slot.task for slot in report.slots if slot.task and slot.phase in phases]

    failures = [slot.failure for slot in report.slots if slot.failure and slot.failure.is_current]
    return (
        latest(tasks_in(SlotPhase.GIVEN_UP))
        or report.last_failure
        or (latest(failures) if report.phase is RolloutPhase.PAUSED else None)
        or latest(tasks_in(SlotPhase.BLOCKED, SlotPhase.RETRYING, SlotPhase.STARTING))
        or latest(failures)
        or latest(tasks_in(SlotPhase.RUNNING))
    )
