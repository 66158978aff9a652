"""Data for a service's detail panel: task history, sticky replicas' nodes and job runs."""

from __future__ import annotations

from typing import Any, Final

from swarm.contract import SCHEDULE_LABEL, TIMEZONE_LABEL
from swarm.model import JobStatus, Service, Task, TaskState
from swarm.reports.homes import status_of
from swarm.reports.job_health import failure_of, is_scheduled, last_success
from swarm.settings.cron import SECOND
from swarmctl.diagnose.cluster_facts import ClusterFacts

MAX_TASKS: Final = 20
"""Number of a service's most recent tasks that its detail panel shows."""


def details_of(facts: ClusterFacts, service: Service) -> dict[str, Any]:
    tasks = facts.tasks_of(service)
    by_age = sorted(tasks, key=lambda task: (task.meta.created_at or 0, task.id))
    latest = by_age[-MAX_TASKS:]
    homes = [(home, status_of(home, facts.nodes.values())) for home in facts.homes_of(service)]
    return _without_empty(
        tasks={task.id: _task(facts, task) for task in latest},
        olderTasks=len(tasks) - len(latest),
        homes=[
            {"slot": home.slot, "host": status.hostname, "problem": status.problem}
            for home, status in homes
        ],
        job=service.job_status and _job(facts, service, service.job_status),
    )


def task_name(task: Task) -> str:
    name = task.service_annotations.name
    return f"{name}.{task.slot}" if task.slot else name


def _task(facts: ClusterFacts, task: Task) -> dict[str, Any]:
    is_unknown = task.status.state is TaskState.RUNNING and not facts.is_running(task)
    return _without_empty(
        name=task_name(task),
        host=task.node_id,
        state="unknown" if is_unknown else task.status.state.name.lower(),
        error="its node is down" if is_unknown else task.status.err,
        created=(task.meta.created_at or 0) / SECOND,
        time=0 if is_unknown else _seconds(task.status.timestamp),
    )


def _job(facts: ClusterFacts, service: Service, status: JobStatus) -> dict[str, Any]:
    labels = service.spec.annotations.labels
    return {"failed": bool(failure_of(service, facts.tasks_of(service)))} | _without_empty(
        schedule=is_scheduled(status) and labels.get(SCHEDULE_LABEL),
        zone=labels.get(TIMEZONE_LABEL, "UTC"),
        paused=status.paused,
        running=status.running,
        result=status.last_result,
        last=_seconds(status.last_execution),
        success=_seconds(last_success(status)),
        next=_seconds(status.next_execution),
    )


def _seconds(nanoseconds: int | None) -> int:
    return (nanoseconds or 0) // SECOND


def _without_empty(**fields: Any) -> dict[str, Any]:
    return {key: value for key, value in fields.items() if value}
