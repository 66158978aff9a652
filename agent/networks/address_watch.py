"""Notices when a container adds an address to an interface, or removes one."""

from __future__ import annotations

from agent.linux import rtnetlink
from agent.linux.addresses import AddressEvents
from swarm.ip import IPAddress
from swarm.linux.netns import in_netns


class AddressWatch:
    """The addresses of an interface in a container. It keeps the namespace alive until it is closed.

    Its methods enter the namespace, so call them in a thread. They raise SwarmError if that fails.
    """

    def __init__(self, netns: str, interface: str) -> None:
        self.place = netns, interface
        with in_netns(netns):
            self._events = AddressEvents()

    def fileno(self) -> int:
        """Return a descriptor that is readable after a change."""
        return self._events.socket.fileno()

    def close(self) -> None:
        self._events.socket.close()

    def read(self) -> tuple[set[IPAddress], set[IPAddress]]:
        """Return the interface's addresses, and those that were configured since the last call."""
        added = [(link, ip) for is_new, link, ip in self._events.read() if is_new]
        netns, interface = self.place
        with in_netns(netns), rtnetlink.RouteSocket() as netlink:
            index, present = netlink.index(interface), netlink.addresses()
        return (
            {address.ip for link, address in present if link == index},
            {ip for link, ip in added if link == index and ip is not None},
        )
