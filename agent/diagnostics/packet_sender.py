"""Sends the test packets of ``swarm trace`` and the doctor, and waits for the answers.

A TCP packet is the first of a handshake. No socket waits for the second, so the sender's kernel
resets it, and the server's program never learns of the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import secrets
import socket
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from agent.diagnostics import packet_format
from agent.linux.subscription import attach_filter
from swarm.errors import InvalidArgumentError, SwarmError
from swarm.linux.netns import in_netns
from swarm.reports.packets import MAX_PACKETS, Packet, Reply, ReplyFacts, SendQuestion
from swarm.util.ip import IPAddress

MAX_SECONDS: Final = 10.0
"""Longest time that a query may wait for answers."""

ATTEMPTS: Final = 3
"""Number of times that an unanswered TCP or ICMP packet is sent."""

_NO_ROUTE: Final = frozenset({errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES})
"""The errors for a missing route, and for the route types unreachable, blackhole and prohibit."""

IP_HEADER: Final = {4: 20, 6: 40}
"""Size in bytes of an IP header, by version."""

_MTU_DISCOVER: Final = {4: (socket.IPPROTO_IP, 10), 6: (socket.IPPROTO_IPV6, 23)}
_PROBE: Final = 3  # IP_PMTUDISC_PROBE: never fragment, and ignore what was learned about the path


@dataclass(frozen=True, slots=True)
class _Prepared:
    """A test packet, and the raw socket that sends it."""

    packet: Packet
    sock: socket.socket
    data: bytes


def validate(packet: Packet) -> IPAddress:
    """Return a test packet's destination, or raise InvalidArgumentError."""
    if packet.protocol not in {"tcp", "udp", "icmp"} or not 0 <= packet.port <= 0xFFFF:
        raise InvalidArgumentError("a test packet needs the protocol tcp, udp or icmp, and a port")
    try:
        return ipaddress.ip_address(packet.address.partition("%")[0])
    except ValueError as error:
        raise InvalidArgumentError(f"{packet.address[:50]!r} is not an IP address") from error


async def send(question: SendQuestion, namespaces: Mapping[str, str]) -> tuple[ReplyFacts, ...]:
    """Send packets at the same time. ``namespaces`` has the senders' paths, by container ID."""
    if len(question.packets) > MAX_PACKETS or not 0 < question.seconds <= MAX_SECONDS:
        raise InvalidArgumentError(
            f"a query can send {MAX_PACKETS} packets, and wait for {MAX_SECONDS:.0f} s"
        )
    destinations = list(map(validate, question.packets))

    def prepare(
        packet: Packet, ip: IPAddress, sockets: contextlib.ExitStack
    ) -> _Prepared | ReplyFacts:
        if packet.container_id and packet.container_id not in namespaces:
            return ReplyFacts(error="the container that was to send it has ended")
        try:
            raw, port = _open(packet, ip.version, namespaces.get(packet.container_id, ""), sockets)
        except (SwarmError, OSError) as error:
            return ReplyFacts(error=str(error))
        try:
            return _prepare(packet, ip, raw, port)
        except OSError as error:
            return ReplyFacts(error=error.strerror or "", has_no_route=error.errno in _NO_ROUTE)

    def prepare_all() -> tuple[list[_Prepared | ReplyFacts], contextlib.ExitStack]:
        with contextlib.ExitStack() as sockets:
            pairs = zip(question.packets, destinations, strict=True)
            prepared = [prepare(packet, ip, sockets) for packet, ip in pairs]
            return prepared, sockets.pop_all()

    async def exchange(item: _Prepared | ReplyFacts) -> ReplyFacts:
        if isinstance(item, ReplyFacts):
            return item
        # A firewall or an ICMP error can fail a call. A watch shows the reason.
        return ReplyFacts(reply=await _exchange(item, question.seconds, ignored=OSError))

    items, sockets = await asyncio.to_thread(prepare_all)
    with sockets:
        return tuple(await asyncio.gather(*map(exchange, items)))


