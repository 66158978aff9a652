"""Reads, updates and deletes conntrack entries in the calling thread's network namespace.

The functions raise HostError if the kernel rejects a request.

Source: Linux ``include/uapi/linux/netfilter/nfnetlink_conntrack.h``.
"""

from __future__ import annotations

import functools
import ipaddress
import platform
import re
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from agent.linux.netlink import (
    NETLINK_NETFILTER,
    NOT_FOUND,
    Message,
    NetlinkSocket,
    attribute,
    attributes,
    nested,
)
from agent.linux.rtnetlink import FAMILY
from swarm.errors import WireError
from swarm.util.ip import IPAddress

# NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_*
_NEW = 1 << 8
_GET = 1 << 8 | 1
_DELETE = 1 << 8 | 2
_GET_STATS = 1 << 8 | 5
_STATS_ENTRIES = 1
_TUPLE_ORIG = 1
_TUPLE_REPLY = 2
_STATUS = 3
_PROTOINFO = 4
_MARK = 8
_ID = 12
_ZONE = 18
_FILTER = 25
_FILTER_REPLY_FLAGS = 2
_FILTER_IP_SRC = 1 << 0
_TUPLE_IP = 1
_TUPLE_PROTO = 2
_PROTO_NUM = 1
_IP_V4_SRC = 1
_IP_V6_SRC = 3
_IP_V4_DST = 2
_IP_V6_DST = 4
_SRC_PORT = 2
_DST_PORT = 3
_SEEN_REPLY = 1 << 1
_SRC_NAT = 1 << 4
_DST_NAT = 1 << 5
_MAX_HINTS: Final = 32
_MAX_FILTERS: Final = 4
"""Maximum number of addresses that the kernel searches for. Each takes a pass over its table."""
_PROTOINFO_TCP = 1
_TCP_STATE = 1
_TCP_FLAGS = (4, 5)
_CLOSED_FIRST = 0x04
_UNACKNOWLEDGED = 0x10
_NFGENMSG = struct.Struct("=BBH")
_TIMEOUT: Final = 7
_TCP: Final = 6
_SCTP: Final = 132
_CONNECTIONLESS: Final = (1, 17, 58)  # ICMP, UDP, ICMPv6
_TCP_SYN_SENT = 1
_TCP_ESTABLISHED = 3
_TCP_FIN_WAIT = 4
_TCP_CLOSE_WAIT = 5
_TCP_LAST_ACK = 6
_TCP_TIME_WAIT = 7
_TCP_CLOSE = 8
RESET_TIMEOUT: Final = 10
"""Lifetime of an entry after a TCP reset, in seconds (``nf_conntrack_tcp_timeout_close``)."""
_TCP_CLOSED: Final = frozenset({0, 7, 8})
"""The states of an ended TCP connection: TCP_CONNTRACK_NONE, _TIME_WAIT and _CLOSE."""

TcpTuple = tuple[IPAddress, int, IPAddress, int]
"""The source address and port and the destination address and port, in either direction."""

