"""Tests connectivity from a container or from the host, with real packets."""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import os
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import InvalidArgumentError, NotFoundError, SwarmError, WireError
from swarm.linux.netns import in_netns
from swarm.reports.facts import ConnectionFacts, Target
from swarm.util.ip import IPAddress

TIMEOUT: Final = 3.0
"""Timeout for a connection attempt in seconds, including name resolution."""
ATTEMPT: Final = 0.75
"""Retransmission interval for UDP and ICMP probes, in seconds."""

SMALL: Final = 64
"""Size in bytes of a small probe, including its IP header."""
NONCE: Final = 16
"""Size in bytes of the nonce that matches a reply to its probe."""

MAX_PORT: Final = 65_535
MAX_LABEL: Final = 63
"""Maximum length of one part of a DNS name."""

_T = TypeVar("_T")

_HEADERS: Final = {4: 28, 6: 48}  # Size of the IP header plus that of UDP or ICMP.
_MTU_DISCOVER: Final = {4: (socket.IPPROTO_IP, 10), 6: (socket.IPPROTO_IPV6, 23)}
_PROBE: Final = 3  # IP_PMTUDISC_PROBE: never fragment, and ignore what was learned about the path


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """The network namespace and interface from which to connect. Both are empty for the host."""

    netns: str = ""
    interface: str = ""


async def connect(place: Place, target: Target) -> ConnectionFacts:
    """Try to reach a target once."""
    start = time.monotonic()
    addresses: tuple[IPAddress, ...] = ()
    error = ""
    try:
        async with asyncio.timeout(TIMEOUT):
            if target.port > MAX_PORT:
                raise InvalidArgumentError(f"{target.port} is not a port")
            addresses = await _resolve(place, target.host)
            if target.protocol == "tcp":
                await _connect_tcp(place, addresses[0], target.port)
            elif target.protocol in {"udp", "icmp"}:
                await _exchange(place, addresses[0], target)
            elif target.protocol != "dns":
                raise InvalidArgumentError(f"unknown protocol {target.protocol[:20]!r}")
    except TimeoutError:
        error = "no answer"
    except OSError as failure:
        number = failure.errno or 0  # negative if a name cannot be resolved
        error = os.strerror(number) if number > 0 else str(failure)
    except UnicodeError:  # each version of Python has its own words for it
        error = "not a valid hostname"
    except (SwarmError, ValueError) as failure:
        error = str(failure)
    return ConnectionFacts(
        error=error,
        milliseconds=round(1000 * (time.monotonic() - start), 2),
        addresses=tuple(map(str, addresses)),
    )


async def ask_name_server(place: Place, name: str) -> ConnectionFacts:
    """Resolve a name in a container. Without a name, only test that its name server answers."""
    if name and all(0 < len(label) <= MAX_LABEL for label in name.split(".")):
        return await connect(place, Target(protocol="dns", host=name))
    try:
        async with asyncio.timeout(TIMEOUT):
            await _query(place, ".", "A", "CH")  # The server refuses this class, and asks no other.
    except TimeoutError:
        return ConnectionFacts(error="no answer")
    except OSError as failure:
        return ConnectionFacts(error=failure.strerror or str(failure))
    except SwarmError as failure:
        return ConnectionFacts(error=str(failure))
    return ConnectionFacts()


