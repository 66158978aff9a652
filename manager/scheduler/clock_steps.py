"""Corrects stored times that lie in the future, because the leader's clock was set back.

Delays are stored as wall-clock times so that they survive a change of leader. Without a correction,
they would hold up restarts, updates and scheduled jobs until the clock has caught up. This module
does no I/O.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Final

from manager.cluster.schedules import next_run
from manager.scheduler.restarts import MAX_RESTART_DELAY
from manager.store import Transaction, View
from swarm.errors import InvalidArgumentError
from swarm.model import Service, Task, TaskState
from swarm.specs import restart_policy_of
from swarm.util.durations import HOUR, SECOND

TOLERANCE: Final = 60 * SECOND
"""How far in the future a stored time may lie before it is corrected, in nanoseconds.

This also tolerates small differences between the clocks of successive leaders.
"""

MAX_REPEATED: Final = 3 * HOUR
"""How far the clock may be set back without repeating a job's run, in nanoseconds.

As with cron, this applies only to jobs that run less often than hourly.
"""


def ahead_of(view: View, now: int) -> list[str]:
    """Return the IDs of the tasks and jobs whose stored times lie too far in the future."""
    task_ids = [task.id for task in view.tasks if _task_at(task, now) is not task]
    job_ids = [job.id for job in view.services if _job_at(job, now) is not job]
    return task_ids + job_ids


def correct(tx: Transaction, object_id: str) -> None:
    """Adjust the stored times of a task or job to the current clock."""
    if (task := tx.tasks.get(object_id)) is not None:
        tx.update(_task_at(task, tx.now))
    elif (job := tx.services.get(object_id)) is not None:
        tx.update(_job_at(job, tx.now))


def _task_at(task: Task, now: int) -> Task:
    """Return the task with corrected times, or the same object if none needs correcting."""
    state = task.slot_state
    status = task.status
    if (status.applied_at or 0) > now + TOLERANCE:
        healthy_at = status.healthy_at and min(status.healthy_at, now)
        task = replace(task, status=replace(status, applied_at=now, healthy_at=healthy_at))
    if state is None:
        return task
    times = (state.start_at, state.settled_at, state.running_at, *state.restarted_at)
    if max(time or 0 for time in times) <= now + TOLERANCE:
        return task
    latest_start = now
    if task.desired_state != TaskState.RUNNING or not task.node_id:  # its delay may not be over
        latest_start += max(restart_policy_of(task.spec).delay, MAX_RESTART_DELAY)
    corrected = replace(
        state,
        start_at=state.start_at and min(state.start_at, latest_start),
        settled_at=state.settled_at and min(state.settled_at, now),
        running_at=state.running_at and min(state.running_at, now),
        restarted_at=tuple(min(time, now) for time in state.restarted_at),
    )
    return task if corrected == state else replace(task, slot_state=corrected)


def _job_at(job: Service, now: int) -> Service:
    """Return the job with corrected times, or the same object if none needs correcting."""
    status = job.job_status
    if status is None:
        return job
    # The run's time limit is measured from last_execution.
    if status.running and (status.last_execution or 0) > now + TOLERANCE:
        status = replace(status, last_execution=now)
    if status.next_execution is not None:
        with contextlib.suppress(InvalidArgumentError):  # this manager lacks the time zone
            due = next_run(job.spec, now)
            interval = next_run(job.spec, due) - due
            tolerance = TOLERANCE if interval <= HOUR else MAX_REPEATED
            if status.next_execution > next_run(job.spec, now + tolerance):
                status = replace(status, next_execution=due)
    return job if status is job.job_status else replace(job, job_status=status)
