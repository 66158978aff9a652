"""Tracks the nodes and tasks on the ingress network, and reports what their changes affect.

A changed task costs time for its own ports, however many other tasks and services there are. This
module does no I/O.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, TypeVar

from agent.dataplane import names
from agent.dataplane.model import RemoteEndpoint
from agent.endpoints import EndpointTable
from agent.nft.table import Elements
from agent.ports import mesh_rules
from agent.ports.claims import Claim, MeshService, MeshTask, Port, ServicePort, TaskBackends
from agent.ports.mesh_rules import MeshNode
from swarm.util.ip import IPAddress

T = TypeVar("T")

BATCH: Final = 256
"""Maximum number of tasks that change in one step, which blocks the event loop."""

NODES: Final = "nodes"
"""The name of the part of the router's elements that describes the other nodes."""


@dataclass(slots=True)
class MeshChange:
    """The new state of everything that some changes to the ingress network affect.

    Attributes:
        claims: each service's claims, by its ID.
        backends: each task's backends, by its gossip key.
        elements: parts of the router's set elements, each under a lasting name.
        is_local: whether an endpoint on this node has changed.
    """

    claims: dict[str, Mapping[Port, Claim]] = field(default_factory=dict)
    backends: dict[str, TaskBackends] = field(default_factory=dict)
    elements: dict[Hashable, Elements] = field(default_factory=dict)
    is_local: bool = False


@dataclass(slots=True)
class _Service:
    """A service's tasks by gossip key: grouped by :attr:`MeshTask.kind`, and those on this node."""

    kinds: dict[Hashable, dict[str, MeshTask]] = field(default_factory=dict)
    local: dict[str, MeshTask] = field(default_factory=dict)


