"""Publishes the ports of single containers on this host."""

from __future__ import annotations

import asyncio
from collections.abc import (
    Iterable,
    Sequence,
)
from contextlib import suppress
from typing import Final

import structlog

from agent.dataplane import Dataplane
from agent.networks.attachment import (
    Attachment,
    NetnsOwner,
)
from agent.networks.local import LocalNetworks
from agent.networks.store import EndpointStore
from agent.ports.hostports import HostPort, HostPorts
from swarm.errors import (
    HostError,
    PreconditionError,
    SwarmError,
)

LOST_PORT_RETRY: Final = 2.0
"""Seconds between attempts to publish a port that was in use when the daemon started."""


log = structlog.get_logger(component="networks")


class EndpointPorts:
    """Publishes an endpoint's host ports, and restores them after a restart."""

    def __init__(
        self,
        local: LocalNetworks,
        store: EndpointStore,
        dataplane: Dataplane,
        host_ports: HostPorts,
    ) -> None:
        self._local = local
        self._store = store
        self._dataplane = dataplane
        self._host_ports = host_ports
        self._lost: dict[str, str] = {}  # why they were not restored, by endpoint id

    async def publish(self, container_id: str, ports: Sequence[str]) -> None:
        """Publish a task's ports on this host, unless they are already published.

        Raises:
            PreconditionError: it has no outbound interface.
            ConflictError: a port is taken.
        """
        async with self._store.lock(container_id):
            routed = [own for own in self._local.attachments(container_id) if own.default_route]
            if not routed:
                raise PreconditionError(
                    "ports can be published on the host only by a task "
                    "on a network that is not internal"
                )
            if not routed[0].published:
                await self.publish_for(routed[0], ports)

    async def publish_for(self, attachment: Attachment, ports: Iterable[str]) -> Attachment:
        addresses = await self._dataplane.outbound_addresses(attachment.endpoint_id)
        if not addresses:
            raise HostError("the container has no interface to the outside")
        published = self._host_ports.publish(
            attachment.endpoint_id,
            [HostPort.parse(text) for text in ports],
            addresses,
            reserve=attachment.owner is not NetnsOwner.OTHER,
        )
        return self._store.amend(attachment, published=tuple(map(str, published)))

    async def restore(self, attachment: Attachment) -> None:
        """Publish the ports that an earlier agent published; :meth:`errors` reports a failure."""
        try:
            if attachment.published:
                await self.publish_for(attachment, attachment.published)
        except SwarmError as error:
            self._lost[attachment.endpoint_id] = f"published ports: {error}"
            log.warning("ports.lost", endpoint=attachment.endpoint_id, reason=str(error))

    async def retry_lost(self) -> None:
        """Publish the ports that :meth:`restore` could not, once they are free."""
        while self._lost:
            await asyncio.sleep(LOST_PORT_RETRY)
            for endpoint_id in tuple(self._lost):
                with suppress(SwarmError):  # The first error is still being reported.
                    await self._retry(endpoint_id)
                    del self._lost[endpoint_id]

    async def _retry(self, endpoint_id: str) -> None:
        async with self._store.locked(endpoint_id) as attachment:
            if attachment is None:
                return
            network = self._local.by_id[attachment.network_id]
            if not network.is_withdrawn(endpoint_id):
                await self.publish_for(attachment, attachment.published)
                log.info("ports.recovered", endpoint=endpoint_id)
            if network.is_withdrawn(endpoint_id):  # A withdrawal does not wait for the lock.
                self._host_ports.withdraw(endpoint_id)

    def errors(self) -> set[str]:
        """Return the reasons why ports could not be restored."""
        return {self._lost[own.endpoint_id] for own in self._local.index.select(self._lost)}
