"""This node's membership of the ingress network, over which nodes forward published ports.

Every node takes part, with or without an endpoint. Its load balancer address on this network is
published: our nodes recognise each other by it, and Docker engines answer to it
(:mod:`agent.ports.mesh`).
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final

import structlog

from agent.gossip.records import PEER_TABLE
from agent.lifecycle.supervision import RetryLoop
from agent.networks.announcements import Entries
from agent.networks.network import LocalNetwork
from agent.ports.mesh import RoutingMesh
from swarm.errors import SwarmError
from swarm.model import Network, NetworkAttachment, Node
from swarm.util.ip import IPAddress

RETRY_DELAY: Final = 5.0
"""Seconds between attempts to join the ingress network."""

log = structlog.get_logger(component="networks")


class Ingress:
    """Joins and leaves the ingress network as directed by the managers.

    It calls ``changed`` with a network's ID when :meth:`entries` has a new result for it.

    Attributes:
        node: this node's object as last received from a manager.
        updates: has the error of the last attempt to join or leave, until one succeeds.
    """

    def __init__(
        self,
        mesh: RoutingMesh,
        changed: Callable[[str], None],
        use: Callable[[Network], AbstractAsyncContextManager[LocalNetwork]],
        node: Node | None,
    ) -> None:
        self._mesh = mesh
        self._changed = changed
        self._use = use
        self._lock = asyncio.Lock()
        self._joined: NetworkAttachment | None = None
        self._announced_on = ""
        self.node = node
        self.updates = RetryLoop("published ports", "ingress.failed", RETRY_DELAY)

    @property
    def assigned(self) -> NetworkAttachment | None:
        """The ingress network and this node's addresses on it."""
        attachments = () if self.node is None else self.node.attachments
        return next(
            (entry for entry in attachments if entry.network.spec.ingress and entry.addresses), None
        )

    @property
    def vips(self) -> list[tuple[str, IPAddress]]:
        """This node's addresses on the ingress network, as (network id, address) pairs."""
        assigned = self.assigned
        if assigned is None:
            return []
        return [(assigned.network.id, ipaddress.ip_interface(ip).ip) for ip in assigned.addresses]

    async def run(self) -> None:
        """Repeat a failed :meth:`update` until cancelled."""
        await self.updates.wait()
        await self.updates.run(self.update)

    async def update(self) -> None:
        """Join, leave or switch the ingress network to match the node object."""
        async with self._lock:
            old = self._joined
            new = self.assigned
            is_same = (
                old and new and (old.network.id, old.addresses) == (new.network.id, new.addresses)
            )
            if is_same and self._announced_on:
                return
            try:
                if old is not None:
                    await self._leave(old)
                if new is not None:
                    await self._join(new)
            except SwarmError as error:
                self.updates.failed(error)

    async def _join(self, assigned: NetworkAttachment) -> None:
        async with self._use(assigned.network) as network:
            network.ingress = True
        self._joined = assigned
        addresses = [ipaddress.ip_interface(address) for address in assigned.addresses]
        self._mesh.join(network.endpoints, addresses)
        self._mesh.peer_record()  # An unusable address must fail here, and not in gossip.
        self._announced_on = assigned.network.id
        self._changed(assigned.network.id)

    async def _leave(self, assigned: NetworkAttachment) -> None:
        self._joined = None
        self._announced_on = ""
        self._changed(assigned.network.id)
        async with self._use(assigned.network) as network:
            network.ingress = False
            try:
                await self._mesh.leave()
            except SwarmError as error:  # must not prevent the join of a new ingress network
                log.warning("ingress.leave.failed", reason=str(error))

    def entries(self, network_id: str) -> Entries:
        """Return the gossip entry with this node's address, if a network is the ingress network."""
        record = self._mesh.peer_record() if network_id == self._announced_on else None
        if record is None:
            return {}
        _, key, value = record
        return {(PEER_TABLE, key): value}
