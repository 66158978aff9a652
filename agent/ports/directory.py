"""What the managers have said about published ports, and the host-mode ports of local tasks."""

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
    """A published port; ``PortPolicy`` and ``ServicePorts`` in ``policy.proto`` have the details."""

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
    """The ports, and the file from which a restarted agent gets them without a manager.

    Attributes:
        ports: of all services. One that the managers have withdrawn stays while tasks use it.
        tasks: the host-mode ports of the tasks that may be running here, by task id.
        is_required: a port that is missing here may have an allowlist, so it stays closed. False
            with managers that know no such lists.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.ports: dict[PortId, ServicePort] = {}
        self.tasks: dict[str, tuple[ServicePort, ...]] = {}
        self.is_required = False
        self._withdrawn: set[PortId] = set()

    def load(self) -> bool:
        """Read the file; return whether there is a usable one."""
        with contextlib.suppress(SwarmError, OSError, LookupError, TypeError, ValueError):
            saved = read_json(self._path)
            ports = [from_json(ServicePort, port) for port in saved["ports"]]
            self.tasks = {
                task_id: tuple(from_json(ServicePort, port) for port in own)
                for task_id, own in saved["tasks"].items()
            }
            self.ports, self.is_required = {port.id: port for port in ports}, saved["required"]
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
        """Forget everything, as a reboot does."""
        self.ports, self.tasks, self._withdrawn, self.is_required = {}, {}, set(), True
        self.save()

    def update(self, message: pb.WatchPortsResponse, in_mesh: Container[PortId]) -> None:
        """Apply a message of the managers, given the ports that tasks have in the routing mesh."""
        self.is_required = True
        self._withdrawn.update(
            port_id for port_id in self.ports if message.complete or port_id[0] in message.services
        )
        for port in self._decode(message):
            self.ports[port.id] = port
            self._withdrawn.discard(port.id)
        on_host = {port.id for own in self.tasks.values() for port in own}
        for port_id in tuple(self._withdrawn):
            if port_id in in_mesh or port_id in on_host:
                self.ports[port_id] = replace(self.ports[port_id], in_mesh=False)
            else:
                self._withdrawn.remove(port_id)
                del self.ports[port_id]
        self.save()

    def described(self, task: Endpoint) -> Endpoint:
        """Return a task of the ingress network without the ports that must stay closed for now."""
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
        """Return the mesh's ports: those of the tasks, and of services that are between two tasks."""
        current = {key: port for key, port in self.ports.items() if port.in_mesh}
        prefixes = {key: port.prefixes for key, port in current.items() if not port.idle}
        prefixes |= {_id(task, port): () for task in tasks for port in task.record.ingress_ports}
        return {
            key: Claim(key[1], key[2], where, is_held=key in current or not self.is_required)
            for key, where in (prefixes | restricted_ports(tasks)).items()
            if key[2]
        }

    def _decode(self, message: pb.WatchPortsResponse) -> Iterator[ServicePort]:
        for service_id, service in message.services.items():
            lists = list(service.client_lists)
            for port in service.ports:
                known = self.ports.get((service_id, port.protocol, port.number))
                yield ServicePort(
                    service_id=service_id,
                    protocol=port.protocol,
                    number=port.number,
                    # The label went with the port, so the managers may have forgotten the list.
                    clients=known.clients if known and port.retired else lists[port.client_list],
                    addresses=tuple(port.addresses),
                    in_mesh=port.in_mesh,
                    idle=service.idle,
                )


def _id(task: Endpoint, port: PortConfig) -> PortId:
    return task.record.service_id, port.protocol.name.lower(), port.published_port


def host_ports(task: Task) -> tuple[ServicePort, ...]:
    """Return a task's host-mode ports, with the lists that they had when it was created."""
    labels = task.service_annotations.labels
    return tuple(
        ServicePort(
            service_id=task.service_id,
            protocol=name[1],
            number=port.published_port,
            clients=allowlists.show(allowlists.clients_of(labels, *name)),
            addresses=tuple(map(str, addressing.parse_lenient(labels).prefixes_of(*name))),
        )
        for port, name in allowlists.named_ports(task.endpoint)
        if port.publish_mode is PublishMode.HOST
    )
