"""Computes the status and run times of scheduled jobs.

The time of the next run is stored in the job, and the transaction that starts a run replaces it. So
every run happens once, whichever manager leads.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from swarm.contract import PAUSED_LABEL, SCHEDULE_LABEL, TIMEOUT_LABEL, TIMEZONE_LABEL
from swarm.errors import InvalidArgumentError
from swarm.model import JobStatus, ServiceSpec, UpdateState, UpdateStatus, Version
from swarm.reports.job_health import COMPLETED, is_scheduled, last_success
from swarm.settings.cron import next_time
from swarm.settings.label_values import is_on, parse_time_limit
from swarm.util.durations import SECOND

MAX_ERROR: Final = 1024
"""Maximum length of the stored error message of a failed run, in characters."""

RETRY_PAUSE: Final = 60 * SECOND
"""Delay before retrying a schedule that could not be evaluated, in nanoseconds."""


def time_limit(spec: ServiceSpec) -> int | None:
    """Return the time limit for a job's run in nanoseconds, or None if it has no valid one."""
    try:
        return parse_time_limit(TIMEOUT_LABEL, spec.annotations.labels.get(TIMEOUT_LABEL, ""))
    except InvalidArgumentError:
        return None


def next_run(spec: ServiceSpec, after: int) -> int:
    """Return a job's first scheduled time after ``after``, or raise InvalidArgumentError."""
    return next_time(*_schedule(spec), after)


def first_status(spec: ServiceSpec, now: int) -> JobStatus:
    """Return the initial status of a job. A job without a schedule starts immediately."""
    if SCHEDULE_LABEL in spec.annotations.labels:
        return _rescheduled(JobStatus(), spec, now)
    return JobStatus(last_execution=now)


def after_update(status: JobStatus, old: ServiceSpec, new: ServiceSpec, now: int) -> JobStatus:
    """Return the status of a job after its spec has been updated.

    A job without a schedule runs again at once. A scheduled job does so only on a forced update.
    """
    labels = new.annotations.labels
    # Stored data: before 0.3, the label could have any value, and was no schedule.
    is_unreadable = not is_scheduled(status) and not _is_readable(new)
    if SCHEDULE_LABEL not in labels or is_unreadable:
        return JobStatus(job_iteration=_following(status), last_execution=now)
    if not is_scheduled(status):  # its last run without a schedule may not be over
        status = _rescheduled(replace(status, running=True), new, now)
    elif _schedule(old) != _schedule(new) or status.paused != is_on(labels, PAUSED_LABEL):
        status = _rescheduled(status, new, now)
    return _started(status, now) if new.task.force_update > old.task.force_update else status


def after_stop(status: JobStatus, spec: ServiceSpec, now: int) -> JobStatus:
    """Return the status of a stopped job as it starts.

    It does not make up for missed runs. An interrupted run continues, with a new time limit.
    """
    if not is_scheduled(status):
        return status
    if status.running:
        status = replace(status, last_execution=now)
    return _rescheduled(status, spec, now)


def update_status(status: JobStatus, now: int) -> UpdateStatus | None:
    """Return the update status of a job that is being created or updated.

    Clients wait for a job's tasks unless its update is complete, which it is if it starts no run.
    """
    if not is_scheduled(status) or status.last_execution == now:
        return None
    message = "the job's schedule is paused" if status.paused else "the job runs on its schedule"
    return UpdateStatus(
        state=UpdateState.COMPLETED, started_at=now, completed_at=now, message=message
    )


def start_run(status: JobStatus, spec: ServiceSpec, now: int) -> JobStatus:
    """Return the status of a job whose scheduled run starts now.

    A single run makes up for all missed ones.
    """
    try:
        following = next_run(spec, max(now, status.next_execution or 0))
    except InvalidArgumentError as error:  # this manager lacks the time zone
        return replace(
            status, next_execution=now + RETRY_PAUSE, last_result=f"not started: {error}"
        )
    return replace(_started(status, now), next_execution=following)


def _is_readable(spec: ServiceSpec) -> bool:
    try:
        return SCHEDULE_LABEL in spec.annotations.labels and next_run(spec, 0) > 0
    except InvalidArgumentError:
        return False


def end_run(status: JobStatus, *, completed: int, total: int, error: str, time: int) -> JobStatus:
    """Return the status of a job after a run has ended.

    ``error`` is recorded only if some tasks did not complete.
    """
    status = replace(status, running=False, last_finished=time, last_error="")
    if completed < total:
        result = f"failed: {completed} of {total} tasks completed"
        return replace(status, last_result=result, last_error=error[:MAX_ERROR])
    if not total:
        return replace(status, last_result="no task was run")
    return replace(status, last_result=COMPLETED, last_success=time)


def _rescheduled(status: JobStatus, spec: ServiceSpec, now: int) -> JobStatus:
    paused = is_on(spec.annotations.labels, PAUSED_LABEL)
    next_execution = None if paused else next_run(spec, now)
    return replace(status, paused=paused, next_execution=next_execution)


def _started(status: JobStatus, now: int) -> JobStatus:
    status = replace(status, last_success=last_success(status))
    # The first run keeps the iteration for which ``docker service create`` waits.
    iteration = status.job_iteration if status.last_execution is None else _following(status)
    return replace(status, job_iteration=iteration, last_execution=now, running=True)


def _following(status: JobStatus) -> Version:
    return Version(index=status.job_iteration.index + 1)


def _schedule(spec: ServiceSpec) -> tuple[str, str]:
    labels = spec.annotations.labels
    return labels.get(SCHEDULE_LABEL, ""), labels.get(TIMEZONE_LABEL, "UTC")
