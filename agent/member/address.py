"""Chooses a node's listen, advertise and data path addresses.

The rules and messages match dockerd's ``--listen-addr``, ``--advertise-addr`` and
``--data-path-addr``. An advertise or data path address that the host does not have is assumed to be
its public address behind 1:1 NAT.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from agent.linux.rtnetlink import RouteSocket
from swarm.contract import MANAGER_PORT
from swarm.errors import HostError, InvalidArgumentError, PreconditionError
from swarm.linux.interface_names import is_guest_interface
from swarm.linux.ipv6 import require_ipv6
from swarm.net.sockets import join_address
from swarm.util.ip import IPAddress

MAX_TEXT: Final = 280

_RULES: Final = {
    "listen": "listen address must be an IP address or network interface"
    " (with optional port number)",
    "advertise": "advertise address must be a non-zero IP address or network interface"
    " (with optional port number)",
    "data path": "data path address must be a non-zero IP address or network interface"
    " (without a port number)",
}
"""The words with which dockerd refuses each kind of address."""

_GUEST_PREFIXES: Final = ("docker", "br-", "veth", "virbr", "cni", "podman")
"""Prefixes of interface names that suggest containers or VMs, but that an uplink may also have."""

_IPV6_ADDRESSES: Final = Path("/proc/thread-self/net/if_inet6")
_TRANSIENT: Final = 0x01 | 0x20  # linux/if_addr.h: IFA_F_TEMPORARY, IFA_F_DEPRECATED
_PREFER_PUBLIC_SOURCE: Final = (socket.IPPROTO_IPV6, 72, 0x0002)  # RFC 5014


@dataclass(frozen=True, slots=True, kw_only=True)
class HostAddress:
    """An address of this host."""

    interface: str
    ip: IPAddress
    transient: bool = False
    """Whether this is a temporary (RFC 8981) or deprecated IPv6 address, which expires soon."""

    @property
    def may_lead_to_guests(self) -> bool:
        """Whether the interface's name suggests that it connects local containers or VMs."""
        return self.interface.startswith(_GUEST_PREFIXES)

    @property
    def reachable(self) -> bool:
        """Whether other hosts may be able to reach this address."""
        ip = self.ip
        return not (
            ip.is_loopback
            or ip.is_link_local
            or ip.is_multicast
            or is_guest_interface(self.interface)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Addresses:
    """The addresses of a node, and how they were chosen.

    :mod:`agent.member.follow` updates them when the host's addresses change.
    """

    listen: str
    """The ``ip:port`` on which the manager listens. Gossip uses the same IP address."""
    advertise: str
    """IP address at which other nodes reach this one."""
    advertise_port: int
    data_path: str
    """The IP address of this node's VXLAN tunnel endpoint (VTEP), as other nodes see it."""
    advertise_nat: str = ""
    data_path_nat: str = ""
    """The local address to which 1:1 NAT translates the data path address. Empty without NAT."""
    listen_interface: str = ""
    advertise_interface: str = ""
    data_path_interface: str = ""
    """The interface that provides the data path address, if it was named or detected."""
    detected: bool = True
    """Whether the advertise address was detected automatically.

    Stored data: before 0.2, this field was not saved.
    """

    @property
    def local_advertise(self) -> str:
        """The address of this host at which packets for the advertise address arrive."""
        return self.advertise_nat or self.advertise

    @property
    def local_data_path(self) -> str:
        """The address of this host at which packets for the data path address arrive."""
        return self.data_path_nat or self.data_path

    @property
    def listen_host(self) -> str:
        """The IP address of ``listen``, or empty if the node listens on all addresses."""
        host, _ = split_host_port(self.listen)
        return "" if ipaddress.ip_address(host).is_unspecified else host

    @property
    def manager(self) -> str:
        """``ip:port`` at which other nodes reach this node if it is a manager."""
        return join_address(self.advertise, self.advertise_port)

    @property
    def local_manager(self) -> str:
        """The ``ip:port`` at which this node reaches its own manager.

        The advertised address and port may be forwarded only for other hosts.
        """
        _, port = split_host_port(self.listen)
        return join_address(self.listen_host or self.local_advertise, port)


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
    route_to: Callable[[IPAddress], IPAddress | None],
) -> Addresses:
    """Choose a node's addresses.

    Args:
        listen: ``ip[:port]`` or ``interface[:port]``. The default is 0.0.0.0:2377.
        advertise: an address in the same form. The default is a specific listen address, or else
            ``route``, or else this host's only address.
        data_path: an address or interface without a port. The default is the advertise address.
        host: every address of this host.
        route: the source address of packets to the manager being joined, or None for a new cluster.
        route_to: returns the source address of packets to an address.

    Raises:
        InvalidArgumentError: an argument is malformed, or names an interface or listen address that
            this host lacks.
        PreconditionError: there is no address to choose, or more than one.
    """
    listen_host, listen_port = _split(listen or "0.0.0.0", "listen", MANAGER_PORT)
    listen_ip, listen_interface = _find(listen_host, "listen", host)
    if not (listen_ip.is_unspecified or interface_of(listen_ip, host)):
        raise InvalidArgumentError(
            f"the listen address {listen_ip} is not an address of this host"
            " (behind NAT, give the public address with --advertise-addr)"
        )
    advertise_port = listen_port
    if advertise:
        advertise_host, advertise_port = _split(advertise, "advertise", listen_port)
        advertise_ip, advertise_interface = _find(advertise_host, "advertise", host)
    elif listen_ip.is_unspecified:
        advertise_ip = route or _only(host)
        advertise_interface = interface_of(advertise_ip, host)
    else:
        advertise_ip = listen_ip
        advertise_interface = listen_interface
    data_ip = advertise_ip
    data_interface = advertise_interface
    if data_path:
        data_ip, data_interface = _find(data_path, "data path", host)

    def behind_nat(ip: IPAddress, what: str, *likely: IPAddress | None) -> str:
        if ip.is_unspecified:
            raise InvalidArgumentError(f"{_RULES[what]}: other nodes cannot reach {ip}")
        if interface_of(ip, host):
            return ""
        return str(local_address(ip, what, host, (*likely, route_to(ip))))

    advertise_nat = behind_nat(advertise_ip, "advertise", listen_ip, route)
    data_path_nat = advertise_nat if data_ip == advertise_ip else behind_nat(data_ip, "data path")
    return Addresses(
        listen=join_address(str(listen_ip), listen_port),
        advertise=str(advertise_ip),
        advertise_port=advertise_port,
        data_path=str(data_ip),
        advertise_nat=advertise_nat,
        data_path_nat=data_path_nat,
        listen_interface=listen_interface,
        advertise_interface=advertise_interface,
        data_path_interface=data_interface,
        detected=not advertise and listen_ip.is_unspecified,
    )


