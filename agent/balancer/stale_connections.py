"""Deletes conntrack entries that became stale when a service changed.

Only a connection's first packet traverses the NAT rules, and a UDP client that keeps sending from
the same port stays one connection indefinitely. The functions act on the calling thread's network
namespace, and return how many entries they deleted.
"""

from __future__ import annotations

import socket
from collections.abc import Collection

from agent.balancer.backends import PortTarget, PublishedPort, Target
from agent.linux import conntrack
from agent.linux.rtnetlink import RouteSocket
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.util.ip import IPAddress

_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP, "sctp": 132}


def delete_to(targets: Collection[Target]) -> int:
    """Delete the conntrack entries of connections to removed backends."""
    ports = {(each.ip, each.port) for each in targets if isinstance(each, PortTarget)}
    if not ports:
        return conntrack.delete_to([each for each in targets if not isinstance(each, PortTarget)])
    return conntrack.delete_if(
        lambda each: each.redirected and (each.backend, each.backend_port) in ports,
        {ip.packed for ip, _ in ports},
    )


def delete_excluded(ports: Collection[PublishedPort]) -> int:
    """Delete routing mesh connections to host addresses on which a port is no longer published.

    The host's conntrack entries do not name a task, so they survive its removal. ``ports`` must
    contain all open ports.
    """
    addresses: dict[tuple[IPAddress, int, int], set[bytes | None]] = {}
    for port in ports:
        target = MESH_ADDRESSES[port.version], _PROTOCOLS[port.protocol], port.number
        addresses.setdefault(target, set()).add(port.address.packed if port.address else None)
    restricted = {target: allowed for target, allowed in addresses.items() if None not in allowed}

    def is_excluded(entry: conntrack.Connection) -> bool:
        allowed = restricted.get((entry.backend, entry.protocol, entry.port))
        return allowed is not None and entry.destination not in allowed

    return conntrack.delete_if(is_excluded, {port.to_bytes(2, "big") for _, _, port in restricted})


def delete_unbalanced(ports: Collection[PublishedPort]) -> int:
    """Delete the conntrack entries that were created before a published port had a backend."""
    with RouteSocket() as netlink:
        own = [address.ip for _, address in netlink.addresses() if not address.ip.is_loopback]
    stale = {
        (ip.packed, _PROTOCOLS[port.protocol], port.number)
        for port in ports
        for ip in (own if port.address is None else [port.address])
        if ip.version == port.version
    }
    return conntrack.delete_if(
        lambda each: not each.redirected and (each.destination, each.protocol, each.port) in stale,
        {port.number.to_bytes(2, "big") for port in ports},
    )
