"""Indexed tables of the store's objects. All queries return objects sorted by ID."""

from __future__ import annotations

import copy
from bisect import bisect_left, insort
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Generic, Self, TypeAlias, TypeVar

from manager.store import storage_index
from swarm.errors import NotFoundError, WireError
from swarm.model import (
    Cluster,
    Config,
    Meta,
    Network,
    NetworkAttachment,
    Node,
    NodeRole,
    PortProtocol,
    PublishMode,
    Secret,
    Service,
    Task,
    TaskSpec,
    TaskState,
    UpdateState,
)
from swarm.settings import addressing
from swarm.settings.local_data import is_labelled_sticky
from swarm.settings.policy import STACK_LABEL
from swarm.specs import container_of, writable_sources_of
from swarm.util.caching import bytes_cache
from swarm.util.ip import IPAddress
from swarm.util.lookup import lookup


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredLease:
    """A scheduler lease, as the store keeps it. ``store.proto`` describes the fields."""

    id: str = ""
    meta: Meta = field(default_factory=Meta)
    token: str = ""
    holder: str = ""
    client_id: str = ""
    renewed_at: int = 0
    duration: int = 0


StoreObject: TypeAlias = Cluster | Node | Network | Service | Task | Secret | Config | StoredLease
T = TypeVar("T", Cluster, Node, Network, Service, Task, Secret, Config, StoredLease)
IndexKey: TypeAlias = tuple[Hashable, ...]
"""A key in a table's secondary index, such as ("node", node ID) or ("name", name)."""

_LAST = "\U0010ffff"
"""The highest Unicode character, used as the upper bound in prefix searches."""

_ASSIGNED = TaskState.ASSIGNED
_RUNNING = TaskState.RUNNING
_FAILURES = frozenset({TaskState.FAILED, TaskState.REJECTED})
_UNFINISHED = frozenset({UpdateState.UPDATING, UpdateState.PAUSED})


class TableId(IntEnum):
    """Identifies a table. The numbers are used in the log."""

    CLUSTER = 1
    NODE = 2
    NETWORK = 3
    SERVICE = 4
    TASK = 5
    SECRET = 6
    CONFIG = 7
    LEASE = 8

    @property
    def noun(self) -> str:
        """The name of the table's object type in messages, such as ``service``."""
        return self.name.lower()


