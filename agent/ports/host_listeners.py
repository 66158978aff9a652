"""Tracks the ports that host programs listen on, so that no service takes them over.

Connections to a published port never reach the host's own program, so one record from a compromised
worker would be enough to take over a port, such as that of SSH, on every node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from ipaddress import ip_address
from typing import Final

from agent.linux.sockets import Listener
from agent.ports.claims import Port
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

_OWN_PORTS: Final = {("tcp", MANAGER_PORT), ("tcp", GOSSIP_PORT), ("udp", GOSSIP_PORT)}
"""The swarm's own ports, which are reserved even before anything listens on them.

The VXLAN port needs no entry, because its socket exists as long as the ingress network.
"""


class HostListeners:
    """The addresses on which host programs listen, or have listened recently, by port."""

    def __init__(self) -> None:
        self._last_seen: dict[Port, dict[IPAddress, float]] = {}

    def update(self, listeners: Iterable[Listener], now: float) -> set[Port]:
        """Record the current listeners, and return the ports whose addresses have changed."""
        before = self._last_seen
        self._last_seen = {}
        for port, times in before.items():
            memory = SSH_MEMORY if port.number == 22 else MEMORY
            recent = {ip: time for ip, time in times.items() if now - time < memory}
            if recent:
                self._last_seen[port] = recent
        for listener in listeners:
            ip = getattr(listener.ip, "ipv4_mapped", None) or listener.ip
            self._last_seen.setdefault(Port(listener.protocol, listener.port), {})[ip] = now
        changed = before.keys() - self._last_seen.keys()
        for port, times in self._last_seen.items():
            if times.keys() != before.get(port, {}).keys():
                changed.add(port)
        return changed

    def addresses(self, port: Port) -> Collection[IPAddress]:
        if port in _OWN_PORTS:
            return (ip_address("::"),)
        return self._last_seen.get(port, {}).keys()
