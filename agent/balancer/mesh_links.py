"""Links and routes of the routing mesh.

A veth pair connects the host with the router of the ingress network. The router also has a route into the
overlay for marked packets: these are replies that leave through another node
(:mod:`agent.balancer.mesh_rules`).

All functions act on the network namespace of the calling thread, and raise HostError if the kernel refuses.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_address, ip_interface, ip_network
from pathlib import Path
from typing import Final

from agent.balancer.mesh_rules import NODE_MARK, SUBNET_MASK
from agent.dataplane.names import MESH_DEVICE, MESH_PROTOCOL
from swarm.errors import HostError
from swarm.ip import IPAddress, IPInterface, IPNetwork
from swarm.linux.netlink import Message
from swarm.linux.netns import open_netns
from swarm.linux.rtnetlink import (
    NTF_EXT_LEARNED,
    NUD_NOARP,
    RT_TABLE_MAIN,
    RouteSocket,
    Rule,
    create_rule,
    create_veth,
    delete_link,
    put_address,
    put_neighbour,
    put_route,
    set_link,
)

ROUTER_DEVICE: Final = "host0"

_HOST: Final = {4: ip_interface("169.254.6.5/30"), 6: ip_interface("fe80::6:5/64")}
_ROUTER: Final = {4: ip_interface("169.254.6.6/30"), 6: ip_interface("fe80::6:6/64")}
_DEFAULT: Final = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}
_NEXT_HOP: Final = {4: ip_address("169.254.6.1"), 6: ip_address("fe80::6:1")}
"""Gateway of replies; its MAC is replaced by that of the right node when they leave."""

_REPLY_TABLE: Final = 100
"""Routing table for replies through the first subnet's device; those of the others follow it."""
_REPLY_PRIORITY: Final = 99
"""Before the rule of older agents, which knew one subnet only."""
_CONTAINER_TABLE: Final = 6007


def connect_host(router: Path, subnets: Collection[IPNetwork], mtu: int) -> None:
    """Create the link to the router's namespace, and the host's routes to the ingress network."""
    with _netlink() as netlink:
        if netlink.link(MESH_DEVICE) is None:
            netns = open_netns(router)
            try:
                netlink.request(
                    create_veth(MESH_DEVICE, peer=ROUTER_DEVICE, peer_netns=netns, mtu=mtu)
                )
            finally:
                os.close(netns)
        index = _set_up(netlink, MESH_DEVICE, mtu, _HOST, {subnet.version for subnet in subnets})
        for subnet in subnets:
            netlink.request(_route(subnet, _ROUTER[subnet.version].ip, index))


def connect_router(devices: Mapping[int, str], mtu: int, versions: Collection[int]) -> None:
    """Set up the router's end of the link, and the routes for replies through the VXLAN devices.

    Args:
        devices: by the position of their subnet.
        mtu: of the link, bytes.
        versions: IP versions of the ingress network.
    """
    with _netlink() as netlink:
        index = _set_up(netlink, ROUTER_DEVICE, mtu, _ROUTER, versions)
        for version in versions:
            netlink.request(_route(_DEFAULT[version], _HOST[version].ip, index))
            for position, device in devices.items():
                _connect_device(netlink, version, position, netlink.index(device))


def _connect_device(netlink: RouteSocket, version: int, position: int, vxlan: int) -> None:
    """Send replies through the VXLAN device of the subnet in which the node has its ingress address."""
    hop, mac = _NEXT_HOP[version], "02:00:00:00:00:01"
    table = _REPLY_TABLE + position
    netlink.request(
        # The data plane removes unknown permanent neighbours, so this is of another kind.
        put_neighbour(vxlan, hop, mac, state=NUD_NOARP, flags=NTF_EXT_LEARNED),
        _route(_DEFAULT[version], hop, vxlan, table=table, onlink=True),
        create_rule(
            Rule(
                version=version,
                table=table,
                priority=_REPLY_PRIORITY,
                mark=NODE_MARK | position << 24,
                mask=NODE_MARK | SUBNET_MASK,
            )
        ),
    )


def disconnect_host() -> None:
    """Remove the link from the host, if it exists."""
    with _netlink() as netlink:
        netlink.request(delete_link(MESH_DEVICE))


def add_reply_route(device: str, address: IPAddress, gateway: IPAddress) -> None:
    """Send a container's replies to clients of published ports through its ingress interface.

    Its default route may lead elsewhere.
    """
    version, table = address.version, _CONTAINER_TABLE
    with _netlink() as netlink:
        netlink.request(
            _route(_DEFAULT[version], gateway, netlink.index(device), table=table),
            create_rule(Rule(version=version, table=table, priority=table, source=address)),
        )


@contextmanager
def _netlink() -> Iterator[RouteSocket]:
    try:
        with RouteSocket() as netlink:
            yield netlink
    except (HostError, OSError) as error:
        raise HostError(f"cannot create the links of the routing mesh: {error}") from error


def _set_up(
    netlink: RouteSocket,
    device: str,
    mtu: int,
    addresses: Mapping[int, IPInterface],
    versions: Collection[int],
) -> int:
    """Configure one end of the link, and return its index."""
    index = netlink.index(device)
    netlink.request(
        set_link(index, mtu=mtu, up=True),
        *(put_address(index, addresses[version]) for version in versions),
    )
    return index


def _route(
    target: IPNetwork,
    gateway: IPAddress,
    index: int,
    *,
    table: int = RT_TABLE_MAIN,
    onlink: bool = False,
) -> Message:
    return put_route(
        target, protocol=MESH_PROTOCOL, index=index, via=gateway, table=table, onlink=onlink
    )
