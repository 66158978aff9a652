"""Finds the replicas that write to a node's volumes and host paths. This module does no I/O."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import NamedTuple

from manager.cluster.tasks import is_live
from manager.store import View
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STICKY_LABEL
from swarm.docker.jobs import job_size
from swarm.docker.task_templates import expand_container
from swarm.docker.template import TemplateError
from swarm.model import NodeDescription, Service, Task
from swarm.scheduler.constraints import satisfies
from swarm.settings.label_values import boolean_of
from swarm.settings.local_data import is_local_data
from swarm.settings.one_off import origin_of
from swarm.settings.pins import pin_of
from swarm.specs import mounts_of


class Replica(NamedTuple):
    """A service's name and one of its slots, which is 0 if the service is global."""

    service: str
    slot: int

    def __str__(self) -> str:
        return f"{self.service}.{self.slot}" if self.slot else self.service


class Storage(NamedTuple):
    """A local volume or a host path, and the directory in it that is mounted."""

    name: str
    subpath: str = "/"

    def overlaps(self, other: Storage) -> bool:
        shorter, longer = sorted((self.subpath, other.subpath), key=len)
        return self.name == other.name and longer.startswith(shorter)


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
        return not (any(declared) if self.storage.name.startswith("/") else all(declared))


def slots_of(service: Service) -> range:
    """Return the slots that a service's spec asks for. A global service has only slot 0."""
    spec = service.spec
    if spec.replicated is not None:
        return range(1, spec.replicated.replicas + 1)
    if spec.replicated_job is not None:
        return range(1, job_size(spec).completions + 1)
    return range(1)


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


def future_task(service: Service, slot: int, node_id: str) -> Task:
    """Return a stand-in for a slot's next task, with an ID that no other task has."""
    return Task(
        id=f"next-{service.id}-{slot}",
        service_id=service.id,
        service_annotations=service.spec.annotations,
        spec=service.spec.task,
        slot=slot,
        node_id=node_id,
    )


def _storage_of(view: View, task: Task) -> set[Storage]:
    """Return the storage on its node that a task writes to, with the templates expanded."""
    node = view.nodes.get(task.node_id)
    description = (node and node.description) or NodeDescription()
    container = specs_pb2.ContainerSpec(mounts=mounts_of(task.spec))
    try:
        mounts = expand_container(container, task, description).mounts
    except TemplateError:  # The node rejects such a task.
        return set()
    found = set()
    for mount in filter(is_local_data, mounts):
        options = mount.volume_options.driver_config.options
        subpath = posixpath.normpath(mount.volume_options.subpath.strip("/"))
        subpath = "/" if subpath == "." else f"/{subpath}/"
        found.add(Storage(posixpath.normpath(mount.source), subpath))
        if "bind" in options.get("o", "") and "device" in options:
            found.add(Storage(posixpath.normpath(options["device"] + subpath)))
    return found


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
            self._users.setdefault(use.storage.name, set()).add(use)

    def sharing_with(self, task: Task) -> dict[Replica, set[str]]:
        """Return the other replicas that write to a task's storage, each with the names of that."""
        shared: dict[Replica, set[str]] = {}
        for use in self._uses(task):
            for other in filter(use.clashes_with, self._users.get(use.storage.name, ())):
                shared.setdefault(other.replica, set()).add(use.storage.name)
        return shared

    def _uses(self, task: Task) -> list[_Use]:
        replica = _replica_of(task)
        is_shared = boolean_of(task.service_annotations.labels, STICKY_LABEL) is False
        return [_Use(replica, storage, is_shared) for storage in _storage_of(self._view, task)]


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
