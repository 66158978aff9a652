"""Assesses the health of jobs, for diagnostics and metrics. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from swarm.docker.jobs import job_size
from swarm.model import JobStatus, Service, Task, TaskState

COMPLETED: Final = "completed"


def is_scheduled(status: JobStatus) -> bool:
    return status.next_execution is not None or status.paused


def last_success(status: JobStatus) -> int | None:
    """Return the time of a job's last successful run, or None if none is recorded.

    Stored data: before 0.4, only the start of the last run was recorded.
    """
    if status.last_success is None and status.last_result == COMPLETED and not status.running:
        return status.last_execution
    return status.last_success


def failure_of(service: Service, tasks: Iterable[Task]) -> str:
    """Return the reason why a job's latest run has failed or is failing, or else "".

    A failure is reported until a later run succeeds. ``tasks`` are the job's tasks. They are not
    needed between the runs of a scheduled job.
    """
    status = service.job_status
    if status is None:
        return ""
    if service.spec.replicated_job is not None and not job_size(service.spec).completions:
        return ""
    if status.running or not is_scheduled(status):
        error = _task_error(service, tasks)
        if error:
            return error
    if status.last_result in {"", COMPLETED}:
        return ""
    result = status.last_result.removeprefix("failed: ")
    return f"{result} ({status.last_error})" if status.last_error else result


def _task_error(job: Service, tasks: Iterable[Task]) -> str:
    """Return the latest task error of the current run, ignoring slots that have completed."""

    def slot(task: Task) -> int | str:
        return task.slot if job.spec.global_job is None else task.node_id

    iteration = job.job_status and job.job_status.job_iteration
    of_run = [task for task in tasks if task.job_iteration == iteration]
    completed = {slot(task) for task in of_run if task.status.state is TaskState.COMPLETE}
    errors = []
    for task in of_run:
        status = task.status
        if status.state in {TaskState.FAILED, TaskState.REJECTED} and slot(task) not in completed:
            errors.append((status.timestamp or 0, status.err or status.state.name.lower()))
    _, latest = max(errors, default=(0, ""))
    return latest