class ObjectTable(Generic[T]):
    """An indexed table of all objects of one type."""

    id: TableId

    def __init__(self) -> None:
        self._objects: dict[str, T] = {}
        self._ids: list[str] = []
        """The IDs of all objects, sorted."""
        self._names: list[tuple[str, str]] = []
        """The name and ID of every object that has a name, sorted."""
        self._index: dict[IndexKey, set[str]] = {}

    def __len__(self) -> int:
        return len(self._objects)

    def __iter__(self) -> Iterator[T]:
        return iter(self.all())

    def __contains__(self, object_id: str) -> bool:
        return object_id in self._objects

    def copy(self) -> Self:
        """Return an independent table with the same objects, which are immutable."""
        table = copy.copy(self)
        table._objects = self._objects.copy()  # noqa: SLF001
        table._ids = self._ids.copy()  # noqa: SLF001
        table._names = self._names.copy()  # noqa: SLF001
        table._index = {key: ids.copy() for key, ids in self._index.items()}  # noqa: SLF001
        return table

    def get(self, object_id: str) -> T | None:
        """Return the object with this ID, or None."""
        return self._objects.get(object_id)

    def require(self, object_id: str) -> T:
        """Return the object with this ID.

        Raises:
            NotFoundError: there is none.
        """
        item = self.get(object_id)
        if item is None:
            raise NotFoundError(f"{self.id.noun} {object_id} not found")
        return item

    def all(self) -> tuple[T, ...]:
        """Return every object."""
        return tuple(map(self._objects.__getitem__, self._ids))

    def find(self, name: str) -> T | None:
        """Return the network or service with this name, ignoring case, or None."""
        matches = self._select(("name", name.lower()))
        return matches[0] if matches else None

    def named(self, names: Collection[str]) -> tuple[T, ...]:
        """Return the objects with any of these case-sensitive names.

        Unlike :meth:`find`, this includes objects that are retired or pending deletion.
        """
        ids: set[str] = set()
        for name in names:
            # Appending NUL gives the next string in sort order.
            ids.update(self._between(name, f"{name}\0"))
        return self._in_order(ids)

    def with_name_prefix(self, prefixes: Collection[str]) -> tuple[T, ...]:
        """Return the objects whose names start with any of ``prefixes``."""
        if "" in prefixes:
            return self.all()
        ids: set[str] = set()
        for prefix in prefixes:
            ids.update(self._between(prefix, prefix + _LAST))
        return self._in_order(ids)

    def with_id_prefix(self, prefixes: Collection[str]) -> tuple[T, ...]:
        """Return the objects whose IDs start with any of ``prefixes``."""
        ids: set[str] = set()
        for prefix in prefixes:
            start = bisect_left(self._ids, prefix)
            stop = bisect_left(self._ids, prefix + _LAST)
            ids.update(self._ids[start:stop])
        return self._in_order(ids)

    def in_stack(self, stack: str) -> tuple[T, ...]:
        """Return the objects that are labelled as part of ``stack``."""
        return self._select(("stack", stack))

    def resolve(self, argument: str) -> T:
        """Look up a network or service by ID, name or unique ID prefix.

        Raises:
            NotFoundError: nothing matches, or the argument is empty.
            InvalidArgumentError: the ID prefix is ambiguous.

        Source: dockerd resolves arguments in this order.
        """
        if not argument:
            raise NotFoundError(f"{self.id.noun} name or id is empty")
        exact = self.get(argument) or self.find(argument)
        if exact is not None:
            return exact
        matches = self.with_id_prefix([argument])
        match = lookup(self.id.noun, argument, matches, lambda item: (item.id, ""))
        return match or self.require(argument)

    def replace(self, old: T | None, new: T | None) -> None:
        """Replace an object and update the indexes. Only the store calls this.

        ``old`` is None to create an object, and ``new`` is None to delete one.
        """
        item = new or old
        assert item is not None  # noqa: S101  # one of the two exists
        index = self._index
        item_id = item.id
        if new is None:
            del self._objects[item_id], self._ids[bisect_left(self._ids, item_id)]
        else:
            self._objects[item_id] = new
        if old is None:
            insort(self._ids, item_id)
        old_name = name_of(old) if old else ""
        new_name = name_of(new) if new else ""
        if old_name and old_name != new_name:
            del self._names[bisect_left(self._names, (old_name, item_id))]
        if new_name and old_name != new_name:
            insort(self._names, (new_name, item_id))
        before = set(self._keys(old)) if old is not None else set()
        for key in self._keys(new) if new is not None else ():
            ids = index.get(key)
            if ids is None:
                index[key] = {item_id}
            else:
                ids.add(item_id)
            before.discard(key)
        for key in before:
            ids = index[key]
            ids.remove(item_id)
            if not ids:
                del index[key]

    def put_same_keys(self, item: T) -> None:
        """Replace an object whose index keys are unchanged. Only the store calls this."""
        self._objects[item.id] = item

    def _keys(self, item: T) -> Iterator[IndexKey]:
        """Yield the keys under which an object is indexed."""
        if name := name_of(item):
            yield "name", name.lower()
        if not isinstance(item, Task | StoredLease):
            yield from _stack_keys(item.spec.annotations.labels)

    def _select(self, *keys: IndexKey) -> tuple[T, ...]:
        """Return the objects that are indexed under any of ``keys``."""
        ids: set[str] = set()
        for key in keys:
            ids.update(self._index.get(key, ()))
        return self._in_order(ids)

    def _between(self, first: str, end: str) -> list[str]:
        """Return the IDs of the objects for which ``first <= name < end``."""
        start = bisect_left(self._names, (first,))
        stop = bisect_left(self._names, (end,))
        return [object_id for _, object_id in self._names[start:stop]]

    def _in_order(self, ids: Collection[str]) -> tuple[T, ...]:
        return tuple([self._objects[object_id] for object_id in sorted(ids)])


class ClusterTable(ObjectTable[Cluster]):
    """The table that holds the single cluster object."""

    id = TableId.CLUSTER

    def only(self) -> Cluster:
        """Return the cluster.

        Raises:
            NotFoundError: it was not created yet.
        """
        for cluster in self.all():
            return cluster
        raise NotFoundError("cluster not found")


