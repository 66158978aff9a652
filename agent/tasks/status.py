"""Describes a container's state in the terms of a task's status."""

from __future__ import annotations

import time
from typing import Final

from agent.tasks.container import Observed
from swarm.model import ContainerStatus, Task, TaskState, TaskStatus
from swarm.reports.task_errors import UNHEALTHY
from swarm.specs import restart_policy_of

MESSAGES: Final = {
    TaskState.ACCEPTED: "accepted",
    TaskState.PREPARING: "preparing",
    TaskState.READY: "prepared",
    TaskState.STARTING: "starting",
    TaskState.RUNNING: "started",
    TaskState.COMPLETE: "finished",
    TaskState.SHUTDOWN: "shutdown",
}
"""SwarmKit's status message for each task state.

A failed task keeps its last message, which shows how far it got.
"""


def container_status(observed: Observed | None) -> ContainerStatus:
    if observed is None:
        return ContainerStatus()
    return ContainerStatus(
        container_id=observed.container_id, pid=observed.pid, exit_code=observed.exit_code or 0
    )


def outcome_of(observed: Observed) -> tuple[TaskState, str]:
    """Return the state and the error of a task whose command has exited by itself."""
    if observed.exit_code == 0:
        return TaskState.COMPLETE, ""
    code = 125 if observed.exit_code is None else observed.exit_code
    return TaskState.FAILED, observed.message or f"task: non-zero exit ({code})"


def unhealthy_error(observed: Observed | None, output: str) -> str:
    """Return the error of a task that was stopped because of its health check's ``output``."""
    cause = UNHEALTHY
    if observed is not None and observed.exit_code:
        cause = f"task: non-zero exit ({observed.exit_code}): {cause}"
    return f"{cause}\n{output}".strip()


def may_give_up(task: Task) -> bool:
    """Return whether ending an unstarted task loses nothing: it is unwanted, or gets replaced."""
    is_due = task.desired_state is TaskState.RUNNING
    return not is_due or restart_policy_of(task.spec).after_failure


def explain_absence(status: TaskStatus, observed: Observed | None) -> str:
    """Return why a task that an earlier agent started has no container that has run."""
    if observed is not None and observed.message:
        return f"starting container failed: {observed.message}"
    booted_at = time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
    if (status.timestamp or 0) < booted_at:
        return "its command is gone: the host was restarted"
    if observed is not None:
        return "its container had not finished starting when the daemon was restarted"
    return "its container disappeared while the daemon was not running"
