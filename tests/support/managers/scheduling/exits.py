"""The rule that an exit code counts however late it comes, unless a replacement has started."""

from __future__ import annotations

from support.managers.scheduling.moves import RACE
from swarm.model import Service, Task, TaskState

REPEATED = "a task runs again although it has succeeded"


def _is_started(task):
    is_assigned = task.status.state >= TaskState.ASSIGNED
    return is_assigned and task.desired_state is TaskState.RUNNING


class ExitRules:
    """Checks that no task starts in a slot after the managers have heard of a final success."""

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self._successes = {}
        """The task that has ended each slot, as it was reported, and the time of the report."""

    def is_own_outcome(self, task):
        """Return whether a task has run, on a node that tells its exit from the host's shutdown."""
        node = self._world.store.view.nodes.require(task.node_id)
        engine = node.description.engine
        is_current = engine is None or "overswarm.features" in engine.labels
        return is_current and task.id in self._world.agents.started

    def has_succeeded(self, slot):
        """Return whether the last task that ran in a slot has succeeded, and needs no restart."""
        tasks = self._world.store.view.tasks.by_service(slot[0])
        own = [task for task in tasks if slot[1] in {task.slot, task.node_id}]
        started = [task for task in own if task.id in self._world.agents.started]
        last = max(started, key=lambda task: task.meta.created_at, default=None)
        if last is None or last.status.state is not TaskState.COMPLETE:
            return False
        service = self._world.store.view.services.require(slot[0])
        is_current = last.spec.force_update == service.spec.task.force_update
        is_final = self._world.revision_of(last.spec).condition != "any"
        return bool(last.slot) and is_current and is_final and self.is_own_outcome(last)

    def check(self, old, new):
        if isinstance(new, Service) and old and old.spec != new.spec:
            self._successes = {k: it for k, it in self._successes.items() if k[0] != new.id}
        if not isinstance(new, Task):
            return
        slot = new.service_id, new.slot or new.node_id
        if old and old.status.state < new.status.state is TaskState.COMPLETE:
            self._succeeded(slot, new)
        elif _is_started(new) and not (old and _is_started(old)) and slot in self._successes:
            task, reported_at = self._successes.pop(slot)
            is_race = self._world.now() - reported_at < self._world.latency * RACE // 40
            self._checker.require(is_race or new.spec != task.spec, REPEATED, task.id, new.id)

    def _succeeded(self, slot, task):
        view = self._world.store.view
        service = view.services.get(task.service_id)
        if service is None or service.job_status or not self.is_own_outcome(task):
            return
        if self._world.revision_of(task.spec).condition == "any":
            return
        # An update gives new tasks to slots that have ended, and so does the return of a node.
        status = service.update_status
        is_updating = status is not None and status.completed_at is None
        if is_updating or (task.desired_state > TaskState.RUNNING and not task.slot):
            return
        others = [it for it in view.tasks.by_slot(service.id, task.slot) if it.id != task.id]
        newer = [it for it in others if it.meta.created_at > task.meta.created_at]
        if task.slot and any(
            _is_started(it) or it.id in self._world.agents.started for it in newer
        ):
            return
        self._checker.counts["late successes"] += bool(newer)
        self._successes[slot] = task, self._world.now()