def interface_of(ip: IPAddress, host: Sequence[HostAddress]) -> str:
    """Return the name of the interface that has the address ``ip``, or "" if there is none."""
    return next((entry.interface for entry in host if entry.ip == ip), "")


def local_address(
    public: IPAddress, what: str, host: Sequence[HostAddress], likely: Sequence[IPAddress | None]
) -> IPAddress:
    """Return the local address to which 1:1 NAT translates a public address.

    This is the first usable address in ``likely``, or else the host's only usable address.

    Raises:
        InvalidArgumentError: NAT is not possible for this address, or the local one is ambiguous.
    """
    missing = f"the {what} address {public} is not an address of this host"
    if public.is_loopback or public.is_link_local or public.is_multicast or public.is_reserved:
        raise InvalidArgumentError(missing)
    candidates = [entry for entry in host if entry.reachable and entry.ip.version == public.version]
    for ip in likely:
        if ip is not None and interface_of(ip, candidates):
            return ip
    candidates = _likely_uplinks(candidates)
    if not candidates:
        raise InvalidArgumentError(
            f"{missing}, which has no IPv{public.version} address that NAT could translate it to"
        )
    if len(candidates) > 1:
        raise InvalidArgumentError(
            f"{missing}, and there is no route to it: if it is translated by NAT, add a route "
            "through the interface at which its packets arrive"
        )
    return candidates[0].ip


