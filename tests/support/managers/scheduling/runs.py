"""The rules for scheduled jobs.

Their schedule is every five minutes, or every ten seconds until the faults stop.
"""

from __future__ import annotations

from swarm.contract import SCHEDULE_LABEL, TIMEOUT_LABEL
from swarm.model import Node, NodeState, Service, Task, TaskState
from swarm.util.durations import SECOND

OFTEN, RARELY = "*/10 * * * * *", "*/5 * * * *"
PERIODS = {OFTEN: 10 * SECOND, RARELY: 300 * SECOND}
LIMIT = 8
"""Seconds, for the jobs that have a time limit."""
SLACK = 2 * SECOND
"""A round of the scheduler, or a retry after a lost answer."""


class RunRules:
    """No run is early, repeated or lost, none overlaps another, and its result is true."""

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self._due = {}
        """By service: the first time of its schedule that no run has served."""
        self._idle_since = {}

    def check(self, old, new):
        if isinstance(new, Service) and SCHEDULE_LABEL in new.spec.annotations.labels:
            self._job_changed(old, new)
        elif isinstance(new, Service):
            self._due.pop(new.id, None)
        elif isinstance(new, Task) and old is None and new.service_id in self._due:
            status = self._world.store.view.services.require(new.service_id).job_status
            self._checker.require(status.running, "a task starts between two runs", new.id)
        elif isinstance(old, Task) and old.service_id in self._due and _is_stopping(old):
            self._idle_since[old.service_id] = self._world.now()
        elif isinstance(new, Node) and new.status.state is NodeState.DOWN:
            for task in filter(_is_stopping, self._world.store.view.tasks.by_node(new.id)):
                self._idle_since[task.service_id] = self._world.now()

    def check_converged(self):
        for service_id, due in self._due.items():
            is_on_time = self._world.now() < max(due, self._idle_since[service_id]) + SLACK
            tasks = self._world.store.view.tasks.by_service(service_id)
            is_busy = any(
                TaskState.ASSIGNED <= it.status.state <= TaskState.RUNNING for it in tasks
            )
            self._checker.require(is_on_time or is_busy, "a run is lost", service_id)

    def _job_changed(self, old, job):
        require, now, status = self._checker.require, job.meta.updated_at, job.job_status
        schedule = job.spec.annotations.labels[SCHEDULE_LABEL]
        if (
            old is None
            or old.job_status.paused
            or old.spec.annotations.labels.get(SCHEDULE_LABEL) != schedule
        ):
            self._due[job.id], self._idle_since[job.id] = _after(now, schedule), now
        if old is None:
            return
        view = self._world.store.view
        tasks = view.tasks.by_service(job.id)
        is_forced = job.spec.task.force_update > old.spec.task.force_update
        if status.last_execution != old.job_status.last_execution and not is_forced:
            self._checker.counts["scheduled runs"] += 1
            due, started = self._due[job.id], status.last_execution
            require(started >= due, "a run is early or repeated", job.id)
            require(now < max(due, self._idle_since[job.id]) + SLACK, "a run is lost", job.id)
            self._due[job.id] = _after(started, schedule)
            running = [
                task.id
                for task in tasks
                if task.status.state is TaskState.RUNNING is task.desired_state
                and view.nodes.require(task.node_id).status.state is not NodeState.DOWN
            ]
            require(not running, "two runs overlap", running)
        elif old.job_status.running and not status.running:
            self._idle_since[job.id] = now
            if TIMEOUT_LABEL in job.spec.annotations.labels:
                took = now - status.last_execution
                require(took < LIMIT * SECOND + SLACK, "a run exceeds its time limit", job.id)
            is_success = status.last_success != old.job_status.last_success
            require(is_success == (status.last_result == "completed"), "a wrong success", status)
            own = [task for task in tasks if task.job_iteration == status.job_iteration]
            done = {task.slot for task in own if task.status.state is TaskState.COMPLETE}
            if status.last_result == "completed" and job.spec.replicated_job:
                wanted = job.spec.replicated_job.total_completions
                require(len(done) >= wanted, "a failed run is reported as completed", job.id)


def _is_stopping(task):
    return task.status.state <= TaskState.RUNNING < task.desired_state


def _after(time, schedule):
    return (time // PERIODS[schedule] + 1) * PERIODS[schedule]
