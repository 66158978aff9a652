"""Liveness: every wait has a visible reason or an end, and ``completed`` is true."""

from __future__ import annotations

from collections import defaultdict

from support.managers.scheduling.moves import RACE
from swarm.model import Node, NodeAvailability, NodeState, Service, Task, TaskState, UpdateState
from swarm.util.durations import SECOND

SILENT = "an update waits without a reason"
UNTRUE = "completed while an absent node runs old code"
UNREMOVED = "a removal never ends"
UNFINISHED = "a job never ends"

PATIENCE = 45 * SECOND
"""Longer than any wait that the specs ask for, and than the slowest task takes to start or stop."""

_ACTIVE = {UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED}
_COMPLETED = {UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED}


def _state(service):
    return service.update_status.state if service.update_status else None


def _is_leaving(view, task):
    """Whether a task stops with its slot: after scaling down, or on a node that was excluded."""
    if task.slot:
        return task.desired_state is TaskState.REMOVE
    tasks = [it for it in view.tasks.by_node(task.node_id) if it.service_id == task.service_id]
    return all(other.desired_state > TaskState.RUNNING for other in tasks)


class WaitRules:
    """Checks the reasons of waits while nodes are away, and their ends afterwards."""

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self._progress = defaultdict(int)
        """When each service, or one of its tasks, last changed."""
        self._node_changed = defaultdict(int)

    def check(self, old, new):
        now = self._world.now()
        item = new or old
        if isinstance(item, Task):
            self._progress[item.service_id] = now
        elif isinstance(new, Node) and (
            not old or (old.spec, old.status) != (new.spec, new.status)
        ):
            self._node_changed[new.id] = now
        elif isinstance(new, Service):
            self._progress[new.id] = now
            if old and _state(old) in _ACTIVE and _state(new) in _COMPLETED:
                self._completed(new)

    def _completed(self, service):
        view = self._world.store.view
        for task in view.tasks.by_service(service.id):
            node = view.nodes.get(task.node_id)
            if node is None or self._world.now() - self._node_changed[node.id] < RACE:
                continue
            is_absent = node.status.state in {NodeState.DISCONNECTED, NodeState.UNKNOWN}
            is_old = task.spec.force_update != service.spec.task.force_update
            is_wanted = node.spec.availability is NodeAvailability.ACTIVE
            is_wanted &= not _is_leaving(view, task)
            # A failure that the service tolerates leaves the old task of its slot running.
            is_kept = any(
                other.slot_state and other.slot_state.failed_task
                for other in view.tasks.by_slot(service.id, task.slot)
            )
            runs = task.status.state is TaskState.RUNNING and is_wanted and not is_kept
            self._checker.require(not (runs and is_old and is_absent), UNTRUE, task.id)

    def check_explained(self):
        """Check that each update that has stood still for a long time says what it waits for."""
        for service in self._world.store.view.services:
            changed_at = max(self._progress[service.id], *self._node_changed.values())
            if _state(service) in _ACTIVE and self._world.now() - changed_at > PATIENCE:
                self._checker.counts["explained waits"] += 1
                message = service.update_status.message
                self._checker.require("; waiting for " in message, SILENT, service.id, message)

    def check_converged(self):
        """Check that nothing is left of what was removed, and that no job's task is under way."""
        view = self._world.store.view
        for task in view.tasks:
            service = view.services.get(task.service_id)
            is_removed = service is None or task.desired_state is TaskState.REMOVE
            self._checker.require(not is_removed, UNREMOVED, task.id)
            if service.job_status and not service.job_status.next_execution:
                is_live = TaskState.ASSIGNED <= task.status.state <= TaskState.RUNNING
                self._checker.require(not is_live, UNFINISHED, task.id)
        for container in self._world.agents.containers.values():
            self._checker.require(container.task.id in view.tasks, UNREMOVED, container.task.id)