def _split(text: str, what: str, default_port: int) -> tuple[str, int]:
    try:
        return split_host_port(text, default_port)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"{_RULES[what]}: {error}") from error


def _find(text: str, what: str, host: Sequence[HostAddress]) -> tuple[IPAddress, str]:
    """Resolve an IP address or interface name to an address and the interface name, if given."""
    ip = _parse_ip(text)
    if ip is not None:
        if ip.version == 6 and not ip.is_unspecified:
            require_ipv6(f"the {what} address {ip}")
        return ip, ""
    candidates = preferred([entry for entry in host if entry.interface == text])
    if not candidates:
        raise InvalidArgumentError(
            f"{_RULES[what]}: {text!r} is neither an IP address nor an interface with an address"
        )
    if len(candidates) > 1:
        one, other = candidates[0].ip, candidates[1].ip
        raise PreconditionError(
            f"interface {text} has more than one IPv{one.version} address ({one} and {other}): "
            f"give the {what} address itself"
        )
    return candidates[0].ip, text


def _only(host: Sequence[HostAddress]) -> IPAddress:
    """Return this host's only address that can be advertised."""
    candidates = preferred(_likely_uplinks(host))
    if not candidates:
        raise PreconditionError(
            "could not find the system's IP address - specify one with --advertise-addr"
        )
    if len(candidates) == 1:
        return candidates[0].ip
    one, other = candidates[:2]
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


def _likely_uplinks(host: Sequence[HostAddress]) -> list[HostAddress]:
    """Return the addresses that may be advertised by default.

    An interface with an ambiguous name, such as ``br-lan``, counts only if there is no other.
    """
    reachable = [entry for entry in host if entry.reachable]
    clear = [entry for entry in reachable if not entry.may_lead_to_guests]
    return clear or reachable


def preferred(candidates: Sequence[HostAddress]) -> Sequence[HostAddress]:
    """Keep the addresses of the best available kind.

    The order of preference is IPv4, stable IPv6, transient IPv6 and link-local IPv6.
    """
    return (
        [entry for entry in candidates if entry.ip.version == 4]
        or [entry for entry in candidates if not (entry.ip.is_link_local or entry.transient)]
        or [entry for entry in candidates if not entry.ip.is_link_local]
        or candidates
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
            addresses = netlink.addresses()
    except OSError as error:
        raise HostError(f"cannot ask the kernel for addresses: {error}") from error
    transient = _transient_addresses()
    return [
        HostAddress(
            interface=names.get(index, ""), ip=address.ip, transient=address.ip in transient
        )
        for index, address in addresses
    ]


def _transient_addresses() -> set[IPAddress]:
    try:
        rows = [line.split() for line in _IPV6_ADDRESSES.read_bytes().splitlines()]
    except OSError:  # IPv6 is disabled
        return set()
    transient: set[IPAddress] = set()
    for address, _index, _prefix_length, _scope, flags, *_ in rows:
        if int(flags, 16) & _TRANSIENT:
            transient.add(ipaddress.IPv6Address(int(address, 16)))
    return transient


def source_address(host: str, port: int, *, within: float | None = None) -> IPAddress | None:
    """Return the source address of packets to another host, or None if it is unreachable.

    By default, this only looks up the route. If ``within`` is given, the host must also accept a
    TCP connection within that many seconds.
    """
    kind = socket.SOCK_DGRAM if within is None else socket.SOCK_STREAM
    try:
        candidates = socket.getaddrinfo(host, port, type=kind)
    except (OSError, UnicodeError) as error:
        raise InvalidArgumentError(f"cannot resolve the manager's address {host!r}") from error
    for family, _, protocol, _, address in candidates:
        with contextlib.suppress(OSError), socket.socket(family, kind, protocol) as probe:
            probe.settimeout(within)
            if family == socket.AF_INET6:
                probe.setsockopt(*_PREFER_PUBLIC_SOURCE)
            probe.connect(address)
            return ipaddress.ip_address(probe.getsockname()[0].partition("%")[0])
    return None