MOVABLE_HINTS: Final = (
    attribute(_TCP_STATE, bytes([_TCP_SYN_SENT])),
    *(attribute(_PROTO_NUM, bytes([protocol])) for protocol in (*_CONNECTIONLESS, _SCTP)),
)
"""Hints for :func:`delete_if` that find all movable entries, and skip most TCP connections."""
AWAITING_HINTS: Final = tuple(
    attribute(_TCP_STATE, bytes([state]))
    for state in (_TCP_ESTABLISHED, _TCP_FIN_WAIT, _TCP_CLOSE_WAIT)
)
"""Hints for :func:`find` that match all entries whose client awaits data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """A tracked connection.

    Attributes:
        source, source_port, destination, port: taken from its first packet; addresses are packed.
        backend, backend_port: its actual destination, which is the source of its replies.
        status: IPS_* bits.
        protocol: number in the IP header.
        tcp_state: TCP_CONNTRACK_*; 0 for other protocols.
        server_closed_first: whether the server has sent the first FIN.
        mark: connection mark.
        timeout: seconds until the entry expires.
        identity: the attributes by which the kernel finds it.
    """

    source: bytes
    source_port: int
    destination: bytes
    port: int
    backend: IPAddress
    backend_port: int
    status: int
    protocol: int
    tcp_state: int
    server_closed_first: bool
    mark: int
    identity: bytes
    timeout: int = 0

    @property
    def open(self) -> bool:
        """Whether this is an open TCP connection. Always False for other protocols."""
        return self.protocol == _TCP and self.tcp_state not in _TCP_CLOSED

    @property
    def awaits_data(self) -> bool:
        """Whether this is an established TCP connection that its server has not closed."""
        if self.tcp_state in {_TCP_FIN_WAIT, _TCP_CLOSE_WAIT}:
            return not self.server_closed_first
        return self.tcp_state == _TCP_ESTABLISHED

    @property
    def established(self) -> bool:
        """Whether this is an open TCP or SCTP connection whose handshake was answered."""
        return (self.open or self.protocol == _SCTP) and not self.movable

    @property
    def original(self) -> TcpTuple:
        """The addresses and ports as the client sees them."""
        source, destination = map(ipaddress.ip_address, (self.source, self.destination))
        return source, self.source_port, destination, self.port

    @property
    def answered(self) -> bool:
        return bool(self.status & _SEEN_REPLY)

    @property
    def movable(self) -> bool:
        """Whether another server could take over: no handshake was answered, or none is needed."""
        if self.protocol == _TCP:
            return self.tcp_state == _TCP_SYN_SENT
        if self.protocol == _SCTP:
            return not self.answered
        return self.protocol in _CONNECTIONLESS

    @property
    def redirected(self) -> bool:
        """Whether destination NAT applies to the connection."""
        return bool(self.status & _DST_NAT)

    @property
    def translated(self) -> bool:
        return bool(self.status & (_SRC_NAT | _DST_NAT))


def count_open(backends: Collection[IPAddress], ignored_marks: Collection[int] = ()) -> int:
    """Count the open TCP connections to these addresses, except those with certain marks."""
    entries = (entry for entry in find_to(backends) if entry.open)
    return sum(entry.backend in backends and entry.mark not in ignored_marks for entry in entries)


def delete_unestablished(marks: Collection[int]) -> int:
    """Delete the entries with one of these marks, except those of established connections."""
    hints = {mark.to_bytes(4, "big") for mark in marks}
    return delete_if(lambda entry: entry.mark in marks and not entry.established, hints)


def delete_if(is_stale: Callable[[Connection], bool], hints: Collection[bytes]) -> int:
    """Delete the conntrack entries for which ``is_stale`` is true, and return their number.

    Every such entry must contain one of the byte strings in ``hints``, such as a packed address.
    This avoids decoding the other entries.
    """
    return delete(filter(is_stale, find(hints)))


def delete(entries: Iterable[Connection]) -> int:
    """Delete conntrack entries, and return their number."""
    messages = []
    for entry in entries:
        header = _NFGENMSG.pack(FAMILY[entry.backend.version], 0, 0)
        # The connection may have ended in the meantime.
        messages.append(Message(_DELETE, 0, header + entry.identity, accepted=NOT_FOUND))
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        netlink.request(*messages)
    return len(messages)


def delete_if_still(is_stale: Callable[[Connection], bool], hints: Collection[bytes]) -> int:
    """Like :func:`delete_if`, but read each entry again just before deleting it.

    A handshake may complete while a large table is being listed.
    """
    count = 0
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        for entry in filter(is_stale, find(hints)):
            key = _NFGENMSG.pack(FAMILY[entry.backend.version], 0, 0) + entry.identity
            current = parse(netlink.get(Message(_GET, 0, key)) or b"")
            if current is not None and is_stale(current):
                netlink.request(Message(_DELETE, 0, key, accepted=NOT_FOUND))
                count += 1
    return count


def expire_tcp(connections: Iterable[tuple[IPAddress, int, IPAddress, int, int]]) -> None:
    """Set the remaining lifetime of TCP conntrack entries. A later packet renews it.

    Each connection is (source, source port, destination, destination port, seconds), in either
    direction.
    """
    messages = []
    for source, source_port, target, port, seconds in connections:
        timeout = attribute(_TIMEOUT, seconds.to_bytes(4, "big"))
        key = _tcp_key((source, source_port, target, port))
        messages.append(Message(_NEW, 0, key + timeout, accepted=NOT_FOUND))
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        netlink.request(*messages)


def after_second_fin(connections: Iterable[TcpTuple]) -> set[TcpTuple]:
    """Return the connections for which conntrack has seen more than one FIN."""
    found = set()
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        for connection in connections:
            entry = parse(netlink.get(Message(_GET, 0, _tcp_key(connection))) or b"")
            if entry is not None and entry.tcp_state in {_TCP_LAST_ACK, _TCP_TIME_WAIT}:
                found.add(connection)
    return found


def set_half_closed(connections: Iterable[TcpTuple], seconds: int) -> None:
    """Put TCP entries into the state CLOSE_WAIT, with a remaining lifetime of ``seconds``."""
    state = attribute(_TCP_STATE, bytes([_TCP_CLOSE_WAIT]))
    change = nested(_PROTOINFO, nested(_PROTOINFO_TCP, state))
    change += attribute(_TIMEOUT, seconds.to_bytes(4, "big"))
    keys = map(_tcp_key, connections)
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        netlink.request(*(Message(_NEW, 0, key + change, accepted=NOT_FOUND) for key in keys))


def _tcp_key(connection: TcpTuple) -> bytes:
    """Return the start of a message that selects a TCP connection's entry."""
    source, source_port, target, port = connection
    kinds = (_IP_V4_SRC, _IP_V4_DST) if source.version == 4 else (_IP_V6_SRC, _IP_V6_DST)
    ports = (
        attribute(_PROTO_NUM, bytes([_TCP])),
        attribute(_SRC_PORT, source_port.to_bytes(2, "big")),
        attribute(_DST_PORT, port.to_bytes(2, "big")),
    )
    addresses = nested(_TUPLE_IP, *map(attribute, kinds, (source, target)))
    header = _NFGENMSG.pack(FAMILY[source.version], 0, 0)
    return header + nested(_TUPLE_ORIG, addresses, nested(_TUPLE_PROTO, *ports))