class NodeTable(ObjectTable[Node]):
    """The table of nodes, indexed by address, role and network."""

    id = TableId.NODE

    def by_network(self, network_id: str) -> tuple[Node, ...]:
        """Return the nodes that have a load balancer address on a network."""
        return self._select(("network", network_id))

    def managers(self) -> tuple[Node, ...]:
        """Return the nodes whose role is manager."""
        return self._select(("manager",))

    def has_address(self, address: str) -> bool:
        """Return whether a node's last session came from this address."""
        return ("address", address) in self._index

    def _keys(self, item: Node) -> Iterator[IndexKey]:
        yield "address", item.status.addr
        if item.role is NodeRole.MANAGER:
            yield ("manager",)
        for attachment in item.attachments:
            yield "network", attachment.network.id


class NetworkTable(ObjectTable[Network]):
    """The table of networks. Lookups by name skip networks that are pending deletion."""

    id = TableId.NETWORK

    def ingress(self) -> Network | None:
        """Return the ingress network, or None."""
        networks = self._select(("ingress",))
        return networks[0] if networks else None

    def attachable(self) -> tuple[Network, ...]:
        """Return the visible networks that standalone containers may join."""
        return self._select(("attachable",))

    def visible(self) -> tuple[Network, ...]:
        """Return all networks except those that are pending deletion."""
        return tuple([network for network in self.all() if not network.pending_delete])

    def resolve(self, argument: str) -> Network:
        """Look up a network like :meth:`ObjectTable.resolve`, unless it is pending deletion."""
        network = super().resolve(argument)
        if network.pending_delete:
            raise NotFoundError(f"network {argument} not found")
        return network

    def _keys(self, item: Network) -> Iterator[IndexKey]:
        if item.pending_delete:
            return
        yield from super()._keys(item)
        if item.spec.ingress:
            yield ("ingress",)
        if item.spec.attachable:
            yield ("attachable",)


class ServiceTable(ObjectTable[Service]):
    """The table of services, indexed by the networks, ports, secrets and configs that they use."""

    id = TableId.SERVICE

    def by_host_port(self, protocol: PortProtocol, port: int) -> tuple[Service, ...]:
        """Return the services that publish a port in host mode. There may be several."""
        return self._select(("host port", protocol, port))

    def by_network(self, network: Network) -> tuple[Service, ...]:
        """Return the services that use a network, by ID or name, or have a virtual IP on it."""
        return self._select(("network", network.id), ("network", network.spec.annotations.name))

    def using_files(self, file_ids: Collection[str]) -> tuple[Service, ...]:
        """Return the services that use one of these secrets or configs."""
        return self._select(*(("file", file_id) for file_id in file_ids))

    def needs_file(self, file_id: str) -> bool:
        """Return whether a service uses a secret or config, or would after a rollback."""
        return ("file", file_id) in self._index or ("previous", "file", file_id) in self._index

    def mounting(self, volumes: Iterable[str]) -> tuple[Service, ...]:
        """Return the services that mount one of these named volumes."""
        return self._select(*map(storage_index.volume_key, volumes))

    def writing_near(self, task: TaskSpec) -> Iterator[Service]:
        """Yield the services that may write to a task's data, by their current or previous spec."""
        for service in self._select(*storage_index.nearby_keys(task)):
            specs = filter(None, (service.spec, service.previous_spec))
            if any(storage_index.may_overlap(task, spec.task) for spec in specs):
                yield service

    def sticky(self) -> tuple[Service, ...]:
        """Return the services that are labelled as sticky."""
        return self._select(("sticky",))

    def reserving(self, address: IPAddress) -> tuple[Service, ...]:
        """Return the services whose labels reserve ``address`` as a fixed address.

        A service's previous spec also counts while its update may still be rolled back.
        """
        return self._select(("fixed", address.version, int(address)))

    def reserves(self, version: int, number: int) -> bool:
        """Return whether any service reserves a fixed address, given as IP version and integer."""
        return ("fixed", version, number) in self._index

    def _keys(self, item: Service) -> Iterator[IndexKey]:
        yield from super()._keys(item)
        yield from _file_keys(item.spec.task.container)
        yield from storage_index.volume_keys(item.spec.task)
        yield from storage_index.writer_keys(item.spec.task)
        if item.previous_spec is not None:
            yield from storage_index.writer_keys(item.previous_spec.task)
            for key in _file_keys(item.previous_spec.task.container):
                yield "previous", *key
        if is_labelled_sticky(item.spec):
            yield ("sticky",)
        is_unfinished = item.update_status is not None and item.update_status.state in _UNFINISHED
        specs = [item.spec]
        if is_unfinished and item.previous_spec is not None:
            specs.append(item.previous_spec)
        for spec in specs:
            for address, _ in addressing.parse_lenient(spec.annotations.labels).fixed():
                yield "fixed", address.version, int(address)
        for config in (*item.spec.task.networks, *item.spec.networks):
            yield "network", config.target
        for virtual_ip in item.endpoint.virtual_ips if item.endpoint else ():
            yield "network", virtual_ip.network_id
        for port in item.spec.endpoint.ports if item.spec.endpoint else ():
            if port.publish_mode is PublishMode.HOST and port.published_port:
                yield "host port", port.protocol, port.published_port


