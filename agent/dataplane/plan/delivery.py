"""Describes how a router delivers multicast, broadcast, floating and gateway traffic.

This module does no I/O.
"""

from __future__ import annotations

from ipaddress import IPv4Address

from agent.dataplane.plan import gateways
from agent.dataplane.plan.objects import host_network
from agent.dataplane.plan.wanted import WantedNetwork
from swarm.reports.facts import DeliveryFacts
from swarm.util.ip import IPAddress, IPNetwork


def delivery_facts(network: WantedNetwork, endpoint_id: str, ip: IPAddress) -> DeliveryFacts | None:
    """Describe how packets from a local endpoint reach a special address.

    Return None unless ``ip`` is a multicast, broadcast or floating address, or is behind a gateway.
    """
    endpoint = network.endpoints[endpoint_id]
    options = network.requested.options
    if all(address.version != ip.version for address in endpoint.addresses):
        return None
    subnet = network.requested.subnet_of(ip)
    routed = subnet is not None or any(
        ip in target for target, _ in gateways.container_routes(network.requested, endpoint)
    )
    directed = subnet is not None and ip.version == 4 and ip == subnet.cidr.broadcast_address
    if ip.is_multicast or directed or ip == IPv4Address("255.255.255.255"):
        return DeliveryFacts(
            kind="multicast" if ip.is_multicast else "broadcast",
            routed=directed or ip.version == 6 or options.explicit,
            scope=network.fabric.scope,
            receivers=max(network.fabric.receivers(ip.version) - 1, 0),
            nodes=len(network.vteps),
            rate=options.rate,
        )
    floating = options.floating_at(ip)
    if floating is not None:
        return _route_facts(network, "floating", host_network(ip), floating.name, routed=True)
    routes = [route for route in options.routes if ip in route.prefix]
    if subnet is not None or not routes:
        return None
    route = max(routes, key=lambda candidate: candidate.prefix.prefixlen)
    return _route_facts(network, "gateway", route.prefix, str(route.via), routed=routed)


def _route_facts(
    network: WantedNetwork, kind: str, target: IPNetwork, wanted: str, *, routed: bool
) -> DeliveryFacts:
    holder = network.routes.get(target)
    known = holder in network.owners or holder in network.remote
    return DeliveryFacts(
        kind=kind,
        routed=routed,
        target=str(target),
        wanted=wanted,
        holder=str(holder) if known else "",
    )
