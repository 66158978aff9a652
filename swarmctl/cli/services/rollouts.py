"""Reads the scheduler's report on a service, and puts it into words."""

from __future__ import annotations

from datetime import datetime
from typing import Any, Final

from google.protobuf.json_format import ParseDict

from swarm.api import codec
from swarm.api.overswarm.v1 import rollouts_pb2
from swarm.contract import ENGINE_WARNING
from swarm.errors import PreconditionError
from swarm.model import TaskState
from swarm.reports.rollout import RolloutKind, RolloutPhase, RolloutReport, SlotPhase, WaitCause
from swarm.status_messages import describe_old_version, split_obstacle
from swarm.util.durations import SECOND
from swarmctl.cli.api import Api, path

_ROUTINE: Final = frozenset({WaitCause.SCHEDULER, WaitCause.TURN, WaitCause.SCHEDULE})
"""Waits that are not worth a line of progress."""

_REPLACEMENTS: Final = frozenset({RolloutKind.UPDATE, RolloutKind.ROLLBACK, RolloutKind.RESTART})
"""Changes during which the old tasks do not count as ready, although they may still serve."""


def read_rollout(api: Api, service_id: str) -> RolloutReport:
    """Return the report on a service. Raise NotFoundError if it does not exist."""
    return parse_report(api.get(path("services", service_id, "rollout")))


def parse_report(document: dict[str, Any]) -> RolloutReport:
    """Convert a report from protobuf's JSON form."""
    message = ParseDict(document, rollouts_pb2.RolloutReport(), ignore_unknown_fields=True)
    return codec.decode(RolloutReport, message)


def describe_progress(report: RolloutReport) -> str:
    """Return one line such as ``1 of 2 tasks running (waiting for the restart delay)``."""
    if report.is_stopped:
        return "stopped" if report.wait is None else f"stopping ({report.wait.text})"
    if report.kind is RolloutKind.SCHEDULE:
        return report.message
    if 0 < report.wanted == report.finished:
        return "finished"
    details = []
    if report.old_version and report.last_failure:  # The count alone would read like an outage.
        details.append(describe_old_version(report.old_version.tasks))
    wait = report.wait
    if wait is not None and wait.cause not in _ROUTINE:
        details.append(wait.text + _until(wait.until))
    failure = report.last_failure
    if failure is not None and failure.status.err:
        details.append(f"last error: {failure.status.err.splitlines()[0]}")
    verb = "completed" if report.is_job else "running"
    if report.finished:
        verb += " or finished"
    is_replacing = report.phase is RolloutPhase.UPDATING and report.kind in _REPLACEMENTS
    text = f"{report.ready} of {report.wanted} {'new tasks' if is_replacing else 'tasks'} {verb}"
    if details:
        text += f" ({'; '.join(details)})"
    return ENGINE_WARNING.join((text, *report.warnings))


def check_viable(report: RolloutReport) -> None:
    """Raise PreconditionError if a service cannot converge until it is updated again."""
    if report.phase is RolloutPhase.PAUSED:
        message, _ = split_obstacle(report.message)
        raise PreconditionError(with_old_version(f"service update paused: {message}", report))
    if report.phase is RolloutPhase.FAILED:
        raise PreconditionError(with_old_version(_why_failed(report), report))


def with_old_version(text: str, report: RolloutReport) -> str:
    """Add to an error's text that an old version keeps serving, if it does."""
    return text if report.old_version is None else f"{text}; {report.old_version.text}"


def has_converged(report: RolloutReport, *, is_rollback: bool) -> bool:
    """Return whether the latest change of a service has taken full effect.

    Raises:
        PreconditionError: it has failed, is stuck with an old version, or was rolled back although
            ``is_rollback`` is false.
    """
    if report.kind is RolloutKind.SCHEDULE or report.is_stopped:
        return True
    is_over = report.phase not in {RolloutPhase.UPDATING, RolloutPhase.PAUSED}
    if report.kind is RolloutKind.ROLLBACK and is_over and not is_rollback:
        raise PreconditionError(f"service update rolled back: {report.message}")
    check_viable(report)
    if report.old_version is not None and report.old_version.is_stuck:
        raise PreconditionError(with_old_version("service update makes no progress", report))
    return report.phase is RolloutPhase.COMPLETE


def _why_failed(report: RolloutReport) -> str:
    if report.is_job and report.message:
        return report.message
    if report.is_job and not report.has_given_up:
        return "the job starts no task, because MaxConcurrent is 0"
    if report.is_job:
        return "the job failed, and its restart policy allows no further attempt"
    ended = [slot.task for slot in report.slots if slot.phase is SlotPhase.GIVEN_UP]
    if any(task is not None and task.status.state is TaskState.REJECTED for task in ended):
        return "a task could not start, and its restart policy starts no other"
    return "a task has stopped, and its restart policy starts no other"


def _until(time: int | None) -> str:
    if time is None:
        return ""
    return f" until {datetime.fromtimestamp(time // SECOND).astimezone():%H:%M:%S}"
