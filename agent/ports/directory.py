"""This node's copy of the cluster's published ports and their allowlists."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import fields, replace
from pathlib import Path
from typing import Final, TypeAlias

import structlog

from agent.ports.claims import Port, ServicePort
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.errors import HostError, SwarmError
from swarm.model import PublishMode, Task
from swarm.settings import addressing, allowlists
from swarm.util.files import from_json, replace_file

Ports: TypeAlias = Mapping[Port, ServicePort]

_FIELDS: Final = tuple(field.name for field in fields(ServicePort))

log = structlog.get_logger(component="balancer")


class PortDirectory:
    """The known published ports, saved in a file so that a restarted agent needs no manager.

    Attributes:
        services: the ports of each service. A removed port stays here while tasks still use it. A
            change replaces the service's mapping, so that it can be detected by identity.
        tasks: the host-mode ports of the tasks that may be running here, by task ID.
        is_required: whether unknown ports stay closed, because they may have an allowlist. This is
            false if the managers do not support allowlists.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self.services: dict[str, Ports] = {}
        self.tasks: dict[str, Ports] = {}
        self.is_required = False
        self._withdrawn: dict[str, set[Port]] = {}
        self._encoded: dict[int, tuple[Ports, str]] = {}

    def load(self) -> bool:
        """Load the saved ports, and return whether the file was usable."""
        with contextlib.suppress(SwarmError, OSError, LookupError, TypeError, ValueError):
            saved = json.loads(self._path.read_bytes())
            services: dict[str, dict[Port, ServicePort]] = {}
            for item in saved["ports"]:
                described = from_json(ServicePort, item)
                services.setdefault(described.service_id, {})[described.port] = described
            tasks = {}
            for task_id, items in saved["tasks"].items():
                tasks[task_id] = _by_port(from_json(ServicePort, item) for item in items)
            self.tasks = tasks
            self.is_required = saved["required"]
            self.services = dict(services)
            return True
        return False

    def save(self) -> None:
        """Write the file, encoding only the services and tasks that have changed."""
        cached = self._encoded
        self._encoded = {}

        def encode(ports: Ports) -> str:
            _, text = self._encoded[id(ports)] = cached.get(id(ports)) or (ports, _encode(ports))
            return text

        ports = ",".join(map(encode, self.services.values()))
        tasks = ",".join(f"{json.dumps(key)}:[{encode(own)}]" for key, own in self.tasks.items())
        required = json.dumps(self.is_required)
        content = f'{{"required":{required},"ports":[{ports}],"tasks":{{{tasks}}}}}'
        try:
            replace_file(self._path, content.encode())
        except HostError as error:
            log.warning("ports.unsaved", reason=str(error))

    def clear(self) -> None:
        """Discard all ports and tasks, in memory and in the file."""
        self.services = {}
        self.tasks = {}
        self._withdrawn = {}
        self.is_required = True
        self.save()

    def update(
        self, message: pb.WatchPortsResponse, in_mesh: Mapping[Port, Container[str]]
    ) -> set[Port]:
        """Apply an update from the managers, and return the ports that may have changed.

        Removed ports are kept while they are in use. ``in_mesh`` has the services that use each
        port in the routing mesh.
        """
        self.is_required = True
        updated = set(message.services)
        if message.complete:
            updated.update(self.services)
        changed: set[Port] = set()
        for service_id in updated.union(self._withdrawn):
            before = self.services.get(service_id, {})
            withdrawn = self._withdrawn.pop(service_id, set())
            if service_id in updated:
                service = message.services.get(service_id, pb.ServicePorts())
                after = dict(_by_port(_decode(service_id, service, before)))
            else:
                after = {port: before[port] for port in before.keys() - withdrawn}
            for port in before.keys() - after.keys():
                is_in_mesh = service_id in in_mesh.get(port, ())
                if is_in_mesh or service_id in self.services_in_host_mode(port):
                    after[port] = replace(before[port], in_mesh=False)
                    self._withdrawn.setdefault(service_id, set()).add(port)
            if after != before:
                changed.update(before, after)
                self.services[service_id] = after
            if not after:
                self.services.pop(service_id, None)
        self.save()
        return changed

    def get(self, service_id: str, port: Port) -> ServicePort | None:
        return self.services.get(service_id, {}).get(port)

    def in_host_mode(self, port: Port) -> list[ServicePort]:
        """Return the description of a port by each task that has it in host mode here."""
        return [ports[port] for ports in self.tasks.values() if port in ports]

    def services_in_host_mode(self, port: Port) -> list[str]:
        return [described.service_id for described in self.in_host_mode(port)]


def _decode(service_id: str, service: pb.ServicePorts, before: Ports) -> Iterator[ServicePort]:
    lists = list(service.client_lists)
    for port in service.ports:
        known = before.get(Port(port.protocol, port.number))
        yield ServicePort(
            service_id=service_id,
            protocol=port.protocol,
            number=port.number,
            # A removed port's label is gone too, so prefer the allowlist that was saved here.
            clients=known.clients if known and port.retired else lists[port.client_list],
            addresses=tuple(port.addresses),
            in_mesh=port.in_mesh,
            idle=service.idle,
        )


def _encode(ports: Ports) -> str:
    """Return ports as a JSON array without its brackets."""
    items = [{name: getattr(port, name) for name in _FIELDS} for port in ports.values()]
    return json.dumps(items, separators=(",", ":"))[1:-1]


def _by_port(ports: Iterable[ServicePort]) -> Ports:
    return {described.port: described for described in ports}


def host_ports(task: Task) -> Ports:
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
    return _by_port(ports)
