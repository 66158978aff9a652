"""The state of this node's tasks as backends of their services."""

from __future__ import annotations

import dataclasses
from collections.abc import (
    Iterable,
)
from typing import Any

import structlog

from agent.networks.attachment import (
    Attachment,
    ServiceConfig,
    Stage,
)
from agent.networks.local import LocalNetworks
from agent.networks.store import EndpointStore
from swarm.errors import (
    HostError,
)
from swarm.model import Task, TaskState
from swarm.settings.balancing import Balancing

log = structlog.get_logger(component="networks")


class TaskBackends:
    """Announces how a task serves, and compares it with the other tasks of its service.

    No method waits for the container's lock, which a stalled data plane may hold.
    """

    def __init__(self, local: LocalNetworks, store: EndpointStore) -> None:
        self._local = local
        self._store = store

    def confirm(self, container_id: str) -> None:
        """Record that a task of an earlier agent runs, and that the managers want it to."""
        for attachment in self._local.attachments(container_id):
            if attachment.endpoint_id in self._store.unconfirmed:
                self._store.unconfirmed.remove(attachment.endpoint_id)
                self._local.by_id[attachment.network_id].announce(attachment)

    def set_stage(self, container_id: str, stage: Stage) -> None:
        """Set and announce a service task's lifecycle stage, such as serving or draining."""
        self._change_service(container_id, stage=stage)

    def set_ipv4_ports(self, container_id: str, ports: Iterable[tuple[str, int]]) -> None:
        """Set and announce the (protocol, number) pairs on which a task accepts only IPv4.

        If no other task accepts IPv6 on such a port, the agents relay its IPv6 clients.
        """
        texts = tuple(f"{number}/{protocol}" for protocol, number in sorted(ports))
        self._change_service(container_id, ipv4_ports=texts)

    def set_portless(self, container_id: str, digest: str) -> None:
        """Announce that a task with this spec listens on no port. An empty digest retracts that."""
        self._change_service(container_id, portless=digest)

    def set_balancing(self, container_id: str, options: Balancing) -> None:
        """Set and announce a service task's load-balancing options."""
        self._change_service(
            container_id,
            weight=options.weight,
            sticky=options.sticky,
            prefer_local=options.prefer_local,
        )

    def set_fallback(self, container_id: str, *, fallback: bool) -> None:
        """Set and announce whether a starting task is a fallback. Published ports never use one."""
        for attachment in self._local.attachments(container_id):
            service = attachment.service
            is_ingress = self._local.by_id[attachment.network_id].overlay.ingress
            if service is not None and service.fallback != fallback and not is_ingress:
                self._save_service(attachment, dataclasses.replace(service, fallback=fallback))

    def _change_service(self, container_id: str, **changes: Any) -> None:
        for attachment in self._local.attachments(container_id):
            if attachment.service is None:
                continue
            service = dataclasses.replace(attachment.service, **changes)
            if service != attachment.service:
                self._save_service(attachment, service)

    def _save_service(self, attachment: Attachment, service: ServiceConfig) -> None:
        """Change an endpoint's service settings. A full disk is no reason to disturb the task."""
        try:
            self._store.amend(attachment, service=service)
        except HostError as error:
            log.warning("endpoint.unsaved", endpoint=attachment.endpoint_id, reason=str(error))

    def announce_names(self, container_id: str) -> None:
        """Announce the DNS names of a healthy task before it is listening.

        Load balancers still wait until it listens.
        """
        attachments = self._local.attachments(container_id)
        services = [(own, own.service) for own in attachments if own.service is not None]
        if not any(service.virtual_ips or service.ports for _, service in services):
            self.set_stage(container_id, Stage.SERVING)
            return
        for attachment, service in services:
            if not service.early and not self._local.by_id[attachment.network_id].ingress:
                self._save_service(attachment, dataclasses.replace(service, early=True))

    def has_lost_address(self, task_id: str, assigned: Iterable[Task]) -> bool:
        """Return whether the managers have given one of a task's addresses to something else.

        ``assigned`` are the other tasks of this node, which may not be connected yet.
        """
        taken = set()
        for task in assigned:
            if task.status.state <= TaskState.RUNNING:
                taken |= {(own.network.id, text) for own in task.networks for text in own.addresses}
        for attachment in self._local.index.by_task[task_id]:
            network = self._local.by_id[attachment.network_id]
            is_taken = any((network.id, text) in taken for text in attachment.addresses)
            if is_taken or any(map(network.endpoints.is_contested, attachment.ips)):
                return True
        return False

    def has_other_backends(self, container_id: str, *, in_slot: bool = False) -> bool:
        """Return whether another task of a container's service (or slot) accepts connections."""
        for attachment in self._local.attachments(container_id):
            service = attachment.service
            if service is None or not service.service_id:
                continue
            network = self._local.by_id[attachment.network_id]
            if network.has_backend(service.service_id, besides=attachment, in_slot=in_slot):
                return True
        return False

    def has_only_portless_peers(self, container_id: str, digest: str) -> bool:
        """Return whether no other task of a container's service listens, and one has this spec."""
        digests: set[str] = set()
        for attachment in self._local.attachments(container_id):
            service = attachment.service
            if service is not None and service.service_id:
                network = self._local.by_id[attachment.network_id]
                digests |= network.portless_digests(service.service_id, besides=attachment)
        return digest in digests and "" not in digests

    async def count_connections(self, container_id: str) -> int:
        """Count the open TCP connections to a container."""
        counts = [
            await self._local.balancer.count_connections(attachment.network_id, attachment.ips)
            for attachment in self._local.attachments(container_id)
        ]
        return sum(counts)
