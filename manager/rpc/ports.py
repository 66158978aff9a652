"""Describes services' published ports to the nodes, which reserve them and apply allowlists."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from manager.cluster.service_addressing import addressing_of
from manager.cluster.service_spec import is_job
from manager.store import View, holds_addresses
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.model import PublishMode, Service, Task
from swarm.settings import allowlists


class PortFeeds:
    """Builds published-port updates for all nodes, caching the description of each service."""

    def __init__(self) -> None:
        self._described: dict[str, tuple[Service, pb.ServicePorts]] = {}

    def changes(
        self, view: View, service_ids: Iterable[str], sent: dict[str, pb.ServicePorts]
    ) -> dict[str, pb.ServicePorts]:
        """Return the port descriptions that differ from those in ``sent``, and update ``sent``."""
        changed = {}
        nothing = pb.ServicePorts()
        for service_id in service_ids:
            current = self._current(view, service_id)
            previous = sent.pop(service_id, nothing)
            if current is not previous and current != previous:
                changed[service_id] = current
            if current.ports:
                sent[service_id] = current
        return changed

    def _current(self, view: View, service_id: str) -> pb.ServicePorts:
        service = view.services.get(service_id)
        cached_service, ports = self._described.pop(service_id, (None, None))
        if service is None:
            return pb.ServicePorts()
        if ports is None or cached_service is not service:
            ports = describe(service, view.tasks.by_service(service_id))
        self._described[service_id] = (service, ports)
        return ports


def describe(service: Service, tasks: Iterable[Task]) -> pb.ServicePorts:
    """Describe a service's published ports, including those that only outdated tasks still use."""
    spec = service.spec
    labels = spec.annotations.labels
    ports: dict[tuple[str, int], pb.PortPolicy] = {}
    clients: dict[tuple[str, int], str] = {}
    targets = {}
    settings = addressing_of(spec)
    for port, (number, protocol) in allowlists.named_ports(service.endpoint):
        key = protocol, port.published_port
        message = ports.setdefault(key, pb.PortPolicy(protocol=protocol, number=key[1]))
        message.in_mesh = port.publish_mode is PublishMode.INGRESS
        message.addresses[:] = map(str, settings.prefixes_of(number, protocol))
        clients.setdefault(key, _allowlist(number, protocol, labels)[1])
        targets[key] = port.target_port
    previous = (service.previous_spec or spec).annotations.labels
    described = [service.endpoint]
    for task in tasks:
        if not holds_addresses(task) or task.endpoint in described:
            continue
        described.append(task.endpoint)
        earlier = (previous, task.service_annotations.labels)
        for port, (number, protocol) in allowlists.named_ports(task.endpoint):
            key = protocol, port.published_port
            if key not in ports:
                ports[key] = pb.PortPolicy(protocol=protocol, number=key[1], retired=True)
                _, clients[key] = _allowlist(number, protocol, labels, *earlier)
            if targets.get(key) != port.target_port:
                # The port's own list may have moved with its target, which this task still serves.
                label, former = _allowlist(number, protocol, *earlier)
                if label != allowlists.CLIENTS and former != clients[key]:
                    clients[key] = allowlists.intersection(clients[key], former)
    lists: dict[str, int] = {}
    for key, message in ports.items():
        message.client_list = lists.setdefault(clients[key], len(lists))
    is_idle = is_job(spec) or (spec.replicated is not None and not spec.replicated.replicas)
    return pb.ServicePorts(ports=ports.values(), client_lists=lists, idle=is_idle and bool(ports))


def _allowlist(number: int, protocol: str, *sources: Mapping[str, str]) -> tuple[str, str]:
    """Return the key and value of the first allowlist that some sets of labels have for a port."""
    for source in sources:
        if key := allowlists.key_of(source, number, protocol):
            return key, source[key]
    return "", allowlists.ANY
