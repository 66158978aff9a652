"""Sockets that accept connections or datagrams, as the kernel lists them.

Source: proc(5), ``/proc/PID/net/tcp`` and others.
"""

from __future__ import annotations

import ipaddress
import socket
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final

_LISTEN: Final = "0A"  # TCP_LISTEN, net/tcp_states.h
_UNCONNECTED: Final = "07"  # TCP_CLOSE: a UDP socket without a peer
_TABLES: Final = {"tcp": _LISTEN, "tcp6": _LISTEN, "udp": _UNCONNECTED, "udp6": _UNCONNECTED}


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """A socket that accepts connections or datagrams; ``inode`` identifies it."""

    protocol: str
    ip: IPv4Address | IPv6Address
    port: int
    inode: str


def listeners(directory: Path = Path("/proc/thread-self/net")) -> Iterator[Listener]:
    """Yield the listeners of a network namespace, by default that of the calling thread."""
    for name, state in _TABLES.items():
        try:
            with (directory / name).open(encoding="ascii", errors="replace") as table:
                yield from parse(table, name.removesuffix("6"), state)
        except OSError:
            continue  # without IPv6, or the process has ended


def parse(table: Iterable[str], protocol: str, state: str = _LISTEN) -> Iterator[Listener]:
    """Yield the sockets of a table that are in a state."""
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
