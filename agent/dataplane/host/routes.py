"""The host's own routes, which overlay networks must not shadow."""

from __future__ import annotations

from agent.dataplane.host.outbound import OutboundAccess
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.model import OverlayNetwork
from swarm.errors import ConflictError
from swarm.linux.interface_names import ENGINE_BRIDGE
from swarm.util.ip import IPNetwork


class HostRoutes:
    """Tracks the host's routes, so that networks and outbound addresses do not overlap them."""

    def __init__(self, kernel: Kernel, outbound: OutboundAccess) -> None:
        self._kernel = kernel
        self._outbound = outbound
        self._known: set[IPNetwork] = set()

    def read(self) -> bool:
        """Read the host's routes, and return whether there is a new one to report to managers."""
        routes = self._outbound.host_routes = self._kernel.routes()
        # Engines often create bridges from their own pools, so the managers are not notified.
        own = (route for route in routes if not ENGINE_BRIDGE.fullmatch(route.interface))
        new = {route.target for route in own if route.target.version == 4} - self._known
        self._known |= new
        return bool(new)

    def check(self, network: OverlayNetwork) -> None:
        """Raise ConflictError if a network's subnet would shadow one of the host's routes."""
        for route in self._kernel.routes():
            for cidr in (subnet.cidr for subnet in network.subnets):
                if route.rules_out(cidr):
                    raise ConflictError(
                        f"subnet {cidr} of network {network.name} overlaps {route.target}, which "
                        f"this host reaches by {route.interface or 'another way'}: create the "
                        "network with another --subnet, or the swarm with another "
                        "--default-addr-pool"
                    )
