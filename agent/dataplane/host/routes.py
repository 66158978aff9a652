"""Tracks the host's routes, and reserves the overlay networks' subnets against Docker."""

from __future__ import annotations

import structlog

from agent.dataplane.host.outbound import OutboundAccess
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.runner import CheckResult
from agent.dataplane.model import OverlayNetwork
from swarm.docker.address_pools import without
from swarm.linux.interface_names import ENGINE_BRIDGE
from swarm.util.ip import IPNetwork

log = structlog.get_logger(component="agent.dataplane")


class HostRoutes:
    """Tracks the host's routes, for the managers and for outbound access."""

    def __init__(self, kernel: Kernel, outbound: OutboundAccess) -> None:
        self._kernel = kernel
        self._outbound = outbound
        self._known: set[IPNetwork] = set()
        self._wanted: frozenset[IPNetwork] = frozenset()
        self._is_complete = False
        self._reserved: frozenset[IPNetwork] = frozenset()

    def read(self) -> bool:
        """Read the host's routes, and return whether there is a new one to report to managers."""
        routes = self._outbound.host_routes = self._kernel.routes()
        # Most bridges lie outside the swarm's pools. agent.engines.subnets reports the others.
        own = (route for route in routes if not ENGINE_BRIDGE.fullmatch(route.interface))
        new = {route.target for route in own if route.target.version == 4} - self._known
        self._known |= new
        return bool(new)

    def reserve(self, subnets: frozenset[IPNetwork], *, is_complete: bool = True) -> None:
        """Keep Docker from choosing these IPv4 subnets for its local networks.

        Other reservations are released only if the list ``is_complete``.
        """
        self._wanted = subnets
        self._is_complete = is_complete
        self._write_reservations()

    def repair(self) -> CheckResult:
        """Adapt the reservations to the host's routes, and restore any that were removed."""
        if not self._wanted:
            return CheckResult()
        before = self._reserved
        changes = self._write_reservations()
        return CheckResult(drift=changes if self._reserved == before else 0)

    def _write_reservations(self) -> int:
        """Reserve the wanted subnets, except for the host's direct routes."""
        routes = self._kernel.routes() if self._wanted else ()
        self._reserved = without(self._wanted, [route.target for route in routes if route.direct])
        return self._kernel.reserve_subnets(self._reserved, keep_others=not self._is_complete)

    def log_hidden(self, network: OverlayNetwork) -> None:
        """Log the host's routes whose addresses a network hides from its containers.

        The host itself is not affected, because it has no route to any overlay network.
        """
        hidden = [
            str(route.target)
            for route in self._outbound.host_routes
            if any(route.overlaps(subnet.cidr) for subnet in network.subnets)
        ]
        if hidden:
            log.warning("network.hides_routes", network=network.name, routes=hidden)
