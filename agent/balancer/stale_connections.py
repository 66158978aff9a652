"""Deletes conntrack entries that became stale when a service changed.

Only a connection's first packet traverses the NAT rules, and a UDP client that keeps sending from
the same port stays one connection indefinitely. The functions act on the calling thread's network
namespace, and return how many entries they deleted.
"""

from __future__ import annotations

import socket
from collections.abc import Collection

from agent.balancer.backends import Backend, PortTarget, PublishedPort, Target
from agent.linux import conntrack
from agent.linux.rtnetlink import RouteSocket
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.util.ip import IPAddress

_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP, "sctp": 132}


def delete_to(targets: Collection[Target]) -> int:
    """Delete the conntrack entries of connections to removed backends."""
    ports = {(target.ip, target.port) for target in targets if isinstance(target, PortTarget)}
    if not ports:
        return conntrack.delete_to(
            [target for target in targets if not isinstance(target, PortTarget)]
        )

    def is_stale(entry: conntrack.Connection) -> bool:
        return entry.redirected and (entry.backend, entry.backend_port) in ports

    return conntrack.delete_if(is_stale, {ip.packed for ip, _ in ports})


def delete_stranded(backends: Collection[Backend]) -> int:
    """Delete the entries of connections to unreachable backends, so that they are balanced anew.

    Deleting the entry of an established connection resets it, so that waits until its backend is
    lost. Connections to a task's own address are left alone.
    """
    is_lost = {_translation(backend): backend.lost for backend in backends}

    def is_stranded(entry: conntrack.Connection) -> bool:
        addresses = (entry.destination, entry.backend)
        with_port = (*addresses, entry.protocol, entry.port)
        for translation in (addresses, with_port):
            if translation in is_lost:
                return is_lost[translation] or entry.movable
        return False

    hints = set(conntrack.MOVABLE_HINTS)
    hints.update(_address(backend.target).packed for backend in backends if backend.lost)
    return conntrack.delete_if_still(is_stranded, hints)


def _translation(backend: Backend) -> tuple[object, ...]:
    """Return the fields of a conntrack entry that identify a backend and its service."""
    frontend = backend.frontend
    target = _address(backend.target)
    if isinstance(frontend, PublishedPort):
        mesh = MESH_ADDRESSES[frontend.version]
        return mesh.packed, target, _PROTOCOLS[frontend.protocol], frontend.number
    return frontend.packed, target


def _address(target: Target) -> IPAddress:
    return target.ip if isinstance(target, PortTarget) else target


def delete_excluded(ports: Collection[PublishedPort]) -> int:
    """Delete routing mesh connections to host addresses on which a port is no longer published.

    The host's conntrack entries do not name a task, so they survive its removal. ``ports`` must
    contain all open addresses of each port.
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
    stale = set()
    for port in ports:
        addresses = own if port.address is None else [port.address]
        for ip in addresses:
            if ip.version == port.version:
                stale.add((ip.packed, _PROTOCOLS[port.protocol], port.number))

    def is_stale(entry: conntrack.Connection) -> bool:
        return not entry.redirected and (entry.destination, entry.protocol, entry.port) in stale

    return conntrack.delete_if(is_stale, {port.number.to_bytes(2, "big") for port in ports})