class MeshMembers:
    """A copy of the ingress network's members, which only :meth:`changes` updates.

    Attributes:
        network: the version of the network that the copy has.
        nodes: the other Overswarm nodes.
    """

    def __init__(self, endpoints: EndpointTable) -> None:
        self._endpoints = endpoints
        self.network = endpoints.remote.network
        self.nodes: frozenset[MeshNode] = frozenset()
        self._nodes: dict[IPAddress, MeshNode] = {}
        self._node_vteps: Counter[IPAddress] = Counter()
        self._vteps: dict[IPAddress, IPAddress] = {}  # By remote address.
        self._hosted: dict[IPAddress, set[IPAddress]] = {}  # the addresses behind each tunnel
        self._local: set[IPAddress] = set()
        self._tasks: dict[str, MeshTask] = {}
        self._keys: dict[IPAddress, set[str]] = {}
        self._services: dict[str, _Service] = {}
        self._described: Mapping[str, Mapping[Port, ServicePort]] = {}
        self._needs_description = False
        self._outdated_addresses = set(endpoints.addresses())
        self._outdated_keys = dict.fromkeys(endpoints.rows)

    def task_changed(self, key: str) -> None:
        """Note that a row of the endpoint table has changed."""
        self._outdated_keys[key] = None

    def addresses_changed(self, addresses: Iterable[IPAddress]) -> None:
        """Note that addresses have appeared, moved or disappeared."""
        self._outdated_addresses.update(addresses)

    def changes(
        self, described: Mapping[str, Mapping[Port, ServicePort]], *, needs_description: bool
    ) -> Iterator[MeshChange]:
        """Catch up with the endpoint table, in steps of at most :data:`BATCH` tasks.

        See :class:`MeshService` for the arguments. ``described`` has the ports of each service.
        """
        change = MeshChange()
        self._follow_addresses(change)
        service_ids = self._follow_descriptions(described, needs_description)
        for _ in range(0, len(self._outdated_keys) or 1, BATCH):
            for key in list(itertools.islice(self._outdated_keys, BATCH)):
                del self._outdated_keys[key]
                service_ids |= self._follow_task(key, change)
            for service_id in service_ids:
                change.claims[service_id] = self._claims(service_id)
            yield change
            change = MeshChange()
            service_ids = set()

    def _follow_addresses(self, change: MeshChange) -> None:
        remote = self._endpoints.remote
        if remote.network is not self.network:
            self.network = remote.network
            self._outdated_addresses.update(self._vteps)
        has_new_nodes = False
        for ip in self._outdated_addresses:
            peer = remote.get(ip)
            self._locate(ip, None if peer is None else peer.vtep)
            node = None if peer is None else self._as_node(peer)
            if node != self._nodes.get(ip):
                self._put_node(ip, node)
                has_new_nodes = True
            if (ip in self._local) != (ip in self._endpoints.local):
                self._local ^= {ip}
                change.is_local = True
        self._outdated_addresses.clear()
        if has_new_nodes:
            self.nodes = frozenset(self._nodes.values())
            change.elements[NODES] = mesh_rules.node_elements(self.nodes)

    def _locate(self, ip: IPAddress, vtep: IPAddress | None) -> None:
        before = self._vteps.get(ip)
        if vtep == before:
            return
        if before is not None:
            del self._vteps[ip]
            _discard(self._hosted, before, ip)
        if vtep is not None:
            self._vteps[ip] = vtep
            self._hosted.setdefault(vtep, set()).add(ip)
        self._outdate_tasks_at([ip])

    def _as_node(self, peer: RemoteEndpoint) -> MeshNode | None:
        """Return the Overswarm node that a peer is, or None for a task or a Docker engine."""
        network = self.network
        subnet = network.subnet_of(peer.ip)
        if subnet is None or peer.mac != names.vxlan_mac(peer.vtep, network.vni_of(subnet)):
            return None
        return MeshNode(
            vtep=peer.vtep,
            address=peer.ip,
            number=mesh_rules.node_number(peer.ip, network.subnets.index(subnet)),
            mac=peer.mac,
            macs=tuple(names.vxlan_mac(peer.vtep, vni) for vni in sorted(network.vnis)),
        )

    def _put_node(self, ip: IPAddress, node: MeshNode | None) -> None:
        """Add or remove a node. The tasks on a host without one count as Docker's."""
        before = self._nodes.pop(ip, None)
        if before is not None:
            self._node_vteps[before.vtep] -= 1
            if not self._node_vteps[before.vtep]:
                del self._node_vteps[before.vtep]
            self._outdate_tasks_at(self._hosted.get(before.vtep, ()))
        if node is not None:
            self._nodes[ip] = node
            self._node_vteps[node.vtep] += 1
            self._outdate_tasks_at(self._hosted[node.vtep])

    def _outdate_tasks_at(self, addresses: Iterable[IPAddress]) -> None:
        for ip in addresses:
            self._outdated_keys |= dict.fromkeys(self._keys.get(ip, ()))

    def _follow_descriptions(
        self, described: Mapping[str, Mapping[Port, ServicePort]], needs_description: bool
    ) -> set[str]:
        """Return the IDs of the services whose description has changed, and outdate their tasks."""
        before = self._described
        affects_all = needs_description != self._needs_description
        # Unchanged descriptions are identical objects, so their ports are not compared.
        if described == before and not affects_all:
            return set()
        self._described = dict(described)
        self._needs_description = needs_description
        service_ids = set()
        for service_id in {*before, *described, *self._services}:
            if affects_all or before.get(service_id) is not described.get(service_id):
                service_ids.add(service_id)
                for tasks in self._services.get(service_id, _Service()).kinds.values():
                    self._outdated_keys |= dict.fromkeys(tasks)
        return service_ids

    def _follow_task(self, key: str, change: MeshChange) -> set[str]:
        """Bring a task up to date, and return the IDs of its former and present service."""
        before = self._tasks.get(key)
        after = self._read_task(key)
        if before is not None:
            self._remove_task(key, before)
        change.backends[key] = TaskBackends("", {})
        if after is not None:
            self._add_task(key, after)
            change.backends[key] = self._service(after.service_id, ()).backends_of(after)
        versions = [task for task in (before, after) if task is not None]
        for ip in {task.endpoint.ip for task in versions if task.is_on_engine}:
            tasks = [self._tasks[other] for other in self._keys.get(ip, ())]
            change.elements[ip] = mesh_rules.engine_elements(tasks)
        for service_id in {task.service_id for task in versions if task.endpoint.local}:
            local = self._services.get(service_id, _Service()).local
            service = self._service(service_id, local.values())
            change.elements["service", service_id] = mesh_rules.task_elements(service)
            change.is_local = True
        return {task.service_id for task in versions}

    def _read_task(self, key: str) -> MeshTask | None:
        endpoint = self._endpoints.rows.get(key)
        if endpoint is None:
            return None
        if endpoint.local:
            return MeshTask(endpoint)
        vtep = self._vteps.get(endpoint.ip)
        is_routed = vtep is not None
        return MeshTask(endpoint, is_routed, is_routed and vtep not in self._node_vteps)

    def _add_task(self, key: str, task: MeshTask) -> None:
        self._tasks[key] = task
        self._keys.setdefault(task.endpoint.ip, set()).add(key)
        service = self._services.setdefault(task.service_id, _Service())
        service.kinds.setdefault(task.kind, {})[key] = task
        if task.endpoint.local:
            service.local[key] = task

    def _remove_task(self, key: str, task: MeshTask) -> None:
        del self._tasks[key]
        _discard(self._keys, task.endpoint.ip, key)
        service = self._services[task.service_id]
        service.local.pop(key, None)
        alike = service.kinds[task.kind]
        del alike[key]
        if not alike:
            del service.kinds[task.kind]
        if not service.kinds:
            del self._services[task.service_id]

    def _claims(self, service_id: str) -> Mapping[Port, Claim]:
        kinds = self._services.get(service_id, _Service()).kinds
        examples = [next(iter(tasks.values())) for tasks in kinds.values()]
        return self._service(service_id, examples).claims()

    def _service(self, service_id: str, tasks: Collection[MeshTask]) -> MeshService:
        described = self._described.get(service_id, {})
        return MeshService(service_id, tasks, described, self._needs_description)


def _discard(groups: dict[IPAddress, set[T]], ip: IPAddress, member: T) -> None:
    groups[ip].remove(member)
    if not groups[ip]:
        del groups[ip]
