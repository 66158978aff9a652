"""Decides when the runs of a scheduled job begin and end. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from manager.cluster.schedules import end_run, start_run, time_limit
from manager.cluster.tasks import is_active, is_assigned, may_be_running, status_time
from manager.scheduler.plan import ServicePlan
from manager.scheduler.slots import Slot, is_global
from manager.store import View, name_of
from swarm.contract import TIMEOUT_LABEL
from swarm.docker.jobs import job_size
from swarm.model import JobStatus, Service, SlotState, Task, TaskState
from swarm.reports.job_health import is_scheduled
from swarm.reports.task_errors import shareable_error
from swarm.specs import restart_policy_of
from swarm.util.durations import HOUR, SECOND

MAX_SLEEP: Final = 60 * SECOND
"""Longest time between two checks of a scheduled job, in nanoseconds.

The wall clock may be adjusted while the job waits.
"""

DEFAULT_HOURS: Final = 24
"""How long a run without a time limit may take, if it holds up the next one."""


class Runs:
    """Plans the start and the end of a scheduled job's runs.

    Attributes:
        is_running: the service is a scheduled job with a run in progress.
        is_idle: it is a scheduled job between two runs.
    """

    def __init__(self, view: View, service: Service, now: int, plan: ServicePlan) -> None:
        self._view = view
        self._service = service
        self._now = now
        self._plan = plan
        self._status = status = service.job_status or JobStatus()
        self._is_next_due = status.next_execution is not None and status.next_execution <= now
        self.is_running = status.running
        self.is_idle = is_scheduled(status) and not status.running

    def plan_next(self, slots: Collection[Slot]) -> None:
        """Stop any tasks left over from the last run, and begin the next run if it is due."""
        for slot in slots:
            for task in slot.tasks:
                if is_active(task) and task.status.state is not TaskState.COMPLETE:
                    slot.retire(task)
        # In a global job, each node waits only for its own task.
        must_wait = not is_global(self._service) and any(map(self._has_live_task, slots))
        if self._is_next_due and not must_wait:
            self._plan.job = start_run(self._status, self._service.spec, self._now)
        self._wake(self._status.next_execution)

    def gives_up(self, task: Task, state: SlotState) -> bool:
        """Return whether to stop retrying a task, so that it cannot block the job's next run."""
        policy = restart_policy_of(task.spec)
        is_endless = not policy.max_attempts or policy.window > 0
        # Another slot may have taken its place, so a change of the schedule does not revive it.
        is_over = self._is_next_due or (self.is_running and not is_active(task))
        return is_over and is_endless and state.restarts > 0

    def plan_end(self, slots: Collection[Slot], *, awaits_nodes: bool) -> None:
        """End the run if its tasks are done or its time is up.

        Tasks that are pending or on a node that is down keep the run open until the next run is due
        and all nodes have reconnected to the leader.
        """
        spec = self._service.spec
        status = self._status
        drops_pending = self._is_next_due and not awaits_nodes
        is_busy = any(
            self._has_live_task(slot)
            or (slot.is_stranded and not drops_pending)
            or (slot.is_occupied and not (drops_pending and _is_pending(slot)))
            for slot in slots
        )
        deadline, excess = self._deadline()
        if is_busy and (deadline is None or self._now < deadline):
            self._wake(deadline)
            self._wake(status.next_execution)
            return
        used = [slot for slot in slots if slot.head is not None or slot.new is not None]
        ends = [status_time(slot.head) for slot in used if slot.head and _is_complete(slot)]
        total = max(len(used), job_size(spec).completions)
        errors = [self._error(slot) for slot in used if not _is_complete(slot)]
        errors = [error for error in errors if error][:1]  # one example is enough
        if is_busy:
            errors.insert(0, excess)
        self._plan.job = end_run(
            status,
            completed=len(ends),
            total=total,
            error="; ".join(errors) or "a task was stopped, or its node was lost",
            time=max(ends) if ends and len(ends) == total else self._now,
        )

    def _deadline(self) -> tuple[int | None, str]:
        """Return when the present run is stopped, if ever, and its error in that case."""
        spec = self._service.spec
        started = self._status.last_execution or 0
        if limit := time_limit(spec):
            text = spec.annotations.labels[TIMEOUT_LABEL]
            return started + limit, f"it exceeded its time limit of {text}"
        if self._status.next_execution is None:
            return None, ""
        deadline = max(started + DEFAULT_HOURS * HOUR, self._status.next_execution)
        excess = f"it ran for over {DEFAULT_HOURS} hours and held up the next run"
        return deadline, f"{excess}: if it needs longer, set the label {TIMEOUT_LABEL}"

    def _error(self, slot: Slot) -> str:
        """Return the latest error of a slot in this run."""
        tasks = [
            task
            for task in slot.tasks
            if task.status.err and task.job_iteration == self._status.job_iteration
        ]
        if not tasks:
            return slot.new.error if slot.new else ""
        task = max(tasks, key=status_time)
        node = self._view.nodes.get(task.node_id)
        error = shareable_error(task.status)
        return f"on {name_of(node) or node.id}: {error}" if node else error

    def _wake(self, time: int | None) -> None:
        if time is not None and time > self._now:
            self._plan.wake(min(time, self._now + MAX_SLEEP))

    def _has_live_task(self, slot: Slot) -> bool:
        return any(may_be_running(self._view, task) for task in slot.tasks)


def _is_pending(slot: Slot) -> bool:
    if slot.new is not None:
        return not slot.new.node_id
    return slot.head is not None and not is_assigned(slot.head)


def _is_complete(slot: Slot) -> bool:
    return slot.head is not None and slot.head.status.state is TaskState.COMPLETE
