"""Jobs that run on a schedule.

The time of the next run is stored in the job, and the transaction that starts a run replaces it. So every run happens
once, whichever manager leads.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from itertools import islice
from typing import Final

from swarm.contract import SCHEDULE_LABEL, TIMEZONE_LABEL
from swarm.errors import InvalidArgumentError
from swarm.features import Feature
from swarm.model import JobStatus, ServiceSpec, Version

SECOND: Final = 1_000_000_000
MAX_EXPRESSION: Final = 256

RETRY_PAUSE: Final = 60 * SECOND
"""After a manager could not evaluate a schedule."""

_MAX_REPEATED: Final = 3 * 3600
"""Matches, one per second, that can lie in the past after the clocks were set back."""


def check_schedule(spec: ServiceSpec) -> None:
    """Check the labels of a service against the rest of its spec."""
    labels = spec.annotations.labels
    if SCHEDULE_LABEL not in labels:
        return
    if spec.replicated_job is None and spec.global_job is None:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL}: only jobs can have a schedule; use the mode replicated-job or global-job"
        )
    next_run(spec, 0)


def requirements(spec: ServiceSpec) -> Iterator[tuple[Feature, str]]:
    if SCHEDULE_LABEL in spec.annotations.labels:
        yield Feature.SCHEDULING, f"label {SCHEDULE_LABEL}"


def next_run(spec: ServiceSpec, after: int) -> int:
    """Return the first time of a job's schedule after a given one, or raise InvalidArgumentError."""
    # Most swarms have no schedules, and need not load these.
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    from cronsim import CronSim, CronSimError

    expression, zone_name = _schedule(spec)
    try:
        zone = UTC if zone_name == "UTC" else ZoneInfo(zone_name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise InvalidArgumentError(
            f"label {TIMEZONE_LABEL}: unknown time zone {zone_name[:64]!r}; use a name such as"
            " Europe/Paris, and install tzdata on the managers"
        ) from error
    if len(expression) > MAX_EXPRESSION:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL} is longer than {MAX_EXPRESSION} characters"
        )
    try:
        matches = CronSim(expression, datetime.fromtimestamp(after // SECOND, zone))
    except (CronSimError, ValueError) as error:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL}: {expression!r} is not a cron expression ({str(error).lower()});"
            " for example, '30 2 * * *' is every day at 02:30"
        ) from error
    for match in islice(matches, _MAX_REPEATED):
        if (time := int(match.timestamp()) * SECOND) > after:
            return time
    raise InvalidArgumentError(f"label {SCHEDULE_LABEL}: {expression!r} matches no date")


def first_status(spec: ServiceSpec, now: int) -> JobStatus:
    """Return the status of a new job: it runs at once, unless it has a schedule."""
    if SCHEDULE_LABEL in spec.annotations.labels:
        return JobStatus(next_execution=next_run(spec, now))
    return JobStatus(last_execution=now)


def after_update(status: JobStatus, old: ServiceSpec, new: ServiceSpec, now: int) -> JobStatus:
    """Return the status of an updated job: it runs again at once, unless it has a schedule and is not forced to."""
    if SCHEDULE_LABEL not in new.annotations.labels:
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


def _started(status: JobStatus, now: int) -> JobStatus:
    # The first run keeps the iteration for which ``docker service create`` waits.
    iteration = status.job_iteration if status.last_execution is None else _following(status)
    return replace(status, job_iteration=iteration, last_execution=now, running=True)


def _following(status: JobStatus) -> Version:
    return Version(index=status.job_iteration.index + 1)


def _schedule(spec: ServiceSpec) -> tuple[str, str]:
    labels = spec.annotations.labels
    return labels.get(SCHEDULE_LABEL, ""), labels.get(TIMEZONE_LABEL, "UTC")
