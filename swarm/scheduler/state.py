"""A local copy of the cluster's objects, updated from a watch. This module does no I/O."""

from __future__ import annotations

from typing import Any

from swarm.model import Network, Node, NodeAvailability, NodeState, Service, Task
from swarm.scheduler.model import Allocation, WatchUpdate


class ClusterState:
    """A local copy of the cluster's objects, built by applying watch updates in order.

    Objects are keyed by ID, and allocations by network ID and subnet. ``version`` is 0 while the
    copy is incomplete.
    """

    def __init__(self) -> None:
        self.version = 0
        self.nodes: dict[str, Node] = {}
        self.services: dict[str, Service] = {}
        self.tasks: dict[str, Task] = {}
        self.networks: dict[str, Network] = {}
        self.allocations: dict[tuple[str, str], Allocation] = {}
        self._tasks_by_service: dict[str, dict[str, Task]] = {}
        self._tables: dict[type[Any], dict[str, Any]] = {
            Node: self.nodes,
            Service: self.services,
            Task: self.tasks,
            Network: self.networks,
        }

    def apply(self, update: WatchUpdate) -> None:
        if update.reset:
            self.version = 0
            self.allocations.clear()
            self._tasks_by_service.clear()
            for table in self._tables.values():
                table.clear()
        for change in update.changes:
            item, objects = change.item, self._tables[type(change.item)]
            if change.removed:
                objects.pop(item.id, None)
            else:
                objects[item.id] = item
            if isinstance(item, Task):
                self._index(item, removed=change.removed)
        for each in update.allocations:
            key = each.network_id, each.subnet
            if each.removed:
                self.allocations.pop(key, None)
            else:
                self.allocations[key] = each
        self.version = update.version or self.version

    def tasks_of(self, service_id: str) -> tuple[Task, ...]:
        """Return a service's tasks, oldest first."""
        found = self._tasks_by_service.get(service_id, {}).values()
        return tuple(sorted(found, key=lambda task: (task.meta.created_at or 0, task.id)))

    def service(self, name: str) -> Service | None:
        return next(
            (each for each in self.services.values() if each.spec.annotations.name == name), None
        )

    def available_nodes(self) -> tuple[Node, ...]:
        """Return the nodes that accept new tasks, ordered by id."""
        return tuple(
            node
            for _, node in sorted(self.nodes.items())
            if node.status.state is NodeState.READY
            and node.spec.availability is NodeAvailability.ACTIVE
        )

    def _index(self, task: Task, *, removed: bool) -> None:
        tasks = self._tasks_by_service.setdefault(task.service_id, {})
        if removed:
            tasks.pop(task.id, None)
            if not tasks:
                del self._tasks_by_service[task.service_id]
        else:
            tasks[task.id] = task
