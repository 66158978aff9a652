"""This node's copy of the cluster's published ports and their allowlists."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection, Container, Iterable, Iterator
from dataclasses import dataclass, replace
from ipaddress import ip_network
from pathlib import Path
from typing import TypeAlias

import structlog

from agent.endpoints import Endpoint
from agent.ports.claims import Claim
from agent.ports.mesh_rules import restricted_ports
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.errors import HostError, SwarmError
from swarm.model import PortConfig, PublishMode, Task
from swarm.settings import addressing, allowlists
from swarm.settings.allowlists import ANY
from swarm.util.files import from_json, read_json, write_json
from swarm.util.ip import IPNetwork

PortId: TypeAlias = tuple[str, str, int]
"""The id of a service, a protocol and a published port."""

log = structlog.get_logger(component="balancer")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServicePort:
    """A service's published port and allowlist. ``policy.proto`` documents the fields."""

    service_id: str
    protocol: str
    number: int
    clients: str = ANY
    addresses: tuple[str, ...] = ()
    in_mesh: bool = False
    idle: bool = False

    @property
    def id(self) -> PortId:
        return self.service_id, self.protocol, self.number

    @property
    def prefixes(self) -> tuple[IPNetwork, ...]:
        return tuple(map(ip_network, self.addresses))


class PortDirectory:
    """The known published ports, saved in a file so that a restarted agent needs no manager.

    Attributes:
        ports: the ports of all services. A removed port stays here while tasks still use it.
        tasks: the host-mode ports of the tasks that may be running here, by task ID.
        is_required: whether unknown ports stay closed, because they may have an allowlist. This is
            false if the managers do not support allowlists.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.ports: dict[PortId, ServicePort] = {}
        self.tasks: dict[str, tuple[ServicePort, ...]] = {}
        self.is_required = False
        self._withdrawn: set[PortId] = set()

    def load(self) -> bool:
        """Load the saved ports, and return whether the file was usable."""
        with contextlib.suppress(SwarmError, OSError, LookupError, TypeError, ValueError):
            saved = read_json(self._path)
            ports = [from_json(ServicePort, port) for port in saved["ports"]]
            tasks = {}
            for task_id, task_ports in saved["tasks"].items():
                tasks[task_id] = tuple(from_json(ServicePort, port) for port in task_ports)
            self.tasks = tasks
            self.is_required = saved["required"]
            self.ports = {port.id: port for port in ports}
            return True
        return False

    def save(self) -> None:
        content = {
            "required": self.is_required,
            "ports": list(map(dataclasses.asdict, self.ports.values())),
            "tasks": {key: list(map(dataclasses.asdict, own)) for key, own in self.tasks.items()},
        }
        try:
            write_json(self._path, content, indent=None)
        except HostError as error:
            log.warning("ports.unsaved", reason=str(error))

    def clear(self) -> None:
        """Discard all ports and tasks, in memory and in the file."""
        self.ports = {}
        self.tasks = {}
        self._withdrawn = set()
        self.is_required = True
        self.save()

    def update(self, message: pb.WatchPortsResponse, in_mesh: Container[PortId]) -> None:
        """Apply an update from the managers, keeping removed ports that tasks still use.

        ``in_mesh`` contains the ports that tasks use in the routing mesh.
        """
        self.is_required = True
        for port in self.ports.values():
            if message.complete or port.service_id in message.services:
                self._withdrawn.add(port.id)
        for port in self._decode(message):
            self.ports[port.id] = port
            self._withdrawn.discard(port.id)
        on_host = {port.id for task_ports in self.tasks.values() for port in task_ports}
        for port_id in tuple(self._withdrawn):
            if port_id in in_mesh or port_id in on_host:
                self.ports[port_id] = replace(self.ports[port_id], in_mesh=False)
            else:
                self._withdrawn.remove(port_id)
                del self.ports[port_id]
        self.save()

    def described(self, task: Endpoint) -> Endpoint:
        """Return a task's ingress endpoint without the ports whose allowlist is still unknown."""
        record = task.record
        if not self.is_required or not record.service_id:
            return task

        def known(ports: Iterable[PortConfig]) -> tuple[PortConfig, ...]:
            return tuple(port for port in ports if _id(task, port) in self.ports)

        ports = known(record.ingress_ports)
        groups = tuple(
            replace(group, ports=known(group.ports)) for group in record.restricted_ports
        )
        if (ports, groups) == (record.ingress_ports, record.restricted_ports):
            return task
        return replace(task, record=replace(record, ingress_ports=ports, restricted_ports=groups))

    def ports_with_allowlist(self) -> set[PortId]:
        """Return the ports that do not admit every client."""
        ports = self.ports.values()
        return {port.id for port in ports if allowlists.parse_lenient(port.clients) is not None}

    def claims(self, tasks: Collection[Endpoint]) -> dict[PortId, Claim]:
        """Return the ports that the routing mesh should reserve on this host.

        These are the ports of running tasks, and of services that are waiting for a new task.
        """
        current = {key: port for key, port in self.ports.items() if port.in_mesh}
        prefixes = {key: port.prefixes for key, port in current.items() if not port.idle}
        for task in tasks:
            for port in task.record.ingress_ports:
                prefixes[_id(task, port)] = ()
        prefixes.update(restricted_ports(tasks))
        claims = {}
        for port_id, port_prefixes in prefixes.items():
            _, protocol, number = port_id
            if number:
                is_held = port_id in current or not self.is_required
                claims[port_id] = Claim(protocol, number, port_prefixes, is_held=is_held)
        return claims

    def _decode(self, message: pb.WatchPortsResponse) -> Iterator[ServicePort]:
        for service_id, service in message.services.items():
            lists = list(service.client_lists)
            for port in service.ports:
                known = self.ports.get((service_id, port.protocol, port.number))
                yield ServicePort(
                    service_id=service_id,
                    protocol=port.protocol,
                    number=port.number,
                    # A removed port's label is gone too, so prefer the allowlist that was saved
                    # here.
                    clients=known.clients if known and port.retired else lists[port.client_list],
                    addresses=tuple(port.addresses),
                    in_mesh=port.in_mesh,
                    idle=service.idle,
                )


def _id(task: Endpoint, port: PortConfig) -> PortId:
    return task.record.service_id, port.protocol.name.lower(), port.published_port


def host_ports(task: Task) -> tuple[ServicePort, ...]:
    """Return a task's host-mode ports, with the allowlists from the time of its creation."""
    labels = task.service_annotations.labels
    ports = []
    for port, (label_number, protocol) in allowlists.named_ports(task.endpoint):
        if port.publish_mode is not PublishMode.HOST:
            continue
        clients = allowlists.clients_of(labels, label_number, protocol)
        prefixes = addressing.parse_lenient(labels).prefixes_of(label_number, protocol)
        ports.append(
            ServicePort(
                service_id=task.service_id,
                protocol=protocol,
                number=port.published_port,
                clients=allowlists.show(clients),
                addresses=tuple(map(str, prefixes)),
            )
        )
    return tuple(ports)
