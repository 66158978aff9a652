"""Sends the doctor's test packets from containers or the host, and waits for the answers.

A TCP packet is the first of a handshake. No socket waits for the second, so the sender's kernel
resets it, and the server's program never learns of the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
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
    for packet in question.packets:
        validate(packet)

    def prepare_all() -> tuple[list[_Prepared | ReplyFacts], contextlib.ExitStack]:
        with contextlib.ExitStack() as sockets:
            prepared = [_prepare(packet, namespaces, sockets) for packet in question.packets]
            return prepared, sockets.pop_all()

    async def exchange(item: _Prepared | ReplyFacts) -> ReplyFacts:
        return item if isinstance(item, ReplyFacts) else await _exchange(item, question.seconds)

    items, sockets = await asyncio.to_thread(prepare_all)
    with sockets:
        return tuple(await asyncio.gather(*map(exchange, items)))


def _prepare(
    packet: Packet, namespaces: Mapping[str, str], sockets: contextlib.ExitStack
) -> _Prepared | ReplyFacts:
    """Open the sockets for a packet, or return why that is impossible. This call blocks."""
    if packet.container_id and packet.container_id not in namespaces:
        return ReplyFacts(error="the container that was to send it has ended")
    netns = namespaces.get(packet.container_id)
    ip = validate(packet)
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    number = packet_format.ip_protocol(packet.protocol, ip.version)
    kind = socket.SOCK_DGRAM if packet.protocol == "udp" else socket.SOCK_STREAM
    try:
        with in_netns(netns) if netns else contextlib.nullcontext():
            # This socket only keeps others from using the source port.
            holder = sockets.enter_context(socket.socket(family, kind))
            raw = sockets.enter_context(socket.socket(family, socket.SOCK_RAW, number))
        holder.bind(("", 0))
        port = holder.getsockname()[1]
        raw.setblocking(False)
        attach_filter(raw, _answers_only(packet, ip.version))
    except (SwarmError, OSError) as error:
        return ReplyFacts(error=str(error))
    try:
        raw.connect((str(ip), 0))
    except OSError as error:
        return ReplyFacts(error=error.strerror or "", has_no_route=error.errno in _NO_ROUTE)
    source = ipaddress.ip_address(raw.getsockname()[0].partition("%")[0])
    data = packet_format.build(packet.protocol, packet.token, (source, port), (ip, packet.port))
    return _Prepared(packet, raw, data)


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


async def _exchange(prepared: _Prepared, seconds: float) -> ReplyFacts:
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    loop.add_reader(prepared.sock, readable.set)
    try:
        for _ in range(ATTEMPTS):
            # A firewall or an earlier ICMP error can fail the call. A watch shows the reason.
            with contextlib.suppress(OSError):
                prepared.sock.send(prepared.data)
            if prepared.packet.protocol == "udp":
                break
            deadline = loop.time() + seconds / ATTEMPTS
            while loop.time() < deadline:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await readable.wait()
                readable.clear()
                if reply := _receive(prepared):  # also after a timeout: the loop may have stalled
                    return ReplyFacts(reply=reply)
    finally:
        loop.remove_reader(prepared.sock)
    return ReplyFacts()


def _receive(prepared: _Prepared) -> Reply:
    """Read one pending packet, and return what it says about the test packet."""
    sock = prepared.sock
    try:
        data = sock.recv(256)
    except OSError:  # There is none, or the kernel reports an ICMP error.
        return Reply.NONE
    if sock.family == socket.AF_INET:
        data = data[4 * (data[0] & 0xF) :]
    if packet_format.identify(sock.proto, data) != (prepared.packet.token, True):
        return Reply.NONE
    return Reply.REFUSED if packet_format.is_refusal(sock.proto, data) else Reply.ACCEPTED
