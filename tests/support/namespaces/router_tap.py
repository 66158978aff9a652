"""Notices the packets of one connection that take the ordinary path through a router."""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Collection, Iterable
from typing import Self

from swarm.linux.netns import in_netns

_ETHER_TYPES = {socket.AF_INET: 0x0800, socket.AF_INET6: 0x86DD}
_HEADERS_SIZE = 64
_BUFFER_SIZE = 1 << 24
_SO_RCVBUFFORCE = 33
_SOL_PACKET = 263
_PACKET_STATISTICS = 6


class RouterTap:
    """Watches the routers' IP stacks for TCP and UDP packets from or to one of ``ports``.

    A packet socket for a single protocol gets a packet together with the IP stack, and so after the
    fast path's programs. Unlike a router's counters, it can tell a connection from other traffic.
    Give it the ports of both ends, because a router may translate either one.
    """

    def __init__(
        self, routers: Iterable[str], family: socket.AddressFamily, ports: Collection[int]
    ) -> None:
        self._ports = frozenset(ports)
        self._sockets = []
        protocol = socket.htons(_ETHER_TYPES[family])
        with contextlib.ExitStack() as stack:
            for router in routers:
                with in_netns(router):
                    sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, protocol)
                self._sockets.append(stack.enter_context(sock))
                sock.setblocking(False)
                try:
                    sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_SIZE)
                except PermissionError:  # in a user namespace
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER_SIZE)
            self.close = stack.pop_all().close

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def was_bypassed(self) -> bool:
        """Return whether certainly no router has got such a packet since the last call."""
        bypassed = True
        for sock in self._sockets:
            counts = sock.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8)
            total, dropped = struct.unpack("=II", counts)
            packets = [sock.recv(_HEADERS_SIZE) for _ in range(total - dropped)]
            if dropped or any(self._ports.intersection(_ports_of(packet)) for packet in packets):
                bypassed = False
        return bypassed


def _ports_of(packet: bytes) -> tuple[int, ...]:
    """Return the ports of a TCP or UDP packet, or nothing for another protocol."""
    if packet[0] >> 4 == 4:
        protocol, offset = packet[9], 4 * (packet[0] & 0x0F)
    elif packet[6] == socket.IPPROTO_FRAGMENT:
        protocol, offset = packet[40], 48
    else:
        protocol, offset = packet[6], 40
    if protocol not in {socket.IPPROTO_TCP, socket.IPPROTO_UDP} or len(packet) < offset + 4:
        return ()
    return struct.unpack_from("!HH", packet, offset)
