"""Tracks the ports that host programs listen on, so that no service takes them over.

Connections to a published port never reach the host's own program, so one record from a compromised
worker would be enough to take over a port, such as that of SSH, on every node.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

from agent.linux.sockets import Listener
from swarm.contract import GOSSIP_PORT, MANAGER_PORT
from swarm.util.ip import IPAddress

INTERVAL: Final = 60.0
"""Seconds between scans of the host's listening sockets."""
POLL: Final = 1.0
"""Seconds between scans of listening sockets while a service is waiting for a port.

The kernel sends no notification when a port becomes free.
"""
MEMORY: Final = 5.0
"""Seconds for which a port stays reserved after a host program closes it, to allow a restart."""
SSH_MEMORY: Final = 2 * INTERVAL
"""Seconds for which port 22 stays reserved, since losing it would lock the administrator out."""

_LOCALHOST: Final = frozenset(map(ip_address, ("127.0.0.1", "::1")))

_OWN_PORTS: Final = {("tcp", MANAGER_PORT), ("tcp", GOSSIP_PORT), ("udp", GOSSIP_PORT)}
"""The swarm's own ports, which are reserved even before anything listens on them.

The VXLAN port needs no entry, because its socket exists as long as the ingress network.
"""


class HostListeners:
    """The ports that host processes listen on, as (protocol, number).

    Attributes:
        on_loopback: the ports that have a listener on 127.0.0.1 or ::1.
    """

    def __init__(self) -> None:
        self._bound: dict[tuple[str, int, IPAddress], float] = {}  # with the time it was last seen
        self._seen: set[tuple[str, int]] = set()
        self.on_loopback: set[tuple[str, int]] = set()

    def update(self, listeners: Iterable[Listener], now: float) -> None:
        """Record the current listeners."""
        for (protocol, number, ip), last_seen in list(self._bound.items()):
            memory = SSH_MEMORY if number == 22 else MEMORY
            if now - last_seen >= memory:
                del self._bound[protocol, number, ip]
        for listener in listeners:
            ip = getattr(listener.ip, "ipv4_mapped", None) or listener.ip
            self._bound[listener.protocol, listener.port, ip] = now
        self._seen = set()
        self.on_loopback = set()
        for protocol, number, ip in self._bound:
            if not ip.is_loopback:
                self._seen.add((protocol, number))
            elif ip in _LOCALHOST:
                self.on_loopback.add((protocol, number))

    def has_at(self, protocol: str, number: int, address: IPAddress) -> bool:
        """Return whether the host uses a port on the given address.

        A socket on ``::`` counts for every address, because it may accept IPv4 too.
        """
        candidates = (address, type(address)(0), ip_address("::"))
        return (protocol, number) in _OWN_PORTS or any(
            (protocol, number, ip) in self._bound for ip in candidates
        )

    def __contains__(self, port: tuple[str, int]) -> bool:
        return port in _OWN_PORTS or port in self._seen
