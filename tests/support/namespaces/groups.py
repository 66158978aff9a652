"""Sends and receives multicast and broadcast datagrams in the network namespaces of containers."""

from __future__ import annotations

import contextlib
import ipaddress
import select
import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

from swarm.linux.netns import in_netns

PORT = 7780
_IP_RECVTTL, _IP_TRANSPARENT, _IPV6_FREEBIND, _SO_RCVBUFFORCE = 12, 19, 78, 33


class Datagram(NamedTuple):
    source: str
    ttl: int
    data: bytes


class Listener:
    """A socket in a container that receives broadcasts, and the packets of some groups."""

    def __init__(self, netns: str, *groups: str, v6=False, interface="eth0") -> None:
        with in_netns(netns):
            self.socket = socket.socket(
                socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM
            )
            index = struct.pack("=i", socket.if_nametoindex(interface) if interface else 0)
        option = self.socket.setsockopt
        option(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 8 << 20)
        if v6:
            option(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            option(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
        else:
            option(socket.IPPROTO_IP, _IP_RECVTTL, 1)
        self.socket.bind(("", PORT))
        for group in (ipaddress.ip_address(each).packed for each in groups):
            if v6:
                option(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + index)
            else:
                option(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, group + bytes(4) + index)

    def take(self, expected=0, *, quiet=0.05, seconds=10.0) -> list[Datagram]:
        """Wait for the expected number of datagrams; return them and any that soon follow."""
        found: list[Datagram] = []
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        while poll.poll(1000 * (seconds if len(found) < expected else quiet)):
            data, ((_, _, ttl),), _, sender = self.socket.recvmsg(1 << 16, 64)
            found.append(Datagram(sender[0], struct.unpack("=i", ttl)[0], data))
        return found


@contextlib.contextmanager
def listeners(namespaces, *groups, **options) -> Iterator[list[Listener]]:
    with contextlib.ExitStack() as stack:
        made = []
        for netns in namespaces:
            made.append(Listener(netns, *groups, **options))
            stack.enter_context(made[-1].socket)
        yield made


def send(netns, target, data=b"x", *, source="", ttl=1, count=1, interface="eth0") -> None:
    """Send datagrams, from any source address.

    Without an interface, the container's routes choose one.
    """
    v6 = ":" in target
    with (
        in_netns(netns),
        socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM) as sender,
    ):
        option = sender.setsockopt
        option(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        option(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        if v6:
            option(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, ttl)
            option(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
            option(socket.IPPROTO_IPV6, _IPV6_FREEBIND, 1)
        else:
            option(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, ttl)
            option(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
            option(socket.IPPROTO_IP, _IP_TRANSPARENT, 1)
        sender.bind((source, 0))
        for _ in range(count):
            sender.sendto(data, (target, PORT))
