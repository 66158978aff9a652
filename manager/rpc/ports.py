"""Describes services' published ports to the nodes, which reserve them and apply allowlists."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from manager.cluster.service_addressing import addressing_of
from manager.cluster.service_spec import is_job
from manager.store import View, holds_addresses
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.model import PortConfig, PublishMode, Service, Task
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
    lists: dict[str, int] = {}

    def add(port: PortConfig, name: tuple[int, str], *sources: Mapping[str, str]) -> pb.PortPolicy:
        """Add a port with the first allowlist that the label sets in ``sources`` have for it."""
        number, protocol = name
        allowlist = allowlists.ANY
        for source in sources:
            key = allowlists.key_of(source, number, protocol)
            if key:
                allowlist = source[key]
                break
        position = lists.setdefault(allowlist, len(lists))
        message = pb.PortPolicy(protocol=protocol, number=port.published_port, client_list=position)
        return ports.setdefault((protocol, port.published_port), message)

    is_idle = is_job(spec) or (spec.replicated is not None and not spec.replicated.replicas)
    settings = addressing_of(spec)
    for port, name in allowlists.named_ports(service.endpoint):
        message = add(port, name, labels)
        message.in_mesh = port.publish_mode is PublishMode.INGRESS
        message.addresses[:] = map(str, settings.prefixes_of(*name))
    previous = (service.previous_spec or spec).annotations.labels
    described = [service.endpoint]
    for task in tasks:
        if holds_addresses(task) and task.endpoint not in described:
            described.append(task.endpoint)
            for port, name in allowlists.named_ports(task.endpoint):
                _, protocol = name
                if (protocol, port.published_port) not in ports:
                    message = add(port, name, labels, previous, task.service_annotations.labels)
                    message.retired = True
    return pb.ServicePorts(ports=ports.values(), client_lists=lists, idle=is_idle and bool(ports))
