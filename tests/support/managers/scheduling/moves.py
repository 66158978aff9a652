"""The rules for drains and rebalancing."""

from __future__ import annotations

from collections import Counter

from support.managers.scheduling.data import is_sticky
from support.managers.scheduling.services import MS
from swarm.model import Node, NodeAvailability, NodeState, Service, Task, TaskState

RUNNING = TaskState.RUNNING
RACE = 200 * MS
"""A plan that was made before a change may be committed this long after it."""


def _essence(item):
    if isinstance(item, Service):
        return item.spec
    return item.spec.annotations, item.status.state is NodeState.DOWN


class MoveRules:
    """A start-first slot does not go down because it moves, and a rebalance makes no needless move.

    Attributes:
        tasks: ids of the tasks that a rebalance was to move.
    """

    def __init__(self, world, checker):
        self._world = world
        self._checker = checker
        self.tasks = set()
        self._changed = {}
        """When a service's spec, or anything of a node but its availability, last changed."""

    def planned(self, view, service, moves):
        """Check the moves of a rebalance before they are stored."""
        require = self._checker.require
        require(not (moves and is_sticky(service)), "a rebalance moves a slot from its data")
        load = Counter(
            task.node_id
            for task in view.tasks.by_service(service.id)
            if task.desired_state <= RUNNING >= task.status.state
        )
        for task, _, node_id in moves:
            require(load[task.node_id] > load[node_id] + 1, "a move gains nothing", load, task.id)
            load.update({task.node_id: -1, node_id: 1})
            self.tasks.add(task.id)
            self._checker.counts["moves planned"] += 1
        sources, targets = {move.task.node_id for move in moves}, {move.node_id for move in moves}
        require(not sources & targets, "a node gives and takes tasks", moves)

    def check(self, old, new):
        if isinstance(old, Service | Node) and new and _essence(old) != _essence(new):
            self._changed[old.id] = self._world.now()
        if not (isinstance(old, Task) and new and old.status.state is old.desired_state is RUNNING):
            return
        view = self._world.store.view
        service, node = view.services.get(old.service_id), view.nodes.require(old.node_id)
        if (
            new.desired_state is not TaskState.SHUTDOWN
            or service is None
            or service.spec.replicated is None
            or is_sticky(service)
            or not self._world.revision_of(service.spec.task).start_first
            or node.spec.availability is not NodeAvailability.DRAIN
            or node.status.state is NodeState.DOWN
            or any(other.role for other in view.nodes)
            or any(self._world.now() - self._changed.get(it.id, 0) < RACE for it in (service, node))
        ):
            return
        self._checker.counts["start-first drains"] += 1
        others = [
            it for it in view.tasks.by_slot(service.id, old.slot) if it.desired_state <= RUNNING
        ]
        starting = [it.id for it in others if TaskState.ASSIGNED <= it.status.state < RUNNING]
        is_served = any(it.status.state is RUNNING for it in others)
        self._checker.require(
            is_served or not starting, "a drain causes an outage", old.id, starting
        )
