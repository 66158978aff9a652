"""Notices when a container adds an address to an interface, or removes one."""

from __future__ import annotations

import socket
from typing import Final

from agent.linux import rtnetlink
from agent.linux.descriptors import lifted
from agent.linux.netlink import DATAGRAM, NETLINK_ROUTE, split
from swarm.errors import HostError
from swarm.ip import IPAddress
from swarm.linux.netns import in_netns

_NEWADDR: Final = 20
_GROUPS: Final = 0x10 | 0x100  # RTMGRP_IPV4_IFADDR, RTMGRP_IPV6_IFADDR
_MAX_DATAGRAMS: Final = 256
"""Read at a time, so that a container that keeps changing addresses cannot block the agent."""


class AddressWatch:
    """The addresses of an interface in a container. It keeps the namespace alive until it is closed.

    Its methods enter the namespace, so call them in a thread. They raise SwarmError if that fails.
    """

    def __init__(self, netns: str, interface: str) -> None:
        self.place = netns, interface
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        try:
            with in_netns(netns), socket.socket(socket.AF_NETLINK, kind, NETLINK_ROUTE) as sock:
                sock.bind((0, _GROUPS))
                self._socket = lifted(sock.dup())
        except OSError as error:
            raise HostError(f"cannot watch the addresses of a container: {error}") from error

    def fileno(self) -> int:
        """Return a descriptor that is readable after a change."""
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def read(self) -> tuple[set[IPAddress], set[IPAddress]]:
        """Return the interface's addresses, and those that were configured since the last call."""
        added = []
        for _ in range(_MAX_DATAGRAMS):
            try:
                messages = split(self._socket.recv(DATAGRAM))
            except BlockingIOError:
                break
            except OSError:  # ENOBUFS: notifications were lost
                continue
            added += [
                rtnetlink.parse_address(body) for kind, _, _, body in messages if kind == _NEWADDR
            ]
        netns, interface = self.place
        with in_netns(netns), rtnetlink.RouteSocket() as netlink:
            index, present = netlink.index(interface), netlink.addresses()
        return (
            {address.ip for link, address in present if link == index},
            {address.ip for link, address in added if link == index},
        )