class FileTable(ObjectTable[T]):
    """Base class of the tables of secrets and configs."""

    def retired(self) -> tuple[T, ...]:
        """Return the superseded versions of secrets or configs, which :meth:`find` skips."""
        return self._select(("retired",))


class SecretTable(FileTable[Secret]):
    """The table of secrets, including their superseded versions."""

    id = TableId.SECRET

    def _keys(self, item: Secret) -> Iterator[IndexKey]:
        return iter([("retired",)]) if item.retired else super()._keys(item)


class ConfigTable(FileTable[Config]):
    """The table of configs, including their superseded versions."""

    id = TableId.CONFIG

    def _keys(self, item: Config) -> Iterator[IndexKey]:
        return iter([("retired",)]) if item.retired else super()._keys(item)


class SchedulerLeaseTable(ObjectTable[StoredLease]):
    """The table of external schedulers' leases, which may include expired ones."""

    id = TableId.LEASE


class TaskTable(ObjectTable[Task]):
    """The table of service tasks and of the attachment tasks of standalone containers.

    Tasks embed copies of their networks. Rewriting thousands of tasks whenever a network changes
    would block the event loop, so each task gets the new copy when it is next read.
    """

    id = TableId.TASK

    def __init__(self) -> None:
        super().__init__()
        self._unembedded: dict[str, dict[str, Network]] = {}
        """The networks that have changed since a task was last read, by task and network ID."""

    def copy(self) -> Self:
        table = super().copy()
        table._unembedded = {key: newer.copy() for key, newer in self._unembedded.items()}  # noqa: SLF001
        return table

    def get(self, object_id: str) -> Task | None:
        if object_id in self._unembedded:
            self._refresh((object_id,))
        return self._objects.get(object_id)

    def all(self) -> tuple[Task, ...]:
        self._refresh(tuple(self._unembedded))
        return super().all()

    def replace(self, old: Task | None, new: Task | None) -> None:
        if old is not None:
            self._unembedded.pop(old.id, None)
        super().replace(old, new)

    def embed(self, network: Network) -> None:
        """Replace the tasks' copies of a network. Only the store calls this."""
        for task_id in self._index.get(("network", network.id), ()):
            self._unembedded.setdefault(task_id, {})[network.id] = network

    def by_node(self, node_id: str) -> tuple[Task, ...]:
        """Return the tasks of a node. An empty ID selects the unassigned tasks."""
        return self._select(("node", node_id))

    def by_service(self, service_id: str) -> tuple[Task, ...]:
        """Return the tasks of a service. An empty ID selects the tasks without a service."""
        return self._select(("service", service_id))

    def using_file(self, file_id: str) -> tuple[Task, ...]:
        """Return the tasks in any state that use a secret or config."""
        return self._select(("file", file_id))

    def writing_to(self, sources: Collection[str]) -> tuple[Task, ...]:
        """Return the tasks in any state that mount one of these volumes or paths read-write."""
        return self._select(*(("writes", source) for source in sources))

    def by_network(self, network_id: str) -> tuple[Task, ...]:
        """Return the tasks that are attached to a network or request it in their spec."""
        return self._select(("network", network_id))

    def by_slot(self, service_id: str, slot: int) -> tuple[Task, ...]:
        """Return the tasks in a slot of a service; all tasks of a global service have slot 0."""
        return self._select(("slot", service_id, slot))

    def failed(self, service_id: str) -> tuple[Task, ...]:
        """Return the tasks of a service that have failed or were rejected."""
        return self._select(("failed", service_id))

    def reserving(self, node_id: str) -> tuple[Task, ...]:
        """Return a node's unfinished tasks that may hold resources or host ports."""
        return self._select(("reserving", node_id))

    def count_of_service(self, service_id: str) -> int:
        """Count a service's tasks, whatever their state."""
        return len(self._index.get(("service", service_id), ()))

    def count_active(self, node_id: str, service_id: str | None = None) -> int:
        """Count a node's tasks that should run and have not ended, optionally for one service."""
        return len(self._index.get(("active", node_id, service_id), ()))

    def count_on_node(self, node_id: str, network_id: str) -> int:
        """Return how many tasks of a node are attached to a network, whatever their state."""
        return len(self._index.get(("node", node_id, network_id), ()))

    def _in_order(self, ids: Collection[str]) -> tuple[Task, ...]:
        if self._unembedded:
            self._refresh(filter(self._unembedded.__contains__, ids))
        return super()._in_order(ids)

    def _refresh(self, task_ids: Iterable[str]) -> None:
        """Give tasks the copies of the networks that have changed since they were last read."""
        for task_id in task_ids:
            task = self._objects[task_id]
            networks = with_networks(task.networks, self._unembedded.pop(task_id))
            self._objects[task_id] = replace(task, networks=networks)

    def _keys(self, item: Task) -> Iterator[IndexKey]:
        yield "node", item.node_id
        yield "service", item.service_id
        yield "slot", item.service_id, item.slot
        yield from _stack_keys(item.annotations.labels, item.service_annotations.labels)
        yield from _file_keys(item.spec.container)
        yield from _write_keys(item.spec)
        state = item.status.state
        if state in _FAILURES:
            yield "failed", item.service_id
        elif _ASSIGNED <= state <= _RUNNING:
            if item.desired_state <= _RUNNING:
                yield "active", item.node_id, None
                yield "active", item.node_id, item.service_id
            if item.spec.resources or (item.endpoint is not None and item.endpoint.ports):
                yield "reserving", item.node_id
        for attachment in item.networks:
            yield "network", attachment.network.id
            yield "node", item.node_id, attachment.network.id
        for config in item.spec.networks:
            yield "network", config.target


