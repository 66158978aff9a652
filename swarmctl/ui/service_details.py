"""Data for a service's detail panel: rollout, task history, homes and job runs."""

from __future__ import annotations

from typing import Any, Final

from swarm.contract import SCHEDULE_LABEL, TIMEZONE_LABEL
from swarm.model import JobStatus, Service, Task, TaskState
from swarm.reports.homes import status_of
from swarm.reports.job_health import failure_of, is_scheduled, last_success
from swarm.reports.rollout import RolloutKind, RolloutPhase, RolloutReport, RolloutWait, SlotPhase
from swarm.util.durations import SECOND
from swarmctl.diagnose.health.cluster_facts import ClusterFacts

MAX_TASKS: Final = 20
"""Number of a service's most recent tasks that its detail panel shows, and of waiting slots."""

_READY: Final = frozenset({SlotPhase.RUNNING, SlotPhase.COMPLETED})
_UPDATES: Final = frozenset(
    {RolloutKind.UPDATE, RolloutKind.ROLLBACK, RolloutKind.REBALANCE, RolloutKind.RESTART}
)


def details_of(facts: ClusterFacts, service: Service) -> dict[str, Any]:
    tasks = facts.tasks_of(service)
    by_age = sorted(tasks, key=lambda task: (task.meta.created_at or 0, task.id))
    latest = by_age[-MAX_TASKS:]
    homes = [(home, status_of(home, facts.nodes.values())) for home in facts.homes_of(service)]
    return _without_empty(
        tasks={task.id: _task(facts, task) for task in latest},
        rollout=_rollout(facts.rollouts.get(service.id)),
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


def _rollout(report: RolloutReport | None) -> dict[str, Any] | None:
    """Describe a rollout that is not complete, with the slots that it waits for."""
    if report is None or report.phase in {RolloutPhase.COMPLETE, RolloutPhase.STOPPED}:
        return None
    unready = [slot for slot in report.slots if slot.phase not in _READY]
    unready.sort(key=lambda slot: slot.phase is SlotPhase.OUTDATED)
    slots = [
        _without_empty(number=slot.number, host=slot.node_id, wait=_wait(slot.wait))
        | {"phase": slot.phase.name.lower().replace("_", " ")}
        for slot in unready[:MAX_TASKS]
    ]
    return {"ready": report.ready, "wanted": report.wanted} | _without_empty(
        kind=report.kind.name.lower() if report.kind in _UPDATES else "",
        phase=report.phase.name.lower(),
        wait=_wait(report.wait),
        slots=slots,
        moreSlots=len(unready) - len(slots),
    )


def _wait(wait: RolloutWait | None) -> dict[str, Any] | None:
    return None if wait is None else _without_empty(text=wait.text, until=_seconds(wait.until))


def _job(facts: ClusterFacts, service: Service, status: JobStatus) -> dict[str, Any]:
    labels = service.spec.annotations.labels
    return {"failed": bool(failure_of(service, facts.tasks_of(service)))} | _without_empty(
        schedule=is_scheduled(status) and labels.get(SCHEDULE_LABEL),
        zone=labels.get(TIMEZONE_LABEL, "UTC"),
        paused=status.paused,
        running=status.running and not service.stopped,
        result=status.last_result,
        last=_seconds(status.last_execution),
        success=_seconds(last_success(status)),
        next=0 if service.stopped else _seconds(status.next_execution),
    )


def _seconds(nanoseconds: int | None) -> int:
    return (nanoseconds or 0) // SECOND


def _without_empty(**fields: Any) -> dict[str, Any]:
    return {key: value for key, value in fields.items() if value}
