"""Ports that are published on one host."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import click
import pytest
from support.samples.networks import FakeDataplane

from agent.balancer.backends import PortTarget, PublishedPort
from agent.balancer.balancer import Balancer
from agent.places import HOST
from agent.ports import hostports
from agent.ports.held_ports import HeldPorts
from agent.ports.hostports import HostPort, HostPorts
from swarm.errors import ConflictError, InvalidArgumentError
from swarmctl.cli.parsing.ports import container_ports, show_container_port

parse = HostPort.parse
ADDRESS = ipaddress.IPv4Address("172.30.0.2")
ADDRESS6 = ipaddress.IPv6Address("fd6f:7673:7761:726d::2")


def free(kind: socket.SocketKind = socket.SOCK_STREAM) -> tuple[socket.socket, int]:
    """Return a bound socket and its port."""
    holder = socket.socket(socket.AF_INET, kind)
    holder.bind(("", 0))
    return holder, holder.getsockname()[1]


@pytest.fixture
async def ports(
    own_ports: None, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[HostPorts, Balancer]]:
    monkeypatch.setattr(hostports, "_enable_loopback", lambda *_: None)
    balancer = Balancer(None)  # type: ignore[arg-type]  # it is not running
    held = HeldPorts()
    made = HostPorts(FakeDataplane([]), balancer, held)
    running = asyncio.ensure_future(made.run())
    await asyncio.sleep(0)
    yield made, balancer
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running
    held.close()


def targets(balancer: Balancer, port: HostPort, version: int = 4) -> Any:
    frontend = PublishedPort(version, port.protocol, port.published, port.bound)
    found = balancer._networks[HOST].backends.slots(frontend)
    return None if found is None else found.targets


async def test_publish_and_withdraw(ports: Any) -> None:
    made, balancer = ports
    (port,) = made.publish("e", [parse("0:80/tcp")], (ADDRESS,))
    assert port.published > 0
    assert targets(balancer, port) == (PortTarget(ADDRESS, 80),)
    localhost = replace(port, address=ipaddress.IPv4Address("127.0.0.1"))
    assert targets(balancer, localhost) == (PortTarget(ADDRESS, 80),)
    assert made.holds("tcp", port.published)
    assert not made.holds("udp", port.published)
    made.withdraw("e")
    assert not targets(balancer, port)
    assert not made.holds("tcp", port.published)
    with socket.socket() as holder:
        holder.bind(("", port.published))


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_a_port_that_another_program_uses_is_refused(
    ports: Any, kind: socket.SocketKind
) -> None:
    made, balancer = ports
    holder, number = free(kind)
    protocol = "tcp" if kind is socket.SOCK_STREAM else "udp"
    with holder, pytest.raises(ConflictError, match=f"port {number}/{protocol} is in use"):
        made.publish("e", [parse("0:80/tcp"), parse(f"{number}:80/{protocol}")], (ADDRESS,))
    assert not balancer._networks[HOST].backends.frontends


async def test_no_other_program_can_use_a_published_port(ports: Any) -> None:
    made, _ = ports
    (port,) = made.publish("e", [parse("0:80/tcp")], (ADDRESS,))
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as other, pytest.raises(OSError):  # noqa: PT011  # EADDRINUSE
        other.bind(("", port.published))
    with pytest.raises(ConflictError):
        made.publish("f", [parse(f"{port.published}:81/tcp")], (ADDRESS,))


async def test_two_containers_can_publish_a_port_on_different_addresses(ports: Any) -> None:
    made, balancer = ports
    (one,) = made.publish("e", [parse("127.0.0.1:0:80/tcp")], (ADDRESS,))
    assert targets(balancer, one) == (PortTarget(ADDRESS, 80),)
    assert targets(balancer, replace(one, address=None)) is None
    (two,) = made.publish("f", [parse(f"127.0.0.2:{one.published}:80/tcp")], (ADDRESS,))
    assert (str(two.address), two.published) == ("127.0.0.2", one.published)
    for text in (f"{one.published}:80/tcp", f"127.0.0.1:{one.published}:80/tcp"):
        with pytest.raises(ConflictError):
            made.publish("g", [parse(text)], (ADDRESS,))


async def test_a_container_with_ipv6_publishes_in_both_ip_versions(ports: Any) -> None:
    made, balancer = ports
    (port,) = made.publish("e", [parse("0:80/tcp")], (ADDRESS, ADDRESS6))
    assert targets(balancer, port) == (PortTarget(ADDRESS, 80),)
    assert targets(balancer, port, 6) == (PortTarget(ADDRESS6, 80),)
    for family, place in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
        with socket.socket(family, socket.SOCK_STREAM) as other:
            if family == socket.AF_INET6:
                other.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            with pytest.raises(OSError):  # noqa: PT011  # EADDRINUSE
                other.bind((place, port.published))
    made.withdraw("e")
    assert not targets(balancer, port)
    assert not targets(balancer, port, 6)
    (four,) = made.publish("e", [parse("0.0.0.0:0:80/tcp")], (ADDRESS, ADDRESS6))
    assert not targets(balancer, four, 6)
    (six,) = made.publish("f", [parse(f"[::]:{four.published}:80/tcp")], (ADDRESS, ADDRESS6))
    assert str(six) == f"[::]:{four.published}:80/tcp"
    assert targets(balancer, six) == (PortTarget(ADDRESS, 80),), "still published for e"
    assert targets(balancer, six, 6) == (PortTarget(ADDRESS6, 80),)
    for text in (f"{four.published}:80/tcp", f"[::1]:{four.published}:80/tcp"):
        with pytest.raises(ConflictError):
            made.publish("g", [parse(text)], (ADDRESS, ADDRESS6))


async def test_a_port_that_another_program_uses_in_one_ip_version_is_refused(ports: Any) -> None:
    made, balancer = ports
    with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as other:
        other.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        other.bind(("::1", 0))
        number = other.getsockname()[1]
        with pytest.raises(ConflictError, match=f"port {number}/tcp is in use"):
            made.publish("e", [parse(f"{number}:80/tcp")], (ADDRESS, ADDRESS6))
    assert not balancer._networks[HOST].backends.frontends
    with socket.socket() as holder:
        holder.bind(("", number))


async def test_an_ipv6_address_needs_a_container_with_ipv6(ports: Any) -> None:
    made, _ = ports
    with pytest.raises(InvalidArgumentError, match="has no outbound IPv6"):
        made.publish("e", [parse("[::1]:8080:80/tcp")], (ADDRESS,))


@pytest.mark.parametrize(
    "text",
    [
        "host:80:80/tcp",
        "1.2.3:80:80/tcp",
        "[::1:80:80/tcp",
        "[1.2.3.4]:80:80/tcp",
        "[]:80:80/tcp",
        "[fe80::1%eth0]:80:80/tcp",
    ],
)
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        parse(text)


async def test_an_address_of_another_host_is_rejected(ports: Any) -> None:
    made, _ = ports
    with pytest.raises(InvalidArgumentError, match="not an address of this node"):
        made.publish("e", [parse("203.0.113.77:8080:80/tcp")], (ADDRESS,))


async def test_tcp_and_udp_ports_are_independent(ports: Any) -> None:
    made, balancer = ports
    (tcp,) = made.publish("e", [parse("0:53/tcp")], (ADDRESS,))
    (udp,) = made.publish("f", [parse(f"{tcp.published}:53/udp")], (ADDRESS,))
    assert targets(balancer, tcp) == targets(balancer, udp) == (PortTarget(ADDRESS, 53),)


@pytest.mark.parametrize(
    "text", ["", "80", "80:80", "a:80/tcp", "80:0/tcp", "80:80/icmp", "70000:80/tcp", "1:65536/udp"]
)
def test_invalid_ports_are_rejected(text: str) -> None:
    with pytest.raises(InvalidArgumentError):
        parse(text)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("80", ["0:80/tcp"]),
        ("8080:80", ["8080:80/tcp"]),
        ("53:53/udp", ["53:53/udp"]),
        ("[::1]:8080:80", ["[::1]:8080:80/tcp"]),
        ("8000-8002:80-82", ["8000:80/tcp", "8001:81/tcp", "8002:82/tcp"]),
    ],
)
def test_ports_on_the_command_line(typed: str, meant: list[str]) -> None:
    assert container_ports(typed) == meant
    assert [str(parse(text)) for text in meant] == meant


@pytest.mark.parametrize("typed", ["", "x", "1-3:80", "127.0.0.1:80", "0:80", "90-80", "80/ip"])
def test_invalid_ports_on_the_command_line(typed: str) -> None:
    with pytest.raises(click.BadParameter):
        container_ports(typed)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("8080:80/tcp", "0.0.0.0:8080->80/tcp"),
        ("127.0.0.1:53:5353/udp", "127.0.0.1:53->5353/udp"),
        ("[::1]:53:5353/udp", "[::1]:53->5353/udp"),
    ],
)
def test_ports_are_listed_as_docker_lists_them(text: str, line: str) -> None:
    assert show_container_port(str(parse(text))) == line
