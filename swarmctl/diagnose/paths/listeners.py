"""Judges a container's listening sockets, for ``trace`` and the doctor. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import NamedTuple

from swarm.reports.facts import ListenerFacts
from swarm.util.ip import IPAddress


class Refusal(NamedTuple):
    """Why no socket takes the packets to an address and port, and the remedy."""

    has_server: bool
    """Whether a server listens on the port, but at other addresses."""
    text: str
    fix: str


def find_refusal(
    where: str, listeners: Sequence[ListenerFacts], protocol: str, address: str, port: int
) -> Refusal | None:
    """Return None if a socket takes these packets. ``where`` is a place, such as "in web.1"."""
    servers = on_port(listeners, protocol, port)
    if any(accepts(sock, address) for sock in servers):
        return None
    if not servers:
        text = f"nothing {where} listens on port {port}/{protocol}"
        if listeners:
            text += f", only on {listed_ports(listeners)}"
        fix = "unless that is intended, correct the port, or restart the container"
        return Refusal(has_server=False, text=text, fix=fix)
    places = {
        f"on {sock.interface}" if sock.interface else f"at {sock.address}" for sock in servers
    }
    name = servers[0].process or "the server"
    text = f"{name} {where} listens on port {port}/{protocol} only {' and '.join(sorted(places))}"
    fix = "configure it to listen on " + ("::" if ":" in address else "0.0.0.0")
    if servers[0].interface:
        fix += ", on all interfaces"
    return Refusal(has_server=True, text=text, fix=fix)


def on_port(listeners: Iterable[ListenerFacts], protocol: str, port: int) -> list[ListenerFacts]:
    return [sock for sock in listeners if (sock.protocol, sock.port) == (protocol, port)]


def is_behind(listeners: Iterable[ListenerFacts], protocol: str, port: int) -> bool:
    """Return whether connections to a port wait to be accepted."""
    return any(sock.waiting for sock in on_port(listeners, protocol, port))


def accepts(sock: ListenerFacts, address: str) -> bool:
    """Return whether a socket may take packets to an address. One on ``::`` can also take IPv4."""
    if sock.address in {address, "::"}:
        return True
    bound = _unmapped(sock)
    return bound.version == ip_address(address).version and (
        bound.is_unspecified or str(bound) == address
    )


def is_loopback(sock: ListenerFacts) -> bool:
    return _unmapped(sock).is_loopback


def _unmapped(sock: ListenerFacts) -> IPAddress:
    address = ip_address(sock.address)
    return getattr(address, "ipv4_mapped", None) or address


def listed_ports(listeners: Iterable[ListenerFacts]) -> str:
    ports = sorted({(sock.port, sock.protocol) for sock in listeners})
    return ", ".join(f"{port}/{protocol}" for port, protocol in ports[:10])
