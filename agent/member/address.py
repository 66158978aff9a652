"""The addresses a node listens on, advertises and sends VXLAN from.

Rules and texts are those of dockerd's ``--listen-addr``, ``--advertise-addr`` and ``--data-path-addr``,
except that an address this host does not have is rejected at once.
"""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from agent.dataplane.names import OUTBOUND_PREFIX
from swarm.contract import MANAGER_PORT
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.ip import IPAddress
from swarm.linux.rtnetlink import RouteSocket
from swarm.net.sockets import join_address

MAX_TEXT: Final = 280


_CONTAINER_INTERFACE: Final = re.compile(
    rf"(docker|br-|veth|virbr|cni|podman|{OUTBOUND_PREFIX}[0-9a-f]{{12}}$)"
)
"""Names of interfaces that lead to containers or virtual machines, not to other hosts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostAddress:
    """An address of this host."""

    interface: str
    ip: IPAddress

    @property
    def reachable(self) -> bool:
        """Whether other hosts may be able to reach it, so that it can be advertised by default."""
        ip = self.ip
        return not (
            ip.is_loopback
            or ip.is_link_local
            or ip.is_multicast
            or _CONTAINER_INTERFACE.match(self.interface)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Addresses:
    """The addresses of a node; they do not change while it is in the cluster."""

    listen: str
    """``ip:port`` of the manager; gossip listens on the same IP address."""
    advertise: str
    """IP address at which other nodes reach this one."""
    advertise_port: int
    data_path: str
    """VTEP: source IP address of this node's VXLAN packets."""


def split_host_port(text: str, default_port: int = MANAGER_PORT) -> tuple[str, int]:
    """Split ``host``, ``host:port``, ``[ipv6]``, ``[ipv6]:port`` or a bare IPv6 address."""
    if len(text) > MAX_TEXT:
        raise InvalidArgumentError(f"an address of {len(text)} characters is too long")
    if _parse_ip(text) is not None:
        return text, default_port
    match = re.fullmatch(r"(?:\[(?P<ipv6>.*)\]|(?P<host>[^:\[]+))(?::(?P<port>[^:]*))?", text)
    if match is None or (match["ipv6"] is not None and _parse_ip(match["ipv6"]) is None):
        raise InvalidArgumentError(f"{text!r} is not an address")
    port = match["port"]
    if port is None:
        return match["ipv6"] or match["host"], default_port
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 1 <= int(port) <= 65535):
        raise InvalidArgumentError(f"{text!r} has no valid port")
    return match["ipv6"] or match["host"], int(port)


def resolve(
    *,
    listen: str = "",
    advertise: str = "",
    data_path: str = "",
    host: Sequence[HostAddress],
    route: IPAddress | None = None,
) -> Addresses:
    """Choose a node's addresses.

    Args:
        listen: ``ip[:port]`` or ``interface[:port]``; empty means 0.0.0.0:2377.
        advertise: the same; empty means the listen address, else the source address of packets to the
            manager being joined, else this host's only address.
        data_path: address or interface without port; empty means the advertised address.
        host: every address of this host.
        route: source address of packets to the manager being joined; None for a new cluster.

    Raises:
        InvalidArgumentError: a text is malformed, or names an address or interface this host lacks.
        PreconditionError: there is no address to choose, or more than one.
    """
    listen_host, listen_port = split_host_port(listen or "0.0.0.0")
    listen_ip = _find(listen_host, "listen", host)
    if advertise:
        advertise_host, advertise_port = split_host_port(advertise, listen_port)
        advertise_ip = _find(advertise_host, "advertise", host)
        if advertise_ip.is_unspecified:
            raise InvalidArgumentError("advertise address must be a non-zero IP address")
    else:
        advertise_port = listen_port
        advertise_ip = route or _only(host) if listen_ip.is_unspecified else listen_ip
    data_ip = _find(data_path, "data path", host) if data_path else advertise_ip
    if data_ip.is_unspecified:
        raise InvalidArgumentError("data path address must be a non-zero IP address")
    return Addresses(
        listen=join_address(str(listen_ip), listen_port),
        advertise=str(advertise_ip),
        advertise_port=advertise_port,
        data_path=str(data_ip),
    )


def _find(text: str, what: str, host: Sequence[HostAddress]) -> IPAddress:
    """Return the address of this host that an IP address or interface name means."""
    ip = _parse_ip(text)
    if ip is not None:
        if ip.is_unspecified or any(entry.ip == ip for entry in host):
            return ip
        raise InvalidArgumentError(f"the {what} address {ip} is not an address of this host")
    found = _preferred([entry for entry in host if entry.interface == text])
    if not found:
        raise InvalidArgumentError(
            f"the {what} address {text!r} is neither an IP address nor an interface with an address"
        )
    if len(found) > 1:
        raise PreconditionError(
            f"interface {text} has more than one address ({found[0].ip} and {found[1].ip}): "
            f"give the {what} address itself"
        )
    return found[0].ip


def _only(host: Sequence[HostAddress]) -> IPAddress:
    """Return this host's only address that can be advertised."""
    found = _preferred([entry for entry in host if entry.reachable])
    if not found:
        raise PreconditionError(
            "could not find the system's IP address - specify one with --advertise-addr"
        )
    if len(found) == 1:
        return found[0].ip
    one, other = found[:2]
    if one.interface == other.interface:
        where = f"on interface {one.interface} ({one.ip} and {other.ip})"
    else:
        where = (
            f"on different interfaces ({one.ip} on {one.interface} and "
            f"{other.ip} on {other.interface})"
        )
    raise PreconditionError(
        "could not choose an IP address to advertise since this system has multiple addresses "
        f"{where} - specify one with --advertise-addr"
    )


def _preferred(found: Sequence[HostAddress]) -> Sequence[HostAddress]:
    """Return the IPv4 addresses; if there are none, IPv6 without link-local; if there are none, all."""
    return (
        [entry for entry in found if entry.ip.version == 4]
        or [entry for entry in found if not entry.ip.is_link_local]
        or found
    )


def _parse_ip(text: str) -> IPAddress | None:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        return None


def host_addresses() -> list[HostAddress]:
    """List the addresses in the network namespace of the calling thread."""
    try:
        with RouteSocket() as netlink:
            names = {link.index: link.name for link in netlink.links()}
            found = netlink.addresses()
    except OSError as error:
        raise HostError(f"cannot ask the kernel for addresses: {error}") from error
    return [HostAddress(interface=names.get(index, ""), ip=each.ip) for index, each in found]


def source_address(host: str, port: int) -> IPAddress | None:
    """Return the source address of packets to another host, None when it has no route.

    Connecting a datagram socket only looks up the route; nothing is sent.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError) as error:
        raise InvalidArgumentError(f"cannot resolve the manager's address {host!r}") from error
    for family, kind, protocol, _, address in found:
        with socket.socket(family, kind, protocol) as probe:
            try:
                probe.connect(address)
            except OSError:
                continue
            return ipaddress.ip_address(probe.getsockname()[0].partition("%")[0])
    return None
