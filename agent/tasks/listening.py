"""Detects whether a task has started to accept connections.

A backend that is announced before its first ``listen()`` would refuse connections.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux.sockets import Listener, listeners
from swarm.errors import SwarmError
from swarm.linux.netns import in_netns

EPHEMERAL_PORTS: Final = range(32768, 61000)
"""The ephemeral port range, whose UDP sockets are not treated as servers.

They usually belong to clients, such as musl's resolver.
"""


def listening_versions(netns: str, ports: Collection[tuple[str, int]] = ()) -> set[int]:
    """Return the IP versions on which a server is listening in a network namespace.

    If ``ports`` are given, as (protocol, number) pairs, only those count. Call this function in a
    worker thread.
    """

    def is_server(listener: Listener) -> bool:
        if ports:
            return (listener.protocol, listener.port) in ports
        return listener.protocol != "udp" or listener.port not in EPHEMERAL_PORTS

    try:
        with in_netns(netns):
            servers = list(filter(is_server, listeners()))
    except (SwarmError, OSError):
        return set()
    ips = [server.ip for server in servers if str(server.ip) != NAME_SERVER]
    reachable = [ip for ip in ips if not ip.is_loopback]
    return {ip.version for ip in reachable or ips}