def with_networks(
    attachments: Iterable[NetworkAttachment], networks: Mapping[str, Network]
) -> tuple[NetworkAttachment, ...]:
    """Return the attachments with new copies of some networks, which are given by ID."""
    updated = []
    for attachment in attachments:
        network = networks.get(attachment.network.id)
        updated.append(attachment if network is None else replace(attachment, network=network))
    return tuple(updated)


def _stack_keys(*labels: Mapping[str, str]) -> list[IndexKey]:
    return [("stack", label_set[STACK_LABEL]) for label_set in labels if STACK_LABEL in label_set]


def _write_keys(spec: TaskSpec) -> list[IndexKey]:
    """Return the index keys for a task's writable mounts."""
    try:
        return [("writes", source) for source in writable_sources_of(spec)]
    except WireError:  # a committed entry must still be applied
        return []


@bytes_cache(maxsize=4096)
def _file_keys(container: bytes | None) -> tuple[IndexKey, ...]:
    """Return the index keys for a container's secrets and configs."""
    try:
        spec = container_of(TaskSpec(container=container))
    except WireError:  # a committed entry must still be applied
        return ()
    keys: list[IndexKey] = [("file", secret.secret_id) for secret in spec.secrets]
    keys += [("file", config.config_id) for config in spec.configs]
    return tuple(keys)


def name_of(item: StoreObject) -> str:
    """Return an object's name, or the host name if it is a node."""
    if isinstance(item, Node):
        return item.hostname
    if isinstance(item, Task):
        return item.annotations.name
    if isinstance(item, StoredLease):
        return item.id
    return item.spec.annotations.name
