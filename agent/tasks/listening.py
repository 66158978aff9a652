"""Detects whether a task has started to accept connections.

A backend that is announced before its first ``listen()`` would refuse connections.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux.sockets import Listener, listeners
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns

Port = tuple[str, int]
"""A protocol and a port number."""

ListeningCheck = Callable[[str, Collection[Port]], set[int]]
"""The signature of :func:`listening_versions`."""

EPHEMERAL_PORTS: Final = range(32768, 61000)
"""The ephemeral port range, whose UDP sockets are not treated as servers.

They usually belong to clients, such as musl's resolver.
"""


def listening_versions(netns: str, ports: Collection[Port] = ()) -> set[int]:
    """Return the IP versions on which a server is listening in a network namespace.

    If ``ports`` are given, as (protocol, number) pairs, only those count. Call this function in a
    worker thread.
    """

    def is_server(listener: Listener) -> bool:
        if ports:
            return (listener.protocol, listener.port) in ports
        return listener.protocol != "udp" or listener.port not in EPHEMERAL_PORTS

    return _versions(filter(is_server, _listeners_in(netns)))


def versions_by_port(netns: str, ports: Iterable[Port]) -> dict[Port, set[int]]:
    """Return the IP versions on which each port has a server. Call it in a worker thread."""
    servers: dict[Port, list[Listener]] = {port: [] for port in ports}
    for listener in _listeners_in(netns):
        if (listener.protocol, listener.port) in servers:
            servers[listener.protocol, listener.port].append(listener)
    return {port: _versions(found) for port, found in servers.items()}


def _listeners_in(netns: str) -> list[Listener]:
    try:
        with in_netns(netns):
            return list(listeners())
    except (SwarmError, OSError):
        return []


def _versions(servers: Iterable[Listener]) -> set[int]:
    ips = [server.ip for server in servers if str(server.ip) != NAME_SERVER]
    reachable = [ip for ip in ips if not ip.is_loopback]
    return {ip.version for ip in reachable or ips}
