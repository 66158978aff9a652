"""Decides how the reports of daemons and keepers change a task's status. This does no I/O.

A keeper sees that a process is gone, but not its exit code. So the leader notes such an exit in the
task's error, and the node's next daemon adds the outcome.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.tasks import is_active
from manager.store import View
from swarm.keeper_protocol import EXITED
from swarm.model import Task, TaskState, TaskStatus, UpdateState
from swarm.presence import meaning_of
from swarm.specs import restart_policy_of

FINISHED: Final = "finished with exit code 0 while its node had no daemon"
"""The error of such a task if it turns out to have succeeded, after it was shut down."""


def exited_without_daemon(task: Task) -> bool:
    """Return whether only a keeper has reported a task's exit. Its state may still be RUNNING."""
    return task.status.err == EXITED


def after_report(task: Task, status: TaskStatus) -> TaskStatus | None:
    """Return a task's status after its daemon's report, or None if that changes nothing.

    A task never moves to an earlier state.
    """
    current = replace(task.status, applied_by=status.applied_by, applied_at=status.applied_at)
    if current.state is TaskState.SHUTDOWN:
        if current.err == EXITED:
            return _with_outcome(current, status)
        # After a stop, a restarted agent finds the exit code that the stop signal caused.
        if status.state is TaskState.FAILED or current.err == FINISHED:
            return None
    return status if status.state >= current.state and status != current else None


def _with_outcome(current: TaskStatus, reported: TaskStatus) -> TaskStatus | None:
    """Return the status of an exited task that is shut down, if the report says how it ended."""
    if reported.state is TaskState.COMPLETE:
        return replace(current, err=FINISHED)
    code = reported.container.exit_code if reported.container else 0
    if reported.state is TaskState.SHUTDOWN and code:
        err = f"task: non-zero exit ({code})"
        return replace(reported, state=TaskState.FAILED, message="started", err=err)
    return reported if reported.state is TaskState.FAILED else None


def after_stop(task: Task) -> TaskStatus:
    """Return the status of a task whose keeper has confirmed that it no longer runs."""
    err = EXITED if exited_without_daemon(task) else ""
    return replace(_without_process(task), state=TaskState.SHUTDOWN, message="shutdown", err=err)


def after_exit(view: View, task: Task) -> TaskStatus:
    """Return the status of a task whose keeper has reported its exit.

    The task keeps its state while it is worth waiting for the exit code.
    """
    status = _without_process(task) if _awaits_exit_code(view, task) else after_stop(task)
    return replace(status, err=EXITED)


def _awaits_exit_code(view: View, task: Task) -> bool:
    """Return whether the exit code still decides about a restart, a job or an update."""
    if not is_active(task):
        return False
    policy = restart_policy_of(task.spec)
    if task.job_iteration is not None or not policy.after_failure:
        return True  # Unless it is replaced, it can still complete when its node returns.
    if not meaning_of(view.nodes.get(task.node_id)).runs_tasks:
        return False
    service = view.services.get(task.service_id)
    update = service.update_status if service else None
    if update and update.state in {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}:
        return True
    has_other_scheduler = task.slot_state is None
    return has_other_scheduler or not policy.after_success or bool(policy.max_attempts)


def _without_process(task: Task) -> TaskStatus:
    container = task.status.container
    return replace(task.status, container=container and replace(container, pid=0))