def forget_unacknowledged() -> None:
    """Clear the "unacknowledged data" flag of all open TCP connections, in both directions."""
    cleared = (attribute(kind, bytes([0, _UNACKNOWLEDGED])) for kind in _TCP_FLAGS)  # flags, mask
    change = nested(_PROTOINFO, nested(_PROTOINFO_TCP, *cleared))
    messages = []
    for entry in find([bytes([_TCP])]):
        if entry.open:
            header = _NFGENMSG.pack(FAMILY[entry.backend.version], 0, 0)
            messages.append(Message(_NEW, 0, header + entry.identity + change, accepted=NOT_FOUND))
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        netlink.request(*messages)


def find(hints: Collection[bytes]) -> Iterator[Connection]:
    """Return conntrack entries, prefiltered by searching their raw bytes for any of ``hints``.

    The result may include entries that match no hint.
    """
    if not hints:
        return iter(())
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        if _is_empty(netlink):
            return iter(())
        bodies = netlink.dump(Message(_GET, 0, _NFGENMSG.pack(0, 0, 0)))
    if len(hints) <= _MAX_HINTS:
        bodies = [body for body in bodies if any(hint in body for hint in hints)]
    return filter(None, map(parse, bodies))


def find_to(backends: Collection[IPAddress]) -> Iterator[Connection]:
    """Return the entries whose actual destination is one of ``backends``, and perhaps others.

    If possible, the kernel selects them, which is many times faster than listing all.
    """
    # The kernel's filter compares IPv6 addresses the wrong way round.
    is_ipv4 = all(ip.version == 4 for ip in backends)
    if not (is_ipv4 and len(backends) <= _MAX_FILTERS and _can_filter_replies()):
        return find({ip.packed for ip in backends})
    flags = nested(_FILTER, attribute(_FILTER_REPLY_FLAGS, _FILTER_IP_SRC))
    header = _NFGENMSG.pack(FAMILY[4], 0, 0)
    bodies = []
    with NetlinkSocket(NETLINK_NETFILTER) as netlink:
        for ip in () if _is_empty(netlink) else set(backends):
            source = nested(_TUPLE_REPLY, nested(_TUPLE_IP, attribute(_IP_V4_SRC, ip)))
            bodies += netlink.dump(Message(_GET, 0, header + source + flags))
    return filter(None, map(parse, bodies))


