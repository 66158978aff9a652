"""Lists the listening TCP, UDP and SCTP sockets of a network namespace, and what waits at them.

Source: sock_diag(7), and proc(5) for ``/proc/PID/net/tcp`` and others.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final, NamedTuple

from agent.linux.netlink import Message, NetlinkError, NetlinkSocket

_LISTEN: Final = "0A"  # TCP_LISTEN, net/tcp_states.h
_UNCONNECTED: Final = "07"  # TCP_CLOSE: a UDP socket without a peer
_ESTABLISHED: Final = 1
_CLOSE_WAIT: Final = 8
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_REQUEST: Final = struct.Struct("=BB2xI2s46x")  # inet_diag_req_v2: family, protocol, states, port
_ANSWER: Final = struct.Struct("=xB2x2s2x16s16xIQ4xI8xI")  # inet_diag_msg
_FAMILIES: Final = {socket.AF_INET: 4, socket.AF_INET6: 16}  # the size of an address
_NUMBERS: Final = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """A socket that accepts connections or datagrams; ``inode`` identifies it.

    Attributes:
        waiting: the TCP connections that have not been accepted yet, or the unread bytes of UDP.
        device: the index of the interface to which it is bound. 0 if there is none, or if only
            ``/proc`` was read.
    """

    protocol: str
    ip: IPv4Address | IPv6Address
    port: int
    inode: str
    waiting: int = field(default=0, compare=False)
    device: int = field(default=0, compare=False)


class _Entry(NamedTuple):
    """The fields of ``_ANSWER``. The port and the address are in network byte order."""

    state: int
    port: bytes
    address: bytes
    device: int
    cookie: int
    waiting: int
    inode: int


def listeners(*, with_udp_devices: bool = False) -> Iterator[Listener]:
    """Yield the listeners in the network namespace of the calling thread.

    ``with_udp_devices`` makes the kernel load the module udp_diag.
    """
    yield from _ask_or_read("tcp", _LISTEN)
    yield from (_ask_or_read if with_udp_devices else _read_tables)("udp", _UNCONNECTED)
    yield from _read_sctp_endpoints()


def unaccepted(port: int) -> dict[int, bool]:
    """Return whether the client is still connected, for each connection that waits at a TCP port.

    The keys are socket cookies. A connection that has been reset stays in the queue, but is not
    listed. Without the module tcp_diag, none is.
    """
    try:
        entries = _dump("tcp", 1 << _ESTABLISHED | 1 << _CLOSE_WAIT, port)
    except (OSError, NetlinkError):
        return {}
    return {entry.cookie: entry.state == _ESTABLISHED for entry in entries if not entry.inode}


def counters() -> dict[str, int]:
    """Return the protocols' counters in the calling thread's namespace, by the names of nstat."""
    directory = Path("/proc/thread-self/net")
    rows = [line.split() for line in (directory / "snmp").read_text().splitlines()]
    values = {}
    for (protocol, *names), (_, *numbers) in zip(rows[::2], rows[1::2], strict=True):
        for name, number in zip(names, numbers, strict=True):
            values[protocol.rstrip(":") + name] = int(number)
    with contextlib.suppress(FileNotFoundError):  # without IPv6
        for name, number in map(str.split, (directory / "snmp6").read_text().splitlines()):
            values[name] = int(number)
    return values


def _ask_or_read(protocol: str, state: str) -> Iterator[Listener]:
    """Yield the listeners using sock_diag, if possible.

    Reading ``/proc`` instead scans the whole host's TCP connections, which takes milliseconds.
    """
    try:
        entries = _dump(protocol, 1 << int(state, 16))
    except (OSError, NetlinkError):  # the modules tcp_diag and udp_diag are optional
        yield from _read_tables(protocol, state)
        return
    for entry in entries:
        yield Listener(
            protocol=protocol,
            ip=ipaddress.ip_address(entry.address),
            port=int.from_bytes(entry.port),
            inode=str(entry.inode),
            waiting=entry.waiting,
            device=entry.device,
        )


def _dump(protocol: str, states: int, port: int = 0) -> list[_Entry]:
    """Return the sockets whose state is in a bit mask. Port 0 stands for all local ports."""
    entries = []
    with NetlinkSocket(_NETLINK_SOCK_DIAG) as netlink:
        for family, size in _FAMILIES.items():
            request = _REQUEST.pack(family, _NUMBERS[protocol], states, port.to_bytes(2))
            for body in netlink.dump(Message(_SOCK_DIAG_BY_FAMILY, 0, request)):
                entry = _Entry(*_ANSWER.unpack_from(body))
                entries.append(entry._replace(address=entry.address[:size]))
    return entries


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
            waiting = int(row[4].partition(":")[2], 16)
            yield Listener(
                protocol=protocol, ip=ip, port=int(port, 16), inode=row[9], waiting=waiting
            )
        elif protocol == "tcp" and len(row) > 9 and row[0] != "sl":
            return  # the kernel lists the listeners first, and there may be many connections
