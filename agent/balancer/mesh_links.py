"""Creates and repairs the routing mesh's links and routes, on the host and in the ingress router.

A veth pair connects the host with the router of the ingress network. The host's routes to that network are in a
table of their own, which only marked packets use: those of connections to published ports. So the ingress subnet
never shadows a site network on the host. The router has routes into the overlay for replies that leave
through another node (:mod:`agent.balancer.mesh_rules`).

The functions that change something act on the network namespace of the calling thread, and raise HostError if the
kernel refuses.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path
from typing import Final, NamedTuple

from agent.balancer.mesh_rules import HOST_ADDRESSES, NODE_MARK, SUBNET_MASK, MeshNode
from agent.balancer.rules import MARK, MARK_MASK
from agent.dataplane.names import MESH_DEVICE, MESH_PEER, MESH_PROTOCOL, MESH_ROUTING_TABLE
from agent.linux import rtnetlink
from agent.linux.netlink import Message
from agent.linux.rtnetlink import NTF_EXT_LEARNED, NUD_NOARP, RT_TABLE_MAIN, RouteSocket, Rule
from agent.linux.sysctl import IpSysctls
from swarm.errors import HostError
from swarm.ip import IPAddress, IPInterface, IPNetwork
from swarm.linux.netns import open_netns

_HOST: Final = {4: ip_interface((HOST_ADDRESSES[4], 30)), 6: ip_interface("fe80::6:5/64")}
_ROUTER: Final = {4: ip_interface("169.254.6.6/30"), 6: ip_interface("fe80::6:6/64")}
_DEFAULT: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}
_NEXT_HOP: Final = {4: ip_address("169.254.6.1"), 6: ip_address("fe80::6:1")}
"""Gateway of replies; its MAC is replaced by that of the right node when they leave."""
_PLACEHOLDER_MAC: Final = "02:00:00:00:00:01"
_NODE_HOPS: Final = ip_network("fe80::6:0:0/96")
"""Without the egress hook: an IPv6 gateway for each node, by its number."""

_HOST_PRIORITY: Final = 84
"""Of the host's rule: before those of VPN clients, which may claim all destinations."""
_REPLY_TABLE: Final = 100
"""Routing table for replies through the first subnet's device; those of the others follow it."""
_REPLY_PRIORITY: Final = 99
_MAIN_PRIORITY: Final = 32766


class Route(NamedTuple):
    """A route through a gateway, which need not be in a subnet of the device."""

    target: IPNetwork
    gateway: IPAddress
    device: str
    table: int = RT_TABLE_MAIN


class Neighbour(NamedTuple):
    """A neighbour entry. It is not a permanent one, because the data plane removes those that it does not know."""

    device: str
    ip: IPAddress
    mac: str


@dataclass(slots=True, kw_only=True)
class LinkEnd:
    """One end of the link, with everything else that the mesh needs in its namespace."""

    device: str
    mtu: int
    addresses: set[IPInterface]
    routes: set[Route] = field(default_factory=set)
    rules: set[Rule] = field(default_factory=set)
    neighbours: set[Neighbour] = field(default_factory=set)
    sysctls: dict[str, str] = field(default_factory=dict)


def host_end(subnets: Collection[IPNetwork], mtu: int) -> LinkEnd:
    """Return what the host needs for an ingress network."""
    versions = {subnet.version for subnet in subnets}
    addresses = {_HOST[version] for version in versions}
    if 6 in versions:
        addresses.add(ip_interface(HOST_ADDRESSES[6]))
    table, conf = MESH_ROUTING_TABLE, f"net/ipv4/conf/{MESH_DEVICE}"
    return LinkEnd(
        device=MESH_DEVICE,
        mtu=mtu,
        addresses=addresses,
        routes={Route(each, _ROUTER[each.version].ip, MESH_DEVICE, table) for each in subnets},
        rules={
            Rule(version=version, table=table, priority=_HOST_PRIORITY, mark=MARK, mask=MARK_MASK)
            for version in versions
        },
        sysctls={
            f"{conf}/forwarding": "1",
            f"{conf}/route_localnet": "1",  # for clients on 127.0.0.1
            # The reverse path filter finds the route to a task only by the mark, which some replies lack.
            f"{conf}/src_valid_mark": "1",
            f"{conf}/rp_filter": "2",
        },
    )


def router_end(
    devices: Mapping[int, str],
    mtu: int,
    versions: Collection[int],
    nodes: Collection[MeshNode] | None,
) -> LinkEnd:
    """Return what the router needs.

    Args:
        devices: the VXLAN devices, by the position of their subnet.
        mtu: of the link, bytes.
        versions: IP versions of the ingress network.
        nodes: the other nodes, each of which gets its own rule and route for replies. None if the kernel has the
            egress hook, with which one for each device is enough.
    """
    end = LinkEnd(device=MESH_PEER, mtu=mtu, addresses={_ROUTER[each] for each in versions})

    def steer(hop: IPAddress, device: str, table: int, mark: int, mask: int) -> None:
        end.routes.add(Route(_DEFAULT[hop.version], hop, device, table))
        end.rules.add(
            Rule(version=hop.version, table=table, priority=_REPLY_PRIORITY, mark=mark, mask=mask)
        )

    for version in versions:
        end.routes.add(Route(_DEFAULT[version], _HOST[version].ip, MESH_PEER))
        for position, device in devices.items() if nodes is None else ():
            hop, mark = _NEXT_HOP[version], NODE_MARK | position << 24
            end.neighbours.add(Neighbour(device, hop, _PLACEHOLDER_MAC))
            steer(hop, device, _REPLY_TABLE + position, mark, NODE_MARK | SUBNET_MASK)
        for node in nodes or ():
            device, mark = devices[node.number >> 24], NODE_MARK | node.number
            # The data plane has a neighbour entry for the node's IPv4 address.
            hop = node.address if version == 4 else _NODE_HOPS[node.number]
            if version == 6:
                end.neighbours.add(Neighbour(device, hop, node.mac))
            steer(hop, device, mark, mark, 0xFFFFFFFF)
    return end


