"""Applies restart policies: decides whether and when to replace a task that has ended.

This module does no I/O.

Source: SwarmKit ``manager/orchestrator/restart``. Overswarm adds the exponential backoff.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from manager.cluster.tasks import status_time
from swarm.model import Service, SlotState, Task, TaskState
from swarm.reports.rollout import RolloutWait, WaitCause
from swarm.settings.compose import MAY_FINISH
from swarm.specs import restart_policy_of
from swarm.util.durations import SECOND

STABLE_RUN: Final = 10 * SECOND
"""How long a task must run to reset the restart delay, in nanoseconds.

An earlier failure doubles the delay.
"""

MAX_RESTART_DELAY: Final = 60 * SECOND
"""Upper limit of the restart backoff for rejected tasks, in nanoseconds."""

MAX_CRASH_DELAY: Final = 5 * SECOND
"""Upper limit of the restart backoff for all other tasks, in nanoseconds.

It is Docker's default delay, so an application returns soon after the database that it needs.
"""

MIN_RETRY_DELAY: Final = SECOND
"""Minimum restart delay after a task was rejected, in nanoseconds.

Every attempt sends requests to the registry.
"""

MAX_REMEMBERED_RESTARTS: Final = 1000
"""Maximum number of restart times that a slot stores for its restart window."""


def has_finished(service: Service, task: Task) -> bool:
    """Return whether a task of a one-off service has succeeded, which Docker counts as a failure.

    Clients expect a server behind a published port, so such a service never finishes.
    """
    return MAY_FINISH in service.spec.annotations.labels and has_run_to_end(service, task)


def has_run_to_end(service: Service, task: Task) -> bool:
    """Return whether a task has exited with status 0, and is neither restarted nor a server."""
    spec = service.spec
    return (
        task.status.state is TaskState.COMPLETE
        and not restart_policy_of(task.spec).after_success
        and not (spec.endpoint and spec.endpoint.ports)
    )


def ended_unstarted(task: Task) -> bool:
    """Return whether a task was rejected or ended before it was due to start.

    Its replacement is likely to fail just as quickly.
    """
    state = task.status.state
    if state is TaskState.REJECTED:
        return True
    return task.desired_state < TaskState.RUNNING and state > TaskState.RUNNING


def delay_start(task: Task, state: SlotState) -> int:
    """Return when the restart delay begins: at a task's end, but not before it was due to start."""
    return max(status_time(task), state.start_at or 0)


def delay_wait(start_at: int) -> RolloutWait:
    return RolloutWait(WaitCause.RESTART_DELAY, "waiting for the restart delay", start_at)


def after_restart(task: Task, state: SlotState, now: int) -> SlotState | None:
    """Return the slot's state for restarting a task, or None if the policy forbids a restart.

    The answer depends on when the task ended, not on ``now``, so a refusal is final.
    """
    policy = restart_policy_of(task.spec)
    ended_at = status_time(task)
    succeeded = task.status.state is TaskState.COMPLETE
    if succeeded and (task.job_iteration is not None or not policy.after_success):
        return None
    if not policy.after_failure:
        return None
    if policy.max_attempts:
        recent = [time for time in state.restarted_at if time > ended_at - policy.window]
        attempts = len(recent) if policy.window else state.restarts
        if attempts >= policy.max_attempts:
            return None
        # The delay stays as it is: a longer one would push attempts out of the window.
        return replace(
            state,
            start_at=delay_start(task, state) + policy.delay,
            restarts=state.restarts + 1,
            restarted_at=(*recent, now)[-MAX_REMEMBERED_RESTARTS:] if policy.window else (),
            quick_failures=_quick_failures(task, state),
        )
    return after_backoff(task, state)


def after_backoff(task: Task, state: SlotState) -> SlotState:
    """Return the slot's state for another attempt, when their number has no limit."""
    policy = restart_policy_of(task.spec)
    failures = _quick_failures(task, state)
    delay = max(policy.delay, MIN_RETRY_DELAY if ended_unstarted(task) else 0)
    doublings = min(max(failures - 1, 0), 40)
    limit = MAX_RESTART_DELAY if task.status.state is TaskState.REJECTED else MAX_CRASH_DELAY
    doubled = min(delay << doublings, limit)
    if doubled == limit or not delay:
        # Stop counting, or a single rejection after many crashes would get the longest delay.
        failures = min(failures, state.quick_failures)
    return replace(
        state,
        start_at=delay_start(task, state) + max(policy.delay, doubled),
        restarts=state.restarts + 1,
        restarted_at=(),
        quick_failures=failures,
    )


def _quick_failures(task: Task, state: SlotState) -> int:
    if task.status.state is TaskState.COMPLETE:
        return 0
    ran = status_time(task) - (state.start_at or task.meta.created_at or 0)
    if ran >= STABLE_RUN and task.status.state is not TaskState.REJECTED:
        return 0
    return min(state.quick_failures + 1, 255)
