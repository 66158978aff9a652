"""Endpoints of service tasks whose containers an engine is about to start.

The managers allocated their addresses with the task. When the engine calls our plugin for such a
container, it gets these addresses. Any other container needs an allocation of its own, which
managers refuse on networks that are not attachable.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Self

from agent.networks.allocation import allocated_addresses
from agent.networks.attachment import AttachRequest, ServiceConfig
from agent.watched import Changes
from swarm.model import NetworkAttachment


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskEndpoint:
    """A service task's planned endpoint on one network.

    Attributes:
        request: the attach request, without the fields that the engine supplies later.
    """

    task_id: str
    request: AttachRequest
    assigned: NetworkAttachment

    @property
    def addresses(self) -> tuple[str, ...]:
        """The endpoint's addresses in CIDR form, with IPv4 first."""
        return allocated_addresses(self.assigned)

    @property
    def bypasses_engine(self) -> bool:
        service = self.request.service
        return service is not None and service.bypasses_engine

    def named(self, interface: str, *, outbound: str, bypasses_engine: bool = False) -> Self:
        """Return a copy with the names of its own and the outbound interface; "" is the default."""
        service = self.request.service or ServiceConfig()
        service = replace(service, outbound_interface=outbound, bypasses_engine=bypasses_engine)
        return replace(self, request=replace(self.request, interface=interface, service=service))

    def complete(self, request: AttachRequest) -> AttachRequest:
        """Return an engine's request with the task's aliases, DNS servers, service and labels."""
        own = self.request
        request = replace(request, aliases=own.aliases, upstreams=own.upstreams)
        return replace(request, service=own.service, labels=own.labels)


class ExpectedEndpoints:
    """The endpoints of the containers that are starting now, or that a user may restart."""

    def __init__(self) -> None:
        self._containers: dict[str, Sequence[TaskEndpoint]] = {}
        self._blocks: Counter[str] = Counter()
        self._by_address: dict[tuple[str, str], list[TaskEndpoint]] = {}
        self.changes = Changes()

    @contextlib.contextmanager
    def expecting(self, container_id: str, endpoints: Sequence[TaskEndpoint]) -> Iterator[None]:
        """Let a container claim its endpoints until the last of these blocks ends."""
        claims = [
            ((endpoint.assigned.network.id, address.partition("/")[0]), endpoint)
            for endpoint in endpoints
            for address in endpoint.addresses
        ]
        self._containers[container_id] = endpoints
        self._blocks[container_id] += 1
        for key, endpoint in claims:
            self._by_address.setdefault(key, []).append(endpoint)
        self.changes.notify()
        try:
            yield
        finally:
            for key, endpoint in claims:
                self._by_address[key].remove(endpoint)
                if not self._by_address[key]:
                    del self._by_address[key]
            self._blocks[container_id] -= 1
            if not self._blocks[container_id]:
                del self._containers[container_id], self._blocks[container_id]

    def of_container(self, container_id: str) -> Sequence[TaskEndpoint]:
        return self._containers.get(container_id, ())

    def has_outbound(self, container_id: str) -> bool:
        """Return whether a container's task asks the agent for outbound access."""
        return any(endpoint.request.outbound for endpoint in self.of_container(container_id))

    def with_address(self, network_id: str, ip: str) -> TaskEndpoint | None:
        """Return the endpoint with an address. If tasks share it, that is the oldest one's."""
        return next(iter(self._by_address.get((network_id, ip), ())), None)
