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
        changed, nothing = {}, pb.ServicePorts()
        for service_id in service_ids:
            current = self._current(view, service_id)
            if current != sent.pop(service_id, nothing):
                changed[service_id] = current
            if current.ports:
                sent[service_id] = current
        return changed

    def _current(self, view: View, service_id: str) -> pb.ServicePorts:
        service, known = view.services.get(service_id), self._described.pop(service_id, None)
        if service is None:
            return pb.ServicePorts()
        if known is None or known[0] is not service:
            known = service, describe(service, view.tasks.by_service(service_id))
        self._described[service_id] = known
        return known[1]


def describe(service: Service, tasks: Iterable[Task]) -> pb.ServicePorts:
    """Describe a service's published ports, including those that only outdated tasks still use."""
    spec, labels = service.spec, service.spec.annotations.labels
    ports: dict[tuple[str, int], pb.PortPolicy] = {}
    lists: dict[str, int] = {}

    def add(port: PortConfig, name: tuple[int, str], *sources: Mapping[str, str]) -> pb.PortPolicy:
        texts = (source[key] for source in sources if (key := allowlists.key_of(source, *name)))
        position = lists.setdefault(next(texts, allowlists.ANY), len(lists))
        message = pb.PortPolicy(protocol=name[1], number=port.published_port, client_list=position)
        return ports.setdefault((name[1], port.published_port), message)

    is_idle = is_job(spec) or (spec.replicated is not None and not spec.replicated.replicas)
    settings = addressing_of(spec)
    for port, name in allowlists.named_ports(service.endpoint):
        message = add(port, name, labels)
        message.in_mesh = port.publish_mode is PublishMode.INGRESS
        message.addresses[:] = map(str, settings.prefixes_of(*name))
    previous = (service.previous_spec or spec).annotations.labels
    for task in tasks:
        if holds_addresses(task) and task.endpoint != service.endpoint:
            for port, name in allowlists.named_ports(task.endpoint):
                if (name[1], port.published_port) not in ports:
                    own = task.service_annotations.labels
                    add(port, name, labels, previous, own).retired = True
    return pb.ServicePorts(ports=ports.values(), client_lists=lists, idle=is_idle and bool(ports))