@functools.cache
def _can_filter_replies() -> bool:
    """Return whether dumps can select by the reply tuple. Before Linux 5.16, they miss entries."""
    return tuple(map(int, re.findall(r"\d+", platform.release())[:2])) >= (5, 16)


def _is_empty(netlink: NetlinkSocket) -> bool:
    """Return whether a namespace has no entries. A dump would walk the table that all share."""
    answer = netlink.get(Message(_GET_STATS, 0, _NFGENMSG.pack(0, 0, 0))) or b""
    return attributes(answer, _NFGENMSG.size).get(_STATS_ENTRIES) == bytes(4)


def parse(body: bytes) -> Connection | None:
    """Decode a conntrack entry, or return None if it has no address."""
    attrs = attributes(body, _NFGENMSG.size)
    reply = attributes(attrs.get(_TUPLE_REPLY, b""))
    address = attributes(reply.get(_TUPLE_IP, b""))
    source = address.get(_IP_V4_SRC) or address.get(_IP_V6_SRC)
    if not source:
        return None
    if len(source) not in {4, 16}:
        raise WireError("a tracked connection has a malformed address")
    ports = attributes(reply.get(_TUPLE_PROTO, b""))
    protocol = int.from_bytes(ports.get(_PROTO_NUM, b""), "big")
    original = attributes(attrs.get(_TUPLE_ORIG, b""))
    ends = attributes(original.get(_TUPLE_IP, b""))
    original_ports = attributes(original.get(_TUPLE_PROTO, b""))
    tcp = attributes(attributes(attrs.get(_PROTOINFO, b"")).get(_PROTOINFO_TCP, b""))
    state = int.from_bytes(tcp.get(_TCP_STATE, b""), "big") if protocol == _TCP else 0
    server_flags = int.from_bytes(tcp.get(_TCP_FLAGS[1], b"")[:1])
    # A reset that the kernel cannot verify, because it has missed packets, only shortens the
    # entry's life; see expire_tcp.
    timeout = int.from_bytes(attrs.get(_TIMEOUT, b"\xff"), "big")
    if state == _TCP_ESTABLISHED and timeout <= RESET_TIMEOUT:
        state = _TCP_CLOSE
    identity = nested(_TUPLE_ORIG, attrs.get(_TUPLE_ORIG, b""))
    identity += b"".join(attribute(kind, attrs[kind]) for kind in (_ID, _ZONE) if kind in attrs)
    return Connection(
        source=ends.get(_IP_V4_SRC) or ends.get(_IP_V6_SRC, b""),
        destination=ends.get(_IP_V4_DST) or ends.get(_IP_V6_DST, b""),
        source_port=int.from_bytes(original_ports.get(_SRC_PORT, b""), "big"),
        port=int.from_bytes(original_ports.get(_DST_PORT, b""), "big"),
        backend=ipaddress.ip_address(source),
        backend_port=int.from_bytes(ports.get(_SRC_PORT, b""), "big"),
        status=int.from_bytes(attrs.get(_STATUS, b""), "big"),
        protocol=protocol,
        tcp_state=state,
        server_closed_first=bool(server_flags & _CLOSED_FIRST),
        mark=int.from_bytes(attrs.get(_MARK, b""), "big"),
        identity=identity,
        timeout=timeout,
    )
