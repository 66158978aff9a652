"""Changes the endpoints of a connected container."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Iterable
from typing import Any, Final

import structlog

from agent.dataplane import Dataplane
from agent.networks.allocation import Allocations
from agent.networks.container_dns import ContainerDns
from agent.networks.local import LocalNetworks
from agent.networks.operations import Operations, operation
from agent.networks.store import EndpointStore
from swarm.model import TaskState

MAX_DNS_UPDATES: Final = 32
"""Number of DNS servers that are updated at once, and that a new container may have to wait for."""

log = structlog.get_logger(component="networks")


class EndpointEditor:
    """Applies what an engine reports about a container after it has been attached."""

    def __init__(
        self,
        local: LocalNetworks,
        store: EndpointStore,
        dataplane: Dataplane,
        allocations: Allocations,
        dns: ContainerDns,
        operations: Operations,
    ) -> None:
        self._local = local
        self._store = store
        self._dataplane = dataplane
        self._allocations = allocations
        self._dns = dns
        self.operations = operations
        dataplane.on_new_mac = lambda id_, mac: operations.start(self.change(id_, mac=mac))

    @operation
    async def change(self, /, endpoint_id: str, **changes: Any) -> None:
        """Update the names, labels, MAC or interface location of an endpoint.

        Raises:
            HostError: the interface cannot be configured.
        """
        async with self._store.locked(endpoint_id) as attachment:
            if attachment is None:
                return
            changed = dataclasses.replace(attachment, **changes)
            if changed == attachment:
                return
            if changed.local_endpoint() != attachment.local_endpoint():
                await self._dataplane.settle(changed.local_endpoint())
            self._store.amend(attachment, **changes)
            await self._dns.update(changed.container_id)

    @operation
    async def identify(self, /, endpoint_id: str, container_id: str) -> None:
        """Give an endpoint and its siblings their container's real ID in place of a placeholder."""
        async with self._store.locked(endpoint_id) as attachment:
            if attachment is None or attachment.container_id == container_id:
                return
            async with self._store.lock(container_id):
                await self._dns.service.rename(attachment.container_id, container_id)
                for sibling in self._local.attachments(attachment.container_id):
                    changed = self._store.amend(sibling, container_id=container_id)
                    self._allocations.report(changed.attachment_id, TaskState.RUNNING, container_id)
                    if changed.names != sibling.names and not changed.waiting:
                        await self._dataplane.settle(changed.local_endpoint())
                await self._dns.update(container_id)

    async def refresh_dns(self, container_id: str) -> None:
        """Start a container's DNS server if its namespace has just appeared."""
        async with self._store.lock(container_id):
            await self._dns.update(container_id)

    async def refresh_dns_of(self, container_ids: Iterable[str]) -> None:
        """Start or update the DNS servers of many containers, and log the failures."""
        slots = asyncio.Semaphore(MAX_DNS_UPDATES)

        async def refresh(container_id: str) -> None:
            async with slots:
                await self.refresh_dns(container_id)

        updates = map(refresh, container_ids)
        for error in filter(None, await asyncio.gather(*updates, return_exceptions=True)):
            log.warning("dns.update.failed", reason=str(error))
