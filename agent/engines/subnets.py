"""Keeps the swarm's allocator and those of the host's engines out of each other's subnets.

The managers learn the engines' subnets from the node's description. Docker learns the swarm's from
reservations in the host's routing table (:mod:`agent.dataplane.drivers.reservations`), and Podman
from its configuration (:mod:`agent.engines.cni.subnets`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import structlog

from agent.dataplane import Dataplane
from agent.engines.gateways import GatewayAddresses
from agent.engines.local_networks import (
    LocalSubnet,
    find_overlaps,
    has_free_subnet,
    in_pools,
    subnets_of,
)
from agent.engines.plugin import NAME
from agent.session.wire import SwarmSubnets
from agent.watched import Changes, Watched
from swarm.docker.address_pools import Pool, overlapping, without
from swarm.errors import SwarmError
from swarm.model import Network
from swarm.reports.overlaps import DOCKER, GATEWAY_BRIDGE, SubnetOverlap
from swarm.util.ip import IPNetwork

if TYPE_CHECKING:
    from agent.engines.docker import Docker, EngineNetwork

log = structlog.get_logger(component="engines")


@dataclass(frozen=True, slots=True)
class _Node:
    """The parts of a node that exist while its networks run."""

    dataplane: Dataplane
    networks: Callable[[], Iterable[Network]]


class SharedSubnets:
    """Tracks the subnets of the swarm and of this host's engines.

    Attributes:
        swarm: the subnets and pools of the whole swarm, or None until a manager has listed them.
        changes: is notified when :attr:`contested` may have changed.
    """

    def __init__(self) -> None:
        self.swarm: Watched[SwarmSubnets | None] = Watched(None)
        self.changes = Changes()
        self._node: _Node | None = None
        self._of_docker: tuple[LocalSubnet, ...] = ()
        self._of_runtimes: tuple[LocalSubnet, ...] = ()
        self._docker_pools: Sequence[Pool] = ()
        self._gateway_capacity: int | None = None
        self._reserving = asyncio.Lock()
        self._reserved_for: object = None  # The inputs of the last reservation.
        self._is_crowded = False

    @contextlib.contextmanager
    def running(
        self, dataplane: Dataplane, networks: Callable[[], Iterable[Network]]
    ) -> Iterator[None]:
        """Make reservations during the block. ``networks`` returns those that the node knows."""
        self._node = _Node(dataplane, networks)
        self._reserved_for = None
        try:
            yield
        finally:
            self._node = None
            self.swarm.set(None)

    def set_swarm(self, subnets: SwarmSubnets) -> None:
        self.swarm.set(subnets)
        self.changes.notify()

    def set_runtimes(self, subnets: Iterable[LocalSubnet]) -> None:
        """Record the subnets in the network files of Podman and other CNI runtimes."""
        self._of_runtimes = tuple(subnets)
        self.changes.notify()

    async def follow_docker(self, docker: Docker, networks: Sequence[EngineNetwork]) -> None:
        """Record Docker's current networks, and reserve the swarm's subnets in its pools."""
        self._of_docker = tuple(
            LocalSubnet(DOCKER, network.name, cidr)
            for network in networks
            if network.driver != NAME
            for cidr in network.subnets
        )
        capacities = {network.name: network.capacity for network in networks}
        self._gateway_capacity = capacities.get(GATEWAY_BRIDGE)
        self.changes.notify()
        with contextlib.suppress(SwarmError):  # the caller's next request to the engine fails too
            self._docker_pools = await docker.address_pools()
        await self.reserve()

    def gateway_addresses(self) -> GatewayAddresses:
        """Return what is known about the addresses of Docker's gateway bridge."""
        sizes = [pool.size for pool in self._docker_pools if pool.base.version == 4]
        return GatewayAddresses(self._gateway_capacity, max(sizes, default=None))

    @property
    def overlays(self) -> set[IPNetwork]:
        """The subnets of all overlay networks, as far as this node knows them."""
        subnets = set(self.swarm.value.used if self.swarm.value else ())
        return subnets.union(*map(subnets_of, self._known()))

    @property
    def contested(self) -> frozenset[IPNetwork]:
        """The local subnets that lie in the swarm's address pools or overlap its networks."""
        swarm = self.swarm.value or SwarmSubnets()
        local = (subnet.cidr for subnet in (*self._of_docker, *self._of_runtimes))
        return frozenset(overlapping(local, (*swarm.pools, *swarm.used)))

    def overlaps(self, networks: Iterable[Network] | None = None) -> list[SubnetOverlap]:
        """Return the overlaps of local networks with ``networks``, by default with all overlays."""
        local = (*self._of_docker, *self._of_runtimes)
        if networks is not None:
            return list(find_overlaps(local, networks))
        return list(find_overlaps(local, self._known(), (self.swarm.value or SwarmSubnets()).used))

    def is_listed(self, network: Network) -> bool:
        """Return whether the managers have listed a network's subnets, or list none at all."""
        swarm = self.swarm.value
        if swarm is None:
            return False
        subnets = subnets_of(network)
        return not swarm.pools or overlapping(subnets, swarm.used) == subnets

    def _known(self) -> Collection[Network]:
        networks = self._node.networks() if self._node else ()
        return {network.id: network for network in networks}.values()

    async def reserve(self) -> None:
        """Reserve the overlay networks' subnets that lie in Docker's pools, and release others.

        A failure is only logged, because containers work without reservations.
        """
        async with self._reserving:
            if self._node is None or not self._docker_pools:
                return
            dataplane = self._node.dataplane
            is_complete = self.swarm.value is not None
            wanted = in_pools(self.overlays, self._docker_pools)
            facts = wanted, is_complete, self._docker_pools, self._of_docker if wanted else ()
            if facts == self._reserved_for:
                return
            try:
                if wanted and not await self._leaves_room(dataplane, wanted):
                    wanted = []
                parts = without(wanted, [subnet.cidr for subnet in self._of_docker])
                await dataplane.reserve_subnets(parts, is_complete=is_complete)
                self._reserved_for = facts
            except SwarmError as error:
                log.warning("engine.subnets.unreserved", reason=str(error))

    async def _leaves_room(self, dataplane: Dataplane, reserved: Iterable[IPNetwork]) -> bool:
        """Return whether Docker would still have a free subnet.

        Without one, it cannot create networks, and may not start. That is worse than an overlap.
        """
        taken = [*reserved, *(subnet.cidr for subnet in self._of_docker)]
        taken += [route.target for route in await dataplane.host_routes() if route.direct]
        was_crowded = self._is_crowded
        self._is_crowded = not has_free_subnet(self._docker_pools, taken)
        if self._is_crowded and not was_crowded:
            log.warning(
                "engine.subnets.unreserved",
                reason="only the subnets of overlay networks are left in Docker's address pools",
                remedy="add a range to default-address-pools in Docker's daemon.json",
            )
        return not self._is_crowded
