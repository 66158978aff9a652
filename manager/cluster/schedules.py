"""Jobs that run on a schedule.

The time of the next run is stored in the job, and the transaction that starts a run replaces it. So every run happens
once, whichever manager leads.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from swarm.contract import SCHEDULE_LABEL, TIMEZONE_LABEL
from swarm.cron import SECOND, next_time
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import JobStatus, ServiceSpec, Version

RETRY_PAUSE: Final = 60 * SECOND
"""After a manager could not evaluate a schedule."""


def check_schedule(spec: ServiceSpec) -> None:
    """Check the labels of a service against the rest of its spec."""
    labels = spec.annotations.labels
    if SCHEDULE_LABEL not in labels:
        return
    if spec.replicated_job is None and spec.global_job is None:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL}: only jobs can have a schedule; use the mode replicated-job or global-job"
        )


def requirements(spec: ServiceSpec) -> Iterator[tuple[Feature, str]]:
    if SCHEDULE_LABEL in spec.annotations.labels:
        yield Feature.SCHEDULING, f"label {SCHEDULE_LABEL}"


def next_run(spec: ServiceSpec, after: int) -> int:
    """Return the first time of a job's schedule after a given one, or raise InvalidArgumentError."""
    return next_time(*_schedule(spec), after)


def first_status(spec: ServiceSpec, now: int) -> JobStatus:
    """Return the status of a new job: it runs at once, unless it has a schedule."""
    if SCHEDULE_LABEL in spec.annotations.labels:
        return JobStatus(next_execution=next_run(spec, now))
    return JobStatus(last_execution=now)


def after_update(status: JobStatus, old: ServiceSpec, new: ServiceSpec, now: int) -> JobStatus:
    """Return the status of an updated job: it runs again at once, unless it has a schedule and is not forced to."""
    labels = new.annotations.labels
    # An earlier release may have stored a label that never was a schedule.
    is_unreadable = status.next_execution is None and not _is_readable(new)
    if SCHEDULE_LABEL not in labels or is_unreadable:
        return JobStatus(job_iteration=_following(status), last_execution=now)
    if status.next_execution is None:  # its last run without a schedule may not be over
        status = replace(status, running=True, next_execution=next_run(new, now))
    elif _schedule(old) != _schedule(new):
        status = replace(status, next_execution=next_run(new, now))
    return _started(status, now) if new.task.force_update > old.task.force_update else status


def start_run(status: JobStatus, spec: ServiceSpec, now: int) -> JobStatus:
    """Return the status of a job whose time has come. One run stands for all that were missed."""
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


def _started(status: JobStatus, now: int) -> JobStatus:
    # The first run keeps the iteration for which ``docker service create`` waits.
    iteration = status.job_iteration if status.last_execution is None else _following(status)
    return replace(status, job_iteration=iteration, last_execution=now, running=True)


def _following(status: JobStatus) -> Version:
    return Version(index=status.job_iteration.index + 1)


def _schedule(spec: ServiceSpec) -> tuple[str, str]:
    labels = spec.annotations.labels
    return labels.get(SCHEDULE_LABEL, ""), labels.get(TIMEZONE_LABEL, "UTC")
