"""When a run of a scheduled job begins, and when it is over. No I/O."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from manager.cluster.schedules import SECOND, start_run
from manager.cluster.tasks import is_live
from manager.scheduler.plan import ServicePlan
from manager.scheduler.slots import Slot
from manager.store import View
from swarm.docker.jobs import job_size
from swarm.model import JobStatus, NodeState, Service, Task, TaskState

MAX_SLEEP: Final = 60 * SECOND
"""The clock may be set while a job waits for its time."""


def plan_between_runs(service: Service, now: int) -> ServicePlan | None:
    """Return the plan for a scheduled job that is not running; None for any other service."""
    status = service.job_status
    if status is None or status.next_execution is None or status.running:
        return None
    plan = ServicePlan()
    if status.next_execution <= now:
        plan.job = start_run(status, service.spec, now)
    else:
        plan.wake(min(status.next_execution, now + MAX_SLEEP))
    return plan


def end_of_run(view: View, service: Service, slots: Collection[Slot]) -> JobStatus | None:
    """Return the new status of a scheduled job if no task runs or is going to."""
    status = service.job_status
    if status is None or not status.running:
        return None
    if any(slot.is_occupied or any(_runs(view, it) for it in slot.tasks) for slot in slots):
        return None
    states = [slot.head.status.state for slot in slots if slot.head is not None]
    done, total = (
        states.count(TaskState.COMPLETE),
        max(len(states), job_size(service.spec).completions),
    )
    if done < total:
        result = f"failed: {done} of {total} tasks completed"
    else:
        result = "completed" if total else "no task was run"
    return replace(status, running=False, last_result=result)


def _runs(view: View, task: Task) -> bool:
    node = view.nodes.get(task.node_id)
    return is_live(task) and node is not None and node.status.state is not NodeState.DOWN