async def ping(netns: str, ip: IPAddress, size: int, seconds: float) -> None:
    """Send echo requests of ``size`` bytes from a namespace, or the host, until one is answered.

    Raises:
        OSError: the kernel reports an error, or the time has run out (TimeoutError).
    """
    packet = Packet(token=secrets.randbits(32), protocol="icmp", address=str(ip))

    def prepare() -> tuple[_Prepared, contextlib.ExitStack]:
        with contextlib.ExitStack() as sockets:
            raw, port = _open(packet, ip.version, netns, sockets)
            return _prepare(packet, validate(packet), raw, port, size), sockets.pop_all()

    prepared, sockets = await asyncio.to_thread(prepare)
    with sockets:
        if not await _exchange(prepared, seconds, ignored=BlockingIOError):
            raise TimeoutError


def open_socket(version: int, kind: int, protocol: int = 0) -> socket.socket:
    """Open a non-blocking socket whose datagrams are never fragmented."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    sock = socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)
    if kind != socket.SOCK_STREAM:
        sock.setsockopt(*_MTU_DISCOVER[version], _PROBE)
    return sock


def _open(
    packet: Packet, version: int, netns: str, sockets: contextlib.ExitStack
) -> tuple[socket.socket, int]:
    """Return a raw socket and a source port for a packet. This call blocks."""
    number = packet_format.ip_protocol(packet.protocol, version)
    kind = socket.SOCK_DGRAM if packet.protocol == "udp" else socket.SOCK_STREAM
    with in_netns(netns) if netns else contextlib.nullcontext():
        # This socket only keeps others from using the source port.
        holder = sockets.enter_context(open_socket(version, kind))
        raw = sockets.enter_context(open_socket(version, socket.SOCK_RAW, number))
    holder.bind(("", 0))
    attach_filter(raw, _answers_only(packet, version))
    return raw, holder.getsockname()[1]


def _prepare(
    packet: Packet, ip: IPAddress, raw: socket.socket, port: int, size: int = 0
) -> _Prepared:
    """Route and build a packet. An echo request can be padded to ``size`` bytes."""
    raw.connect((str(ip), 0))
    source = ipaddress.ip_address(raw.getsockname()[0].partition("%")[0])
    data = packet_format.build(packet.protocol, packet.token, (source, port), (ip, packet.port))
    # Zeros do not change ICMP's checksum, and for IPv6 the kernel replaces it.
    return _Prepared(packet, raw, data.ljust(size - IP_HEADER[ip.version], b"\0"))


def _answers_only(packet: Packet, version: int) -> list[bytes]:
    """Return a socket filter for a packet's answers, because a raw socket gets all traffic."""
    expected = packet.token + 1 if packet.protocol == "tcp" else packet.token
    # Only the filter of an IPv4 socket sees the IP header.
    load_offset = (0xB1, 0, 0, 0) if version == 4 else (0x01, 0, 0, 0)  # ldx 4*([0]&0xf); ldx #0
    program = (
        load_offset,
        (0x40, 0, 0, 8),  # ld [x + 8]
        (0x15, 0, 1, expected),  # jeq
        (0x06, 0, 0, 0xFFFF),  # accept
        (0x06, 0, 0, 0),  # drop
    )
    return [struct.pack("HBBI", *instruction) for instruction in program]


async def _exchange(prepared: _Prepared, seconds: float, *, ignored: type[OSError]) -> Reply:
    """Send a packet until it is answered. Raise the socket's errors, except ``ignored``."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(prepared.sock, readable.set)
    try:
        for _ in range(ATTEMPTS):
            with contextlib.suppress(ignored):
                prepared.sock.send(prepared.data)
            if prepared.packet.protocol == "udp" or prepared.packet.is_held:
                break
            deadline = loop.time() + seconds / ATTEMPTS
            while loop.time() < deadline:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await readable.wait()
                readable.clear()
                with contextlib.suppress(ignored):
                    if reply := _receive(prepared):  # also after a timeout: the loop may stall
                        return reply
    finally:
        loop.remove_reader(prepared.sock)
    return Reply.NONE


def _receive(prepared: _Prepared) -> Reply:
    """Read one pending packet, and return what it says about the test packet."""
    sock = prepared.sock
    data = sock.recv(256)
    if sock.family == socket.AF_INET:
        data = data[4 * (data[0] & 0xF) :]
    if packet_format.identify(sock.proto, data) != (prepared.packet.token, True):
        return Reply.NONE
    return Reply.REFUSED if packet_format.is_refusal(sock.proto, data) else Reply.ACCEPTED