def connect_host(router: Path, wanted: LinkEnd) -> int:
    """Create the link to the router's namespace, and repair the host's end; return the number of changes."""
    with _netlink() as netlink:
        if netlink.link(MESH_DEVICE) is None:
            netns = open_netns(router)
            try:
                netlink.request(
                    rtnetlink.create_veth(
                        MESH_DEVICE, peer=MESH_PEER, peer_netns=netns, mtu=wanted.mtu
                    )
                )
            finally:
                os.close(netns)
        changes = _repair(netlink, wanted, _host_rules(netlink))
        if any(address.version == 6 for address in wanted.addresses):  # for clients on ::1
            index = netlink.index(MESH_DEVICE)
            netlink.request(rtnetlink.append_loopback_route(index, protocol=MESH_PROTOCOL))
        return changes


def connect_router(wanted: LinkEnd) -> int:
    """Repair the router's end; return the number of changes."""
    with _netlink() as netlink:
        rules = (rule for version in (4, 6) for rule in netlink.rules(version))
        return _repair(
            netlink, wanted, {each for each in rules if 0 < each.priority < _MAIN_PRIORITY}
        )


def has_router_end() -> bool:
    with _netlink() as netlink:
        return netlink.link(MESH_PEER) is not None


def disconnect_host() -> None:
    """Remove the link and the rules from the host, if they exist."""
    with _netlink() as netlink:
        rules = map(rtnetlink.delete_rule, _host_rules(netlink))
        netlink.request(rtnetlink.delete_link(MESH_DEVICE), *rules)


@contextmanager
def _netlink() -> Iterator[RouteSocket]:
    try:
        with RouteSocket() as netlink:
            yield netlink
    except (HostError, OSError) as error:
        raise HostError(f"cannot configure the links of the routing mesh: {error}") from error


def _host_rules(netlink: RouteSocket) -> set[Rule]:
    rules = (rule for version in (4, 6) for rule in netlink.rules(version))
    return {rule for rule in rules if rule.table == MESH_ROUTING_TABLE}


def _repair(netlink: RouteSocket, wanted: LinkEnd, rules: set[Rule]) -> int:
    """Add what is missing, and then remove what is surplus; ``rules`` are those of ours that exist."""
    link, changes = netlink.link(wanted.device), 0
    if link is None:
        raise HostError(f"there is no interface {wanted.device}")
    with IpSysctls() as sysctls:
        for path, value in wanted.sysctls.items():
            if sysctls.read(path) != value:
                sysctls.write(path, value)
                changes += 1
    devices = {wanted.device, *(route.device for route in wanted.routes)}
    indexes = {device: netlink.index(device) for device in devices}
    addresses = {address for index, address in netlink.addresses() if index == link.index}
    routes = set(_routes(netlink, indexes))
    neighbours = set(_neighbours(netlink, indexes) if wanted.device == MESH_PEER else ())
    requests = []
    if not link.up or link.mtu != wanted.mtu:
        requests.append(rtnetlink.set_link(link.index, mtu=wanted.mtu, up=True))
    requests += [
        rtnetlink.put_address(link.index, each, prefix_route=each.network.num_addresses > 1)
        for each in wanted.addresses - addresses
    ]
    requests += [
        rtnetlink.put_neighbour(indexes[device], ip, mac, state=NUD_NOARP, flags=NTF_EXT_LEARNED)
        for device, ip, mac in wanted.neighbours - neighbours
    ]
    requests += [_put_route(each, indexes[each.device]) for each in wanted.routes - routes]
    requests += map(rtnetlink.create_rule, wanted.rules - rules)
    requests += map(rtnetlink.delete_rule, rules - wanted.rules)
    requests += [
        rtnetlink.delete_route(
            target, protocol=MESH_PROTOCOL, index=indexes[device], via=via, table=table
        )
        for target, via, device, table in routes - wanted.routes
    ]
    replaced = {(each.device, each.ip) for each in wanted.neighbours}
    requests += [
        rtnetlink.delete_neighbour(indexes[device], ip)
        for device, ip, _ in neighbours
        if (device, ip) not in replaced
    ]
    netlink.request(*requests)
    return changes + len(requests)


def _routes(netlink: RouteSocket, indexes: Mapping[str, int]) -> Iterator[Route]:
    devices = {index: device for device, index in indexes.items()}
    for route in (*netlink.routes(4), *netlink.routes(6)):
        if route.protocol == MESH_PROTOCOL and route.via is not None and route.ifindex in devices:
            yield Route(route.target, route.via, devices[route.ifindex], route.table)


def _neighbours(netlink: RouteSocket, indexes: Mapping[str, int]) -> Iterator[Neighbour]:
    devices = {index: device for device, index in indexes.items()}
    for index, state, mac, ip in netlink.neighbours():
        if state == NUD_NOARP and index in devices and ip is not None and ip.is_link_local:
            yield Neighbour(devices[index], ip, mac)


def _put_route(route: Route, index: int) -> Message:
    return rtnetlink.put_route(
        route.target,
        protocol=MESH_PROTOCOL,
        index=index,
        via=route.gateway,
        table=route.table,
        onlink=True,
    )
