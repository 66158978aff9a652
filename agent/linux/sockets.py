"""Lists the listening TCP, UDP and SCTP sockets of a network namespace.

Source: sock_diag(7), and proc(5) for ``/proc/PID/net/tcp`` and others.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final

from agent.linux.netlink import Message, NetlinkError, NetlinkSocket

_LISTEN: Final = "0A"  # TCP_LISTEN, net/tcp_states.h
_UNCONNECTED: Final = "07"  # TCP_CLOSE: a UDP socket without a peer
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST: Final = struct.Struct("=BB2xI48x")  # inet_diag_req_v2: family, protocol, states
_ANSWER: Final = struct.Struct("=4x2s2x16s32xI8xI")  # inet_diag_msg: port, address, queue, inode


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """A socket that accepts connections or datagrams; ``inode`` identifies it.

    ``waiting`` counts the TCP connections that its process has not accepted yet, if that is known.
    """

    protocol: str
    ip: IPv4Address | IPv6Address
    port: int
    inode: str
    waiting: int = field(default=0, compare=False)


def listeners() -> Iterator[Listener]:
    """Yield the listeners in the network namespace of the calling thread."""
    try:
        yield from list(_ask_for_tcp())
    except (OSError, NetlinkError):  # the module tcp_diag is optional
        yield from _read_tables("tcp", _LISTEN)
    yield from _read_tables("udp", _UNCONNECTED)
    yield from _read_sctp_endpoints()


def _ask_for_tcp() -> Iterator[Listener]:
    """Yield the TCP listeners using sock_diag.

    Reading ``/proc`` instead scans the whole host's connection table, which takes milliseconds.
    """
    with NetlinkSocket(_NETLINK_SOCK_DIAG) as netlink:
        for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
            request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << int(_LISTEN, 16))
            for body in netlink.dump(Message(_SOCK_DIAG_BY_FAMILY, 0, request)):
                port, address, waiting, inode = _ANSWER.unpack_from(body)
                yield Listener(
                    protocol="tcp",
                    ip=ipaddress.ip_address(address[:size]),
                    port=int.from_bytes(port),
                    inode=str(inode),
                    waiting=waiting,
                )


def _read_tables(protocol: str, state: str) -> Iterator[Listener]:
    for name in (protocol, f"{protocol}6"):
        path = Path("/proc/thread-self/net", name)
        try:
            with path.open(encoding="ascii", errors="replace") as table:
                yield from parse(table, protocol, state)
        except OSError:
            continue  # without IPv6


def _read_sctp_endpoints() -> Iterator[Listener]:
    """Yield a listener for each address of each SCTP endpoint (``net/sctp/proc.c``)."""
    try:
        table = Path("/proc/thread-self/net/sctp/eps").read_text("ascii", "replace")
    except OSError:
        return  # the module is not loaded
    for line in table.splitlines()[1:]:
        _, _, _, state, _, port, _, inode, *addresses = line.split()
        if int(state) == int(_LISTEN, 16):
            for ip in map(ipaddress.ip_address, addresses):
                yield Listener(protocol="sctp", ip=ip, port=int(port), inode=inode)


def parse(table: Iterable[str], protocol: str, state: str = _LISTEN) -> Iterator[Listener]:
    """Parse a ``/proc/net`` socket table, and yield the sockets in the given state."""
    for line in table:
        row = line.split()
        if len(row) > 9 and row[3] == state:
            address, port = row[1].split(":")
            raw = bytes.fromhex(address)
            # The kernel prints 32-bit words in host byte order.
            words = (int.from_bytes(raw[i : i + 4], "big") for i in range(0, len(raw), 4))
            packed = b"".join(socket.htonl(word).to_bytes(4, "big") for word in words)
            ip = ipaddress.ip_address(packed)
            yield Listener(protocol=protocol, ip=ip, port=int(port, 16), inode=row[9])
        elif protocol == "tcp" and len(row) > 9 and row[0] != "sl":
            return  # the kernel lists the listeners first, and there may be many connections
