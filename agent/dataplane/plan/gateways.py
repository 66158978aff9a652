"""Computes the routes to floating addresses and to prefixes behind gateways.

Both kinds lead through a container, the *holder*. The router's reverse path filter then lets only
the holder send from these addresses. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network
from typing import Final

from agent.dataplane import names
from agent.dataplane.model import LocalEndpoint, OverlayNetwork
from agent.dataplane.plan.objects import host_network
from swarm.settings.network_options import GatewayRoute, NetworkOptions, Scope
from swarm.util.ip import IPAddress, IPNetwork

_GROUPS: Final = (IPv4Network("224.0.0.0/4"), IPv4Network("255.255.255.255/32"))


def targets(options: NetworkOptions) -> list[IPNetwork]:
    """Return the floating addresses and prefixes that a network routes through containers."""
    floating = (host_network(entry.address) for entry in options.floating)
    return [*floating, *(route.prefix for route in options.routes)]


def container_routes(
    network: OverlayNetwork, endpoint: LocalEndpoint
) -> Iterator[tuple[IPNetwork, IPAddress | None]]:
    """Yield the routes that a network's options add to a container, as (target, next hop)."""
    options = network.options
    hops: dict[int, IPAddress] = {}
    for address in endpoint.addresses:
        subnet = network.subnet_of(address.ip)
        if subnet is not None:
            hops[address.version] = (
                subnet.gateway if address.version == 4 else names.ROUTER_LINK_LOCAL.ip
            )
    # Multicast routes are opt-in, because they would divert these packets from the container's
    # macvlan or bridge networks.
    if options.explicit and options.scope is not Scope.OFF and 4 in hops:
        yield from ((target, None) for target in _GROUPS)
    for route in options.routes:
        if route.prefix.version in hops and not _is_gateway(options, route, endpoint):
            # Split a default route in two, which overrides the existing one without removing it.
            prefixes = (route.prefix,) if route.prefix.prefixlen else route.prefix.subnets()
            for target in prefixes:
                yield target, hops[target.version]
    # An address that is added with its prefix length puts the subnet on the link, where nobody
    # answers neighbour solicitations. Two halves take precedence over that route, too.
    for floating in options.floating:
        subnet = network.subnet_of(floating.address)
        if subnet and subnet.cidr.version == 6 and 6 in hops and floating.admits(endpoint.names):
            yield from ((half, hops[6]) for half in subnet.cidr.subnets())


def _is_gateway(options: NetworkOptions, route: GatewayRoute, endpoint: LocalEndpoint) -> bool:
    """Return whether an endpoint can be a route's gateway, and so reaches the prefix itself."""
    if isinstance(route.via, str):
        return route.via in endpoint.names
    floating = options.floating_at(route.via)
    if floating is not None:
        return floating.admits(endpoint.names)
    return any(address.ip == route.via for address in endpoint.addresses)
