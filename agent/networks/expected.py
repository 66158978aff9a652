"""Endpoints of service tasks whose containers an engine is about to start.

The managers allocated their addresses with the task. When the engine calls our plugin for such a
container, it gets these addresses. Any other container needs an allocation of its own, which
managers refuse on networks that are not attachable.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from agent.networks.allocation import allocated_addresses
from agent.networks.attachment import AttachRequest
from swarm.model import NetworkAttachment

INGRESS_INTERFACE: Final = "ingress0"
"""The ingress interface of a task that has other overlay networks.

The agent adds it to the namespace itself. An engine would put its address into ``/etc/hosts``,
where programs look up the address that they advertise to their peers.
"""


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
        return self.request.interface == INGRESS_INTERFACE

    def complete(self, request: AttachRequest) -> AttachRequest:
        """Return an engine's request with the task's aliases, DNS servers, service and labels."""
        own = self.request
        request = replace(request, aliases=own.aliases, upstreams=own.upstreams)
        return replace(request, service=own.service, labels=own.labels)


class ExpectedEndpoints:
    """The endpoints of the containers that are starting now, or that a user may restart."""

    def __init__(self) -> None:
        self._containers: dict[str, Sequence[TaskEndpoint]] = {}

    @contextlib.contextmanager
    def expecting(self, container_id: str, endpoints: Sequence[TaskEndpoint]) -> Iterator[None]:
        """Let a container claim its endpoints until the block ends."""
        self._containers[container_id] = endpoints
        try:
            yield
        finally:
            del self._containers[container_id]

    def of_container(self, container_id: str) -> Sequence[TaskEndpoint]:
        return self._containers.get(container_id, ())

    def with_address(self, network_id: str, ip: str) -> TaskEndpoint | None:
        for endpoints in self._containers.values():
            for endpoint in endpoints:
                if endpoint.assigned.network.id != network_id:
                    continue
                if any(address.partition("/")[0] == ip for address in endpoint.addresses):
                    return endpoint
        return None