async def _open(place: Place, version: int, kind: int, protocol: int = 0) -> socket.socket:
    """Open a non-blocking socket in a network namespace, using a worker thread."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6

    def create() -> socket.socket:
        sock = socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)
        if kind != socket.SOCK_STREAM:
            sock.setsockopt(*_MTU_DISCOVER[version], _PROBE)
        return sock

    return await _inside(place, create)


async def _inside(place: Place, work: Callable[[], _T]) -> _T:
    def enter_and_work() -> _T:
        if not place.netns:
            return work()
        with in_netns(place.netns):
            return work()

    return await asyncio.to_thread(enter_and_work)


async def _resolve(place: Place, host: str) -> tuple[IPAddress, ...]:
    """Resolve a host name or address. Inside a container, use the container's name server.

    Raises:
        SwarmError: the name has no addresses.
    """
    try:
        return (ipaddress.ip_address(host),)
    except ValueError:
        pass
    addresses: list[IPAddress] = []
    if not place.netns:
        loop = asyncio.get_running_loop()
        infos = await loop.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        addresses = [ipaddress.ip_address(sockaddr[0]) for *_, sockaddr in infos]
    else:
        for kind in ("A", "AAAA"):
            addresses += await _query(place, host, kind)
    if not addresses:
        raise NotFoundError("the name does not exist")
    return tuple(addresses)


async def _query(place: Place, name: str, kind: str, rdclass: str = "IN") -> list[IPAddress]:
    """Query the container's name server for A or AAAA records."""
    import dns.exception  # large, and only needed on nodes with containers
    import dns.message
    import dns.rdatatype

    try:
        query = dns.message.make_query(name, kind, rdclass)
    except dns.exception.DNSException as error:
        raise InvalidArgumentError(f"{name[:255]!r} is not a name: {error}") from error
    loop = asyncio.get_running_loop()
    with await _open(place, 4, socket.SOCK_DGRAM) as sock:
        sock.connect((NAME_SERVER, 53))
        await loop.sock_sendall(sock, query.to_wire())
        try:
            answer = dns.message.from_wire(await loop.sock_recv(sock, 65_535))
        except dns.exception.DNSException as error:
            raise WireError(f"the name server's answer is malformed: {error}") from error
    addresses = []
    for records in answer.answer:
        if records.rdtype in {dns.rdatatype.A, dns.rdatatype.AAAA}:
            addresses += [ipaddress.ip_address(record.to_text()) for record in records]
    return addresses


async def _connect_tcp(place: Place, ip: IPAddress, port: int) -> None:
    with await _open(place, ip.version, socket.SOCK_STREAM) as sock:
        await asyncio.get_running_loop().sock_connect(sock, (str(ip), port))


async def _exchange(place: Place, ip: IPAddress, target: Target) -> None:
    """Send UDP or ICMP probes until one is echoed. The caller must set a timeout."""
    loop = asyncio.get_running_loop()
    size = SMALL
    if target.full_size:
        size = await _inside(place, lambda: _mtu(place.interface, ip))
    icmp = target.protocol == "icmp"
    kind = socket.SOCK_RAW if icmp else socket.SOCK_DGRAM
    protocol = _ICMP[ip.version] if icmp else 0
    with await _open(place, ip.version, kind, protocol) as sock:
        sock.connect((str(ip), 0 if icmp else target.port))  # does not wait for anything
        while True:
            nonce = os.urandom(NONCE)
            content = nonce + bytes(size - _HEADERS[ip.version] - NONCE)
            await loop.sock_sendall(sock, _echo_request(ip.version, content) if icmp else content)
            try:
                async with asyncio.timeout(ATTEMPT):
                    while not _is_answer(await loop.sock_recv(sock, 65_535), nonce, icmp=icmp):
                        pass
            except TimeoutError:
                continue
            return


_ICMP: Final = {4: socket.IPPROTO_ICMP, 6: socket.IPPROTO_ICMPV6}
_ECHO_REQUEST: Final = {4: 8, 6: 128}
_ECHO_REPLIES: Final = frozenset({b"\0", b"\x81"})


def _echo_request(version: int, content: bytes) -> bytes:
    """Build an ICMP echo request. For IPv6, the kernel replaces the checksum."""
    header = struct.pack("!BBHHH", _ECHO_REQUEST[version], 0, 0, os.getpid() & 0xFFFF, 1)
    data = header + content + b"\0" * (len(content) % 2)
    total = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return header[:2] + struct.pack("!H", ~total & 0xFFFF) + header[4:] + content


def _is_answer(packet: bytes, nonce: bytes, *, icmp: bool) -> bool:
    if not icmp:
        return packet.startswith(nonce)
    version, header_words = divmod(packet[0], 16)
    if version == 4:  # Only IPv4 raw sockets receive the IP header.
        packet = packet[4 * header_words :]
    message_type = packet[:1]
    payload = packet[8:]
    return message_type in _ECHO_REPLIES and payload.startswith(nonce)


def _mtu(interface: str, target: IPAddress) -> int:
    """Return an interface's MTU. If it has been renamed, the route to ``target`` finds it."""
    with RouteSocket() as netlink:
        link = netlink.link(interface)
        if link is None and (route := netlink.route_to(target)):
            link = next(iter(netlink.links({route.ifindex})), None)
    if link is None:
        raise OSError(errno.ENODEV, f"the container has no interface {interface}")
    return link.mtu
