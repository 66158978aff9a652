"""Decides how the reports of daemons and keepers change a task's status. This does no I/O.

A keeper sees that a process is gone, but not its exit code, and so does a daemon whose engine is
silent. The leader notes such an exit in the task's status, and the node adds the outcome later.
"""

from __future__ import annotations

from dataclasses import replace

from manager.cluster.services import is_monitored
from manager.cluster.tasks import has_unreported_exit, healthy_since, is_active
from manager.store import View
from swarm.exit_code import exit_code_matters
from swarm.keeper_protocol import EXITED, FINISHED
from swarm.model import Task, TaskReason, TaskState, TaskStatus
from swarm.presence import meaning_of
from swarm.specs import restart_policy_of
from swarm.status_messages import reason_of


def after_report(task: Task, status: TaskStatus) -> TaskStatus | None:
    """Return a task's status after its daemon's report, or None if that changes nothing.

    A task never moves to an earlier state.
    """
    status = replace(status, volumes=status.volumes or task.status.volumes)
    current = replace(task.status, applied_by=status.applied_by, applied_at=status.applied_at)
    if current.state is TaskState.SHUTDOWN:
        reason = reason_of(current)
        if reason is TaskReason.EXITED_UNATTENDED:
            return _with_outcome(current, status)
        # After a stop, a restarted agent finds the exit code that the stop signal caused.
        if status.state is TaskState.FAILED or reason is TaskReason.FINISHED_UNATTENDED:
            return None
    if status.state < current.state:
        return None
    is_unready = current.state < TaskState.RUNNING and current.healthy_at is None
    has_become_healthy = is_unready and status.healthy_at is not None
    return status if has_become_healthy or not has_same_facts(status, current) else None


def has_same_facts(first: TaskStatus, second: TaskStatus) -> bool:
    """Return whether two statuses are equal, apart from the form in which they are recorded.

    Nodes repeat their reports to each new leader. Storing them again would change their times.
    """
    first = replace(first, healthy_at=None, reason=reason_of(first))
    second = replace(second, healthy_at=None, reason=reason_of(second))
    return first == second


def as_stored(task: Task, status: TaskStatus, applied_by: str, now: int) -> TaskStatus:
    """Return a task's new status with the times of the managers' clock, which reads ``now``.

    A task keeps the time at which it first became healthy. A node's clock may be wrong, so only
    the difference between its two times counts. An outcome that comes late keeps the time of the
    exit, which decides whether an update counts it.
    """
    healthy_at = healthy_since(task)
    if healthy_at is None and status.healthy_at is not None:
        age = (status.timestamp or 0) - status.healthy_at
        task_age = now - (task.meta.created_at or 0)
        healthy_at = now - max(min(age, task_age), 0)
    is_outcome = status.state in {TaskState.COMPLETE, TaskState.FAILED}
    is_same_exit = is_outcome or reason_of(status) is TaskReason.EXITED_UNATTENDED
    if is_same_exit and has_unreported_exit(task):
        now = task.status.applied_at or now
    return replace(status, healthy_at=healthy_at, applied_by=applied_by, applied_at=now)


def _with_outcome(current: TaskStatus, reported: TaskStatus) -> TaskStatus | None:
    """Return the status of an exited task that is shut down, if the report says how it ended."""
    if reported.state is TaskState.COMPLETE:
        return replace(current, err=FINISHED, reason=TaskReason.FINISHED_UNATTENDED)
    code = reported.container.exit_code if reported.container else 0
    if reported.state is TaskState.SHUTDOWN and code:
        return replace(
            reported,
            state=TaskState.FAILED,
            message="started",
            err=f"task: non-zero exit ({code})",
            reason=TaskReason.RUN_FAILED,
        )
    return reported if reported.state is TaskState.FAILED else None


def after_stop(task: Task) -> TaskStatus:
    """Return the status of a task whose keeper has confirmed that it no longer runs."""
    status = replace(_without_process(task), state=TaskState.SHUTDOWN, message="shutdown", err="")
    return _with_exit(status) if has_unreported_exit(task) else status


def after_exit(view: View, task: Task) -> TaskStatus:
    """Return the status of a task whose keeper has reported its exit.

    The task keeps its state while it is worth waiting for the exit code.
    """
    return _with_exit(_without_process(task) if _awaits_exit_code(view, task) else after_stop(task))


def _with_exit(status: TaskStatus) -> TaskStatus:
    return replace(status, err=EXITED, reason=TaskReason.EXITED_UNATTENDED)


def _awaits_exit_code(view: View, task: Task) -> bool:
    """Return whether the exit code still decides about a restart, a job or an update."""
    if not is_active(task):
        return False
    policy = restart_policy_of(task.spec)
    if task.job_iteration is not None or not policy.after_failure:
        return True  # Unless it is replaced, it can still complete when its node returns.
    if task.slot_state is None:  # The rules of another scheduler are unknown.
        return meaning_of(view.nodes.get(task.node_id)).runs_tasks
    monitored = is_monitored(view.services.get(task.service_id), task)
    return exit_code_matters(task, task.status.state, is_monitored=monitored)


def _without_process(task: Task) -> TaskStatus:
    container = task.status.container
    stopped = container and replace(container, pid=0)
    return replace(task.status, container=stopped, healthy_at=healthy_since(task))
