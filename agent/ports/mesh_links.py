"""Describes the routing mesh's veth pair and routes. This module does no I/O.

A veth pair connects the host with the router of the ingress network. The host has no route to that
network, which therefore never hides a network of the site. Its only route leads to the mesh's
address, and is in the table ``local``, which precedes the routing rules of VPNs and other programs.
The router has routes into the overlay for replies that leave through another node
(:mod:`agent.ports.mesh_rules`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from ipaddress import ip_address, ip_interface, ip_network
from typing import Final

from agent.dataplane.names import MESH_PEER, MESH_PROTOCOL, ROUTE_PROTOCOL
from agent.dataplane.plan.objects import (
    Address,
    KernelObject,
    MeshLink,
    Neighbour,
    Route,
    RoutingRule,
    Sysctl,
    host_network,
)
from agent.linux.rtnetlink import RT_TABLE_LOCAL, Rule
from agent.ports.mesh_rules import LOOPBACK, NODE_MARK, SUBNET_MASK, MeshNode
from swarm.contract import MESH_DEVICE
from swarm.reports.mesh import HOST_ADDRESSES, MESH_ADDRESSES
from swarm.util.ip import IPAddress, IPNetwork

_HOST: Final = {4: ip_interface((HOST_ADDRESSES[4], 30)), 6: ip_interface("fe80::6:5/64")}
_ROUTER: Final = {4: ip_interface("169.254.6.6/30"), 6: ip_interface("fe80::6:6/64")}
_DEFAULT: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}
_NEXT_HOP: Final = {4: ip_address("169.254.6.1"), 6: ip_address("fe80::6:1")}
"""Placeholder gateway for replies. The egress hook replaces its MAC with the entry node's."""
_PLACEHOLDER_MAC: Final = "02:00:00:00:00:01"
_NODE_HOPS: Final = ip_network("fe80::6:0:0/96")
"""Range of per-node IPv6 gateway addresses, for kernels without the nftables egress hook."""

_REPLY_TABLE: Final = 100
"""Number of the routing table for replies on the first subnet. Later subnets count up from it."""
_REPLY_PRIORITY: Final = 99
_SYSCTLS: Final = {
    "forwarding": "1",
    "route_localnet": "1",  # for clients on 127.0.0.1
    "rp_filter": "2",
}
_ROUTER_SYSCTLS: Final = {
    "arp_announce": "2",  # A host with arp_ignore=2 only answers senders in the link's subnet.
    "rp_filter": "0",  # A client's address may be in the ingress network's subnet.
}

_route = partial(Route, kind="unicast", protocol=MESH_PROTOCOL)


def host_end(subnets: Collection[IPNetwork], mtu: int, router: str) -> Iterator[KernelObject]:
    """Yield the host's link, addresses, routes and sysctls for the routing mesh.

    ``router`` is the path of the ingress router's network namespace.
    """
    device = MESH_DEVICE
    yield MeshLink(ifname=device, mtu=mtu, netns=router)
    for name, value in _SYSCTLS.items():
        yield Sysctl(ifname=device, path=f"net/ipv4/conf/{device}/{name}", value=value)
    for version in sorted({subnet.version for subnet in subnets}):
        yield Address(ifname=device, address=_HOST[version])
        yield Route(
            target=host_network(MESH_ADDRESSES[version]),
            kind="unicast",
            via=_ROUTER[version].ip,
            ifname=device,
            table=RT_TABLE_LOCAL,
            protocol=ROUTE_PROTOCOL,
        )
        if version == 6:
            yield Sysctl(ifname=device, path=f"net/ipv6/conf/{device}/disable_ipv6", value="0")
            # This address and route are for clients on ::1.
            yield Address(
                ifname=device, address=ip_interface(HOST_ADDRESSES[6]), prefix_route=False
            )
            loopback = host_network(LOOPBACK[6])
            yield _route(target=loopback, kind="local", ifname=device, table=RT_TABLE_LOCAL)


def router_end(
    devices: Mapping[int, str],
    mtu: int,
    versions: Collection[int],
    nodes: Collection[MeshNode] | None,
) -> Iterator[KernelObject]:
    """Yield the ingress router's link to the host, and its routes for replies.

    Args:
        devices: the VXLAN devices, by the position of their subnet.
        mtu: the link's MTU in bytes.
        versions: IP versions of the ingress network.
        nodes: the other nodes, each of which gets its own rule and route for replies. None if the
            kernel has the egress hook, which needs only one route per device.
    """
    yield MeshLink(ifname=MESH_PEER, mtu=mtu)
    for name, value in _ROUTER_SYSCTLS.items():
        yield Sysctl(ifname=MESH_PEER, path=f"net/ipv4/conf/{MESH_PEER}/{name}", value=value)
    for version in versions:
        yield Address(ifname=MESH_PEER, address=_ROUTER[version])
        yield _route(target=_DEFAULT[version], via=_HOST[version].ip, ifname=MESH_PEER)
        if nodes is None:
            for position, device in devices.items():
                hop = _NEXT_HOP[version]
                mark = NODE_MARK | position << 24
                table = _REPLY_TABLE + position
                yield Neighbour(ifname=device, ip=hop, mac=_PLACEHOLDER_MAC, permanent=False)
                yield from _steer(hop, device, table, mark, NODE_MARK | SUBNET_MASK)
            continue
        for node in nodes:
            device = devices[node.number >> 24]
            mark = NODE_MARK | node.number
            # The data plane has a neighbour entry for the node's IPv4 address.
            hop = node.address if version == 4 else _NODE_HOPS[node.number]
            if version == 6:
                yield Neighbour(ifname=device, ip=hop, mac=node.mac, permanent=False)
            yield from _steer(hop, device, mark, mark, 0xFFFFFFFF)


def _steer(hop: IPAddress, device: str, table: int, mark: int, mask: int) -> Iterator[KernelObject]:
    """Yield a routing rule and a route that send marked packets to ``hop``."""
    yield _route(target=_DEFAULT[hop.version], via=hop, ifname=device, table=table)
    yield RoutingRule(
        rule=Rule(version=hop.version, table=table, priority=_REPLY_PRIORITY, mark=mark, mask=mask)
    )
