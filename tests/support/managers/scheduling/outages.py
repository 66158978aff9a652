"""The rule that a serving task stops only if the user asked for it, or its replacement needs it."""

from __future__ import annotations

from collections import defaultdict

from support.managers.scheduling.data import is_sticky
from support.managers.scheduling.moves import RACE
from support.managers.scheduling.services import MS
from swarm.model import Node, NodeAvailability, NodeState, Task, TaskState

RUNNING = TaskState.RUNNING
ENGINE_LOST = "overswarm.engine-lost"
GIVEN_UP = "a task is given up although nothing replaces it"
UNPREPARED = "a task stops before its replacement is prepared"
TOO_FEW = "a task stops while too many replicas are unavailable"


def _slot_of(task):
    return task.service_id, task.slot or task.node_id


def is_down(node):
    engine = node.description and node.description.engine
    has_lost_engine = bool(engine) and ENGINE_LOST in engine.labels
    return node.status.state is NodeState.DOWN or has_lost_engine


class OutageRules:
    """Checks every order to stop a running task of a service."""

    def __init__(self, world, checker, allows):
        self._world = world
        self._checker = checker
        self._allows = allows
        self._edited = defaultdict(int)
        """When the user last changed each node."""
        self._state_changed = defaultdict(int)
        self._last_change = defaultdict(int)
        """When a prepared or running task of each slot last ended."""
        self._running_since = defaultdict(int)
        self._has_served = set()
        self._failed = set()
        """The slots and revisions in which a task has ended by itself."""

    def check(self, old, new):
        now = self._world.now()
        if isinstance(old, Node) and new:
            if (old.spec, old.description) != (new.spec, new.description):
                self._edited[new.id] = now
            if old.status.state is not new.status.state:
                self._state_changed[new.id] = now
        if isinstance(old, Task) and (new is None or new.desired_state is TaskState.REMOVE):
            tasks = self._world.store.view.tasks.by_slot(old.service_id, old.slot)
            if all(task.desired_state is TaskState.REMOVE for task in tasks):
                self._has_served.discard(_slot_of(old))
        if not (isinstance(old, Task) and new):
            return
        if new.status.state is new.desired_state is RUNNING:
            self._has_served.add(_slot_of(new))
        if old.status.state < RUNNING is new.status.state:
            self._running_since[new.id] = now
        if old.status.state <= RUNNING < new.status.state:
            if old.status.state >= TaskState.READY:
                self._last_change[_slot_of(new)] = now
            if new.status.state is not TaskState.SHUTDOWN:
                self._failed.add((_slot_of(new), new.spec.force_update))
        was_serving = old.desired_state is new.status.state is RUNNING
        if was_serving and new.desired_state is TaskState.SHUTDOWN:
            self._stopped(old)

    def _is_recent(self, time):
        return self._world.now() - time < RACE

    def _stopped(self, task):
        view = self._world.store.view
        service = view.services.get(task.service_id)
        node = view.nodes.require(task.node_id)
        if service is None or service.job_status:
            return
        if self._was_requested(service, task, node):
            return
        if self._is_recent(self._last_change[_slot_of(task)]):
            return  # its replacement has failed between the plan and the commit
        is_new = self._world.now() - self._running_since[task.id] < self._world.latency * MS
        if is_new:
            return  # it was still starting when the plan was made
        slots = defaultdict(list)
        for other in view.tasks.by_service(service.id):
            if other.desired_state <= RUNNING >= other.status.state:
                slots[_slot_of(other)].append(other)
        successors = slots.pop(_slot_of(task), [])
        if any(other.status.state is RUNNING for other in successors):
            return
        is_start_first = self._world.revision_of(service.spec.task).start_first
        if is_start_first and self._checker.versions.has_successor_finished(task):
            return
        self._checker.counts["handovers"] += 1
        is_lost = is_down(node)
        # A pull-only task is removed in the same commit if the old task's node is down.
        is_prepared = any(
            TaskState.READY <= other.status.state < RUNNING
            for other in view.tasks.by_service(service.id)
            if _slot_of(other) == _slot_of(task) and other.desired_state is not TaskState.SHUTDOWN
        )
        is_prepared |= bool(successors) and self._is_in_the_way(task)
        # A service that becomes sticky during a start-first update must get rid of a second writer.
        has_two_writers = any(other.desired_state is RUNNING for other in successors)
        revision = self._world.revision_of(service.spec.task)
        is_prepared |= has_two_writers and revision.start_first and is_sticky(service)
        self._checker.require(is_prepared, GIVEN_UP if is_lost else UNPREPARED, task.id)
        if not is_lost and not any(map(self._is_recent, self._state_changed.values())):
            self._check_availability(service, task, slots)

    def _is_in_the_way(self, task):
        """Whether another service's replacement needs this task's host port or GPU."""
        own = self._world.revision_of(task.spec)
        for other in self._world.store.view.tasks:
            state = other.status.state, other.desired_state
            if other.service_id == task.service_id or state != (TaskState.PENDING, TaskState.READY):
                continue
            wanted = self._world.revision_of(other.spec)
            if (own.gpus and wanted.gpus) or 0 < own.host_port == wanted.host_port:
                return True
        return False

    def _was_requested(self, service, task, node):
        return (
            node.spec.availability is NodeAvailability.DRAIN
            or self._is_recent(self._edited[node.id])
            or not self._allows(service.spec.task, node)
            or self._checker.data.is_released(task)
        )

    def _check_availability(self, service, task, slots):
        revision = self._world.revision_of(service.spec.task)
        unavailable = []
        for slot, tasks in slots.items():
            is_tolerated = (slot, revision.number) in self._failed or slot not in self._has_served
            if is_tolerated or self._is_recent(self._last_change[slot]):
                continue
            if service.spec.replicated and not any(map(self._is_serving, tasks)):
                unavailable.append(slot)
        is_exceeded = 0 < revision.parallelism <= len(unavailable)
        self._checker.require(not is_exceeded, TOO_FEW, task.id, unavailable)

    def _is_serving(self, task):
        if task.status.state is not RUNNING:
            return False
        return not is_down(self._world.store.view.nodes.require(task.node_id))
