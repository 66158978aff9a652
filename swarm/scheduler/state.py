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
            item = change.item
            objects = self._tables[type(item)]
            if change.removed:
                objects.pop(item.id, None)
            else:
                objects[item.id] = item
            if isinstance(item, Task):
                self._index(item, removed=change.removed)
        for allocation in update.allocations:
            key = allocation.network_id, allocation.subnet
            if allocation.removed:
                self.allocations.pop(key, None)
            else:
                self.allocations[key] = allocation
        self.version = update.version or self.version

    def tasks_of(self, service_id: str) -> tuple[Task, ...]:
        """Return a service's tasks, oldest first."""
        tasks = self._tasks_by_service.get(service_id, {}).values()
        return tuple(sorted(tasks, key=lambda task: (task.meta.created_at or 0, task.id)))

    def service(self, name: str) -> Service | None:
        for service in self.services.values():
            if service.spec.annotations.name == name:
                return service
        return None

    def available_nodes(self) -> tuple[Node, ...]:
        """Return the nodes that accept new tasks, ordered by id."""
        available = []
        for _, node in sorted(self.nodes.items()):
            is_ready = node.status.state is NodeState.READY
            if is_ready and node.spec.availability is NodeAvailability.ACTIVE:
                available.append(node)
        return tuple(available)

    def _index(self, task: Task, *, removed: bool) -> None:
        tasks = self._tasks_by_service.setdefault(task.service_id, {})
        if removed:
            tasks.pop(task.id, None)
            if not tasks:
                del self._tasks_by_service[task.service_id]
        else:
            tasks[task.id] = task
