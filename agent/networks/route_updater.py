"""Watches containers for floating addresses, and updates gossip and the data plane's routes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import structlog

from agent.lifecycle.supervision import RetryLoop
from agent.linux.addresses import InterfaceWatch
from agent.networks.attachment import Attachment
from agent.networks.network import LocalNetwork
from agent.networks.routes import Claim
from swarm.errors import SwarmError

PAUSE: Final = 0.05
"""Minimum interval between route updates, in seconds.

It limits the load caused by a container that keeps changing its addresses.
"""
RETRY: Final = 5.0

log = structlog.get_logger(component="networks")


class RouteUpdater:
    """Keeps the routes through containers up to date, on all networks of this node.

    Args:
        networks: the networks on this node, by id.
        apply: passes a network's routes on to the data plane.
    """

    def __init__(
        self,
        networks: Mapping[str, LocalNetwork],
        apply: Callable[[LocalNetwork], Awaitable[None]],
    ) -> None:
        self._networks = networks
        self._apply = apply
        self.updates = RetryLoop("routes via containers", "routes.update.failed", RETRY, eager=True)
        self._watches: dict[str, InterfaceWatch] = {}  # by endpoint id
        self._unread: set[str] = set()

    async def run(self) -> None:
        """Update routes until cancelled. They stay in the kernel on exit."""
        try:
            await self.updates.run(self._update_all)
        finally:
            for endpoint_id in tuple(self._watches):
                self._unwatch(endpoint_id)

    async def _update_all(self) -> None:
        networks = tuple(self._networks.values())
        for endpoint_id in tuple(self._watches):
            if not any(endpoint_id in network.routes.local for network in networks):
                self._unwatch(endpoint_id)
        for network in networks:
            if network.routes.outdated:
                await self._update(network)
        await asyncio.sleep(PAUSE)

    async def _update(self, network: LocalNetwork) -> None:
        routes = network.routes
        routes.outdated = False
        before = dict(routes.own)
        candidates = tuple(routes.local.values()) if routes.options.floating else ()
        for attachment in candidates:
            try:
                await self._follow(network, attachment)
            except SwarmError as error:
                routes.outdated = True
                self._unwatch(attachment.endpoint_id)
                self.updates.failed(error, container=attachment.container_name)
        routes.drop_orphans()
        if self._networks.get(network.id) is not network:
            return
        self._announce(network, before)
        try:
            await self._apply(network)
        except SwarmError as error:
            routes.outdated = True
            self.updates.failed(error, network=network.id)

    async def _follow(self, network: LocalNetwork, attachment: Attachment) -> None:
        """Update an endpoint's claims if it is new or its interface's addresses have changed."""
        endpoint_id = attachment.endpoint_id
        place = (attachment.netns, attachment.interface)
        names = attachment.names
        floating = network.routes.options.floating
        if attachment.waiting or not any(address.admits(names) for address in floating):
            self._unwatch(endpoint_id)
            network.routes.update_claims(attachment, (), (), 0)
            return
        watch = self._watches.get(endpoint_id)
        if watch is None or watch.place != place:
            self._unwatch(endpoint_id)
            watch = self._watches[endpoint_id] = await asyncio.to_thread(InterfaceWatch, *place)
        elif endpoint_id not in self._unread:
            return
        self._unread.discard(endpoint_id)
        present, added = await asyncio.to_thread(watch.addresses)
        network.routes.update_claims(attachment, present, added, time.time_ns())
        asyncio.get_running_loop().add_reader(watch.socket, self._readable, network, endpoint_id)

    def _readable(self, network: LocalNetwork, endpoint_id: str) -> None:
        asyncio.get_running_loop().remove_reader(self._watches[endpoint_id].socket)
        self._unread.add(endpoint_id)
        network.routes.outdated = True
        self.updates.set()

    def _unwatch(self, endpoint_id: str) -> None:
        self._unread.discard(endpoint_id)
        watch = self._watches.pop(endpoint_id, None)
        if watch is not None:
            asyncio.get_running_loop().remove_reader(watch.socket)
            watch.socket.close()

    def _announce(self, network: LocalNetwork, before: Mapping[str, Claim]) -> None:
        """Save and publish the claims of this node that have changed."""
        own = network.routes.own
        for key, claim in own.items():
            if before.get(key) != claim:
                network.save_claim(key, claim)
                log.info("address.claimed", network=network.id, address=str(claim.address))
        for key in before.keys() - own.keys():
            network.save_claim(key, None)
            log.info("address.released", network=network.id, address=str(before[key].address))
