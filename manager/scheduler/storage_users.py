"""Finds the replicas that write to a node's volumes and host paths. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from manager.cluster.tasks import is_live
from manager.cluster.writers import future_task, slots_of
from manager.store import View
from swarm.contract import STICKY_LABEL
from swarm.model import NodeDescription, Service, Task
from swarm.scheduler.constraints import satisfies
from swarm.settings.label_values import boolean_of
from swarm.settings.local_data import is_local_data
from swarm.settings.one_off import origin_of
from swarm.settings.pins import pin_of
from swarm.storage import Kind, Storage, storage_of
from swarm.task_writers import unshared_mounts


class Replica(NamedTuple):
    """A service's name and one of its slots, which is 0 if the service is global."""

    service: str
    slot: int

    def __str__(self) -> str:
        return f"{self.service}.{self.slot}" if self.slot else self.service


class _Use(NamedTuple):
    """A replica's writable mount, and whether its service is labelled as not sticky."""

    replica: Replica
    storage: Storage
    is_declared_shared: bool

    def clashes_with(self, other: _Use) -> bool:
        if self.replica == other.replica or not self.storage.overlaps(other.storage):
            return False
        declared = self.is_declared_shared, other.is_declared_shared
        # A path may be a mount point for shared storage. For a volume, both must say so.
        return not (any(declared) if self.storage.kind is Kind.DIRECTORY else all(declared))


def tied_slots(view: View, node_id: str) -> list[tuple[Service, int]]:
    """Return the slots that must run on a node, because it is their home or their service's pin."""
    homes: dict[str, dict[int, str]] = {}
    for home in view.clusters.only().slot_homes:
        if home.node_id:
            homes.setdefault(home.service, {})[home.slot] = home.node_id
    tied = []
    for service in view.services.all():
        places = homes.get(service.spec.annotations.name, {})
        if pin := pin_of(service.spec):
            places = dict.fromkeys(slots_of(service) or [1], pin) | places
        tied += [(service, slot) for slot in sorted(places) if places[slot] == node_id]
    return tied


class NodeStorage:
    """The replicas that write to one node's storage, or will when they next run."""

    def __init__(self, view: View, node_id: str) -> None:
        self._view = view
        self._users: dict[str, set[_Use]] = {}
        for task in _residents(view, node_id):
            self.add(task)

    def add(self, task: Task) -> None:
        """Count a task as a user of the node's storage."""
        for use in self._uses(task):
            self._users.setdefault(use.storage.root, set()).add(use)

    def sharing_with(self, task: Task) -> dict[Replica, set[str]]:
        """Return the other replicas that write to a task's storage, each with the names of that."""
        shared: dict[Replica, set[str]] = {}
        for use in self._uses(task):
            for other in filter(use.clashes_with, self._users.get(use.storage.root, ())):
                shared.setdefault(other.replica, set()).add(_name_of(use.storage))
        return shared

    def _uses(self, task: Task) -> list[_Use]:
        replica = _replica_of(task)
        is_shared = boolean_of(task.service_annotations.labels, STICKY_LABEL) is False
        node = self._view.nodes.get(task.node_id)
        uses = []
        for mount, _ in unshared_mounts(task, (node and node.description) or NodeDescription()):
            if is_local_data(mount):
                uses += [_Use(replica, storage, is_shared) for storage in storage_of(mount)]
        return uses


def _name_of(storage: Storage) -> str:
    return storage.root or storage.path.rstrip("/")


def _replica_of(task: Task) -> Replica:
    """Return a task's replica. A one-off task counts as the replica whose volumes it mounts."""
    origin = origin_of(task.service_annotations.labels)
    if origin is not None:
        return Replica(origin.name, origin.slot)
    return Replica(task.service_annotations.name, task.slot)


def _residents(view: View, node_id: str) -> Iterator[Task]:
    """Yield a node's live tasks, and the next tasks of the replicas that belong there."""
    node = view.nodes.get(node_id)
    yield from (task for task in view.tasks.by_node(node_id) if task.service_id and is_live(task))
    yield from (future_task(service, slot, node_id) for service, slot in tied_slots(view, node_id))
    for service in view.services:
        is_global = service.spec.global_ is not None
        if is_global and (node is None or satisfies(service.spec.task.placement, node)):
            yield future_task(service, 0, node_id)
