"""Tests connectivity from a container or from the host, with real packets."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from agent.diagnostics import packet_sender
from agent.dns.failures import TEST_QUERY_ID
from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.linux.rtnetlink import RouteSocket
from swarm.errors import InvalidArgumentError, NotFoundError, SwarmError, WireError
from swarm.linux.netns import in_netns
from swarm.reports.facts import ConnectionFacts, Target
from swarm.util.ip import IPAddress

TIMEOUT: Final = 3.0
"""Seconds to wait for an answer. The time spent waiting for a worker thread does not count."""
ATTEMPT: Final = 0.75
"""Retransmission interval for UDP probes, in seconds."""

SMALL: Final = 64
"""Size in bytes of a small probe, including its IP header."""
NONCE: Final = 16
"""Size in bytes of the nonce that matches a reply to its probe."""

MAX_PORT: Final = 65_535
MAX_LABEL: Final = 63
"""Maximum length of one part of a DNS name."""

_T = TypeVar("_T")

_UDP_HEADER: Final = 8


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
        if target.port > MAX_PORT:
            raise InvalidArgumentError(f"{target.port} is not a port")
        addresses = await _resolve(place, target.host)
        if target.protocol == "tcp":
            await _connect_tcp(place, addresses[0], target.port)
        elif target.protocol in {"udp", "icmp"}:
            await _echo(place, addresses[0], target)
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
        await _query(place, ".", "A", "CH")  # The server refuses this class, and asks no other.
    except TimeoutError:
        return ConnectionFacts(error="no answer")
    except OSError as failure:
        return ConnectionFacts(error=failure.strerror or str(failure))
    except SwarmError as failure:
        return ConnectionFacts(error=str(failure))
    return ConnectionFacts()


async def _open(place: Place, version: int, kind: int) -> socket.socket:
    return await _inside(place, lambda: packet_sender.open_socket(version, kind))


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
        async with asyncio.timeout(TIMEOUT):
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
        query = dns.message.make_query(name, kind, rdclass, id=TEST_QUERY_ID)
    except dns.exception.DNSException as error:
        raise InvalidArgumentError(f"{name[:255]!r} is not a name: {error}") from error
    loop = asyncio.get_running_loop()
    with await _open(place, 4, socket.SOCK_DGRAM) as sock:
        sock.connect((NAME_SERVER, 53))
        await loop.sock_sendall(sock, query.to_wire())
        try:
            async with asyncio.timeout(TIMEOUT):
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
        async with asyncio.timeout(TIMEOUT):
            await asyncio.get_running_loop().sock_connect(sock, (str(ip), port))


async def _echo(place: Place, ip: IPAddress, target: Target) -> None:
    """Send UDP or ICMP probes until one is echoed."""
    size = await _inside(place, lambda: _mtu(place.interface, ip)) if target.full_size else SMALL
    if target.protocol == "icmp":
        await packet_sender.ping(place.netns, ip, size, TIMEOUT)
        return
    loop = asyncio.get_running_loop()
    nonce = os.urandom(NONCE)
    content = nonce.ljust(size - packet_sender.IP_HEADER[ip.version] - _UDP_HEADER, b"\0")
    with await _open(place, ip.version, socket.SOCK_DGRAM) as sock:
        sock.connect((str(ip), target.port))  # does not wait for anything
        async with asyncio.timeout(TIMEOUT):
            while True:
                await loop.sock_sendall(sock, content)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(ATTEMPT):
                        while await loop.sock_recv(sock, NONCE) != nonce:
                            pass
                    return


def _mtu(interface: str, target: IPAddress) -> int:
    """Return an interface's MTU. If it has been renamed, the route to ``target`` finds it."""
    with RouteSocket() as netlink:
        link = netlink.link(interface)
        if link is None and (route := netlink.route_to(target)):
            link = next(iter(netlink.links({route.ifindex})), None)
    if link is None:
        raise OSError(errno.ENODEV, f"the container has no interface {interface}")
    return link.mtu
