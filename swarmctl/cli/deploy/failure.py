"""Describes a task that has failed a deployment, with its last log lines."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Iterator
from typing import Final

from swarm.errors import SwarmError
from swarm.model import TaskState
from swarm.reports.rollout import TaskReport
from swarm.settings.addressing import has_fallback
from swarmctl.cli.api import Api, path
from swarmctl.cli.services.logs import log_lines
from swarmctl.cli.services.rollouts import read_rollout
from swarmctl.deploy.model import ClusterState
from swarmctl.deploy.plan import Step
from swarmctl.deploy.specs import is_job, labels_of
from swarmctl.diagnose.health.discovery import advise_fallback, misses_health_check

LOG_LINES: Final = 20

_HAVE_LOGS: Final = frozenset(
    {TaskState.STARTING, TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED}
)


def describe_task(api: Api, task: TaskReport, hostname: str) -> list[str]:
    """Return lines with a task's state, its error and the end of its log."""
    log = _log(api, task.id) if task.status.state in _HAVE_LOGS else []
    return [*describe_status(task, hostname), *log]


def describe_status(task: TaskReport, hostname: str) -> list[str]:
    """Return lines with a task's state and its error, which has a failing health check's output."""
    status = task.status
    subject = f"Task {task.id[:12]}"
    if hostname:
        subject += f" on {hostname}"
    is_held_up = status.err and status.container is not None and not status.container.pid
    if status.state is TaskState.COMPLETE:
        reason = "it exited with status 0; if it is meant to, set deploy.mode to replicated-job"
    elif status.state is TaskState.STARTING and not is_held_up:
        reason = f"it has not passed its health check\n{status.err}"
    else:
        reason = status.err or status.message
    first, *rest = reason.splitlines() or [""]
    return [f"{subject} ({status.state.name.lower()}): {first}", *(f"  {line}" for line in rest)]


def describe_unreachable(api: Api, steps: Iterable[Step], cluster: ClusterState) -> Iterator[str]:
    """Yield advice for each service that is not healthy, and cannot be reached until it is."""
    for step in steps:
        name = step.service.name
        spec = step.service.spec
        if is_job(spec) or has_fallback(labels_of(spec)) or not spec.task.networks:
            continue
        with contextlib.suppress(SwarmError, OSError):  # The failure matters more than the advice.
            if _awaits_health(api, name):
                advice = advise_fallback(name, labels_of(spec), cluster.nodes.values())
                yield f"No task of {name} is healthy, so its name leads to none."
                yield f"  If its peers must reach it first, {advice}."


def _awaits_health(api: Api, name: str) -> bool:
    """Return whether no task of a service runs, and one has not passed its health check."""
    report = read_rollout(api, name)
    tasks = [task for slot in report.slots for task in (slot.task, slot.failure) if task]
    if not any(misses_health_check(task.status, report.time) for task in tasks):
        return False
    # With start-first, the report shows a slot's new task, and not the one that still serves.
    filters = json.dumps({"service": [report.service_id], "desired-state": ["running"]})
    states = {task["Status"]["State"] for task in api.get(path("tasks", filters=filters))}
    return "running" not in states


def _log(api: Api, task_id: str) -> list[str]:
    target = path("tasks", task_id, "logs", stdout=1, stderr=1, tail=LOG_LINES)
    try:
        tty = api.get(path("tasks", task_id))["Spec"]["ContainerSpec"].get("TTY", False)
        with api.stream(target) as response:
            data = b"".join(text for _, text in log_lines(response, tty=tty))
    except (SwarmError, OSError) as error:
        return [f"Its log is not available: {error}"]
    if not data:
        return ["Its log is empty."]
    lines = data.decode(errors="replace").splitlines()
    return ["Its last log lines:", *(f"  {line}" for line in lines)]
