"""Finds and deletes conntrack entries that became stale when a service changed.

Only a connection's first packet traverses the NAT rules, and a UDP client that keeps sending from
the same port stays one connection indefinitely. The functions act on the calling thread's network
namespace.
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from ipaddress import ip_address

from agent.balancer.backends import Backend, Frontend, PortTarget, PublishedPort, Target, address_of
from agent.linux import conntrack
from agent.linux.rtnetlink import RouteSocket
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.util.ip import IPAddress

_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP, "sctp": 132}
_MESH = {address.packed for address in MESH_ADDRESSES.values()}


def delete_to(targets: Collection[Target]) -> list[conntrack.TcpTuple]:
    """Delete the entries of connections to removed backends, and return the clients to reset."""
    entries = _entries(targets)
    conntrack.delete(entries)
    return _clients(entries)


def delete_unestablished(targets: Collection[Target]) -> int:
    """Delete the entries of connections to absent backends, except those of established ones."""
    return conntrack.delete(entry for entry in _entries(targets) if not entry.established)


def clients(targets: Collection[Target]) -> list[conntrack.TcpTuple]:
    """Return the balanced TCP connections whose clients await data from these targets."""
    return _clients(_entries(targets))


def translations(*, of_ports: bool) -> set[tuple[Frontend, Target]]:
    """Return the services and targets of a router's established TCP connections.

    The services are either published ports or virtual addresses.
    """
    found: set[tuple[Frontend, Target]] = set()
    for entry in conntrack.find(conntrack.AWAITING_HINTS):
        if not (entry.awaits_data and _is_balanced(entry)):
            continue
        address = ip_address(entry.destination)
        if of_ports and entry.destination in _MESH:
            port = PublishedPort(address.version, "tcp", entry.port, address)
            found.add((port, PortTarget(entry.backend, entry.backend_port)))
        elif not of_ports and entry.destination not in _MESH:
            found.add((address, entry.backend))
    return found


def _entries(targets: Collection[Target]) -> list[conntrack.Connection]:
    def leads_to_target(entry: conntrack.Connection) -> bool:
        if entry.redirected and PortTarget(entry.backend, entry.backend_port) in targets:
            return True
        # The ingress router has both kinds of services, and each has its own connections.
        return entry.backend in targets and entry.destination not in _MESH

    return list(filter(leads_to_target, conntrack.find_to(set(map(address_of, targets)))))


def _clients(entries: Collection[conntrack.Connection]) -> list[conntrack.TcpTuple]:
    return [entry.original for entry in entries if entry.awaits_data and _is_balanced(entry)]


def _is_balanced(entry: conntrack.Connection) -> bool:
    return entry.destination != entry.backend.packed


def delete_stranded(backends: Collection[Backend]) -> int:
    """Delete the entries of connections to unreachable backends, so that they are balanced anew.

    Established connections and those to a task's own address are left alone. Unknown protocols
    move only when their backend is lost.
    """
    is_lost = {_translation(backend): backend.lost for backend in backends}

    def is_stranded(entry: conntrack.Connection) -> bool:
        addresses = (entry.destination, entry.backend)
        with_port = (*addresses, entry.protocol, entry.port)
        for translation in (addresses, with_port):
            if translation in is_lost:
                return entry.movable or (is_lost[translation] and not entry.established)
        return False

    hints = set(conntrack.MOVABLE_HINTS)
    hints.update(address_of(backend.target).packed for backend in backends if backend.lost)
    return conntrack.delete_if_still(is_stranded, hints)


def _translation(backend: Backend) -> tuple[object, ...]:
    """Return the fields of a conntrack entry that identify a backend and its service."""
    frontend = backend.frontend
    target = address_of(backend.target)
    if isinstance(frontend, PublishedPort):
        mesh = MESH_ADDRESSES[frontend.version]
        return mesh.packed, target, _PROTOCOLS[frontend.protocol], frontend.number
    return frontend.packed, target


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
