"""Corrects stored times that lie in the future, because the leader's clock was set back.

Delays are stored as wall-clock times, so that they outlast a leader. Left alone, they would hold up
restarts, updates and scheduled jobs until the clock has caught up. No I/O.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Final

from manager.cluster.schedules import next_run
from manager.scheduler.restarts import MAX_RESTART_DELAY, SECOND
from manager.store import Transaction, View
from swarm.errors import InvalidArgumentError
from swarm.model import Service, Task, TaskState
from swarm.specs import restart_policy_of

TOLERANCE: Final = 60 * SECOND
"""A smaller step is waited out, as is such a difference between the clocks of two leaders."""

HOUR: Final = 3600 * SECOND
MAX_REPEATED: Final = 3 * HOUR
"""After a smaller step, a job that runs less than hourly does not repeat a run, as with cron."""


def ahead_of(view: View, now: int) -> list[str]:
    """Return the ids of the tasks and jobs that need a correction."""
    tasks = (task.id for task in view.tasks if _task_at(task, now) is not task)
    return [*tasks, *(job.id for job in view.services if _job_at(job, now) is not job)]


def correct(tx: Transaction, object_id: str) -> None:
    if (task := tx.tasks.get(object_id)) is not None:
        tx.update(_task_at(task, tx.now))
    elif (job := tx.services.get(object_id)) is not None:
        tx.update(_job_at(job, tx.now))


def _task_at(task: Task, now: int) -> Task:
    state, status = task.slot_state, task.status
    if (status.applied_at or 0) > now + TOLERANCE:
        task = replace(task, status=replace(status, applied_at=now))
    if state is None:
        return task
    if max(state.start_at or 0, state.settled_at or 0, *state.restarted_at) <= now + TOLERANCE:
        return task
    latest_start = now
    if task.desired_state != TaskState.RUNNING or not task.node_id:  # its delay may not be over
        latest_start += max(restart_policy_of(task.spec).delay, MAX_RESTART_DELAY)
    corrected = replace(
        state,
        start_at=state.start_at and min(state.start_at, latest_start),
        settled_at=state.settled_at and min(state.settled_at, now),
        restarted_at=tuple(min(time, now) for time in state.restarted_at),
    )
    return task if corrected == state else replace(task, slot_state=corrected)


def _job_at(job: Service, now: int) -> Service:
    status = job.job_status
    if status is None:
        return job
    if status.running and (status.last_execution or 0) > now + TOLERANCE:  # for its time limit
        status = replace(status, last_execution=now)
    if status.next_execution is not None:
        with contextlib.suppress(InvalidArgumentError):  # this manager lacks the time zone
            due = next_run(job.spec, now)
            waited_out = TOLERANCE if next_run(job.spec, due) - due <= HOUR else MAX_REPEATED
            if status.next_execution > next_run(job.spec, now + waited_out):
                status = replace(status, next_execution=due)
    return job if status is job.job_status else replace(job, job_status=status)
