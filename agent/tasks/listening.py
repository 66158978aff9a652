"""Whether a command accepts connections yet.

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
"""A UDP socket on one of these is usually a client's, such as that of musl's resolver."""


def listening_versions(netns: str, ports: Collection[tuple[str, int]] = ()) -> set[int]:
    """Return the IP versions in which a server listens in a namespace. Call it in a worker thread.

    If ``ports`` are given, as protocol and number, only they count.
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
