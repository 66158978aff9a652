"""Computes a node's new addresses when those of its host change.

An address that was detected, or given as the name of an interface, follows that interface. While
the interface has no address, a detected one moves to another interface, and returns afterwards. An
IP address that the user chose never changes, but the private address behind it does, if there is
NAT.

The only node of a swarm does not need a lost address, and uses the loopback address meanwhile.
"""

from __future__ import annotations

import contextlib
import ipaddress
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from agent.member.address import (
    Addresses,
    HostAddress,
    host_addresses,
    interface_of,
    local_address,
    preferred,
    resolve,
    source_address,
    split_host_port,
)
from agent.member.settings import AddressOptions
from swarm.errors import InvalidArgumentError, SwarmError
from swarm.net.sockets import join_address
from swarm.reports.problems import Problem, status_message
from swarm.util.ip import IPAddress

AUTO: Final = "auto"
"""The address option value that selects the default, as ``swarm join`` would choose it."""

SETTLE_SECONDS: Final = 1.0
"""Delay before reacting to a change of the host's addresses.

Programs often remove an address and add it again at once.
"""

POLL_SECONDS: Final = 2.0
"""Polling interval while a node's address is missing or is not on its usual interface."""

CONNECT_SECONDS: Final = 2.0

_LOOPBACK: Final = {4: "127.0.0.1", 6: "::1"}


@dataclass(frozen=True, slots=True, kw_only=True)
class HostView:
    """The addresses and routes of a host.

    Attributes:
        route_to: returns the source address of packets to an address.
        reach_manager: returns the source address of a connection that another manager has accepted.
        alone: no other manager is known.
    """

    addresses: Sequence[HostAddress]
    route_to: Callable[[IPAddress], IPAddress | None]
    reach_manager: Callable[[], IPAddress | None]
    alone: bool

    def has(self, address: str) -> bool:
        return bool(interface_of(ipaddress.ip_address(address), self.addresses))

    def usable(self, version: int, interface: str = "") -> Sequence[HostAddress]:
        """Return the usable addresses on ``interface``, or on all external interfaces if empty."""
        entries = []
        for entry in self.addresses:
            if entry.ip.version != version or entry.ip.is_link_local or entry.ip.is_loopback:
                continue
            is_wanted = entry.interface == interface if interface else entry.reachable
            if is_wanted:
                entries.append(entry)
        return preferred(entries)


def look(managers: Sequence[str]) -> HostView:
    """Return a view of this host's current addresses and routes.

    ``managers`` are the other managers, as ``host:port``. This function blocks, and so do the
    functions in its result.
    """

    def reach_manager() -> IPAddress | None:
        for manager in managers:
            with contextlib.suppress(SwarmError):
                source = source_address(*split_host_port(manager), within=CONNECT_SECONDS)
                if source is not None:
                    return source
        return None

    return HostView(
        addresses=host_addresses(),
        route_to=route_to,
        reach_manager=reach_manager,
        alone=not managers,
    )


def route_to(ip: IPAddress) -> IPAddress | None:
    """Return the source address of packets to an address, None if there is no route."""
    return source_address(str(ip), 9)  # any port: nothing is sent


def follow(old: Addresses, host: HostView) -> Addresses:
    """Return a node's addresses, updated to match the current state of its host.

    A lost address is kept if there is no replacement for it.
    """
    detected = old.detected and not (old.listen_host or old.advertise_nat)
    interface = old.advertise_interface
    if detected and not interface:  # Stored data: before 0.2, the interface was not saved.
        interface = interface_of(ipaddress.ip_address(old.advertise), host.addresses)
    advertise = _on_interface(old.advertise, interface, host)
    if detected and not host.has(advertise):
        advertise = _elsewhere(advertise, host)
    listen = old.listen
    if old.listen_host:
        moved = _on_interface(old.listen_host, old.listen_interface, host)
        _, port = split_host_port(listen)
        listen = join_address(moved, port)
    new = replace(
        old,
        listen=listen,
        advertise=advertise,
        advertise_interface=interface,
        advertise_nat=_behind_nat(old.advertise, old.advertise_nat, host),
    )
    if old.data_path == old.advertise:
        return replace(new, data_path=new.advertise, data_path_nat=new.advertise_nat)
    return replace(
        new,
        data_path=_on_interface(old.data_path, old.data_path_interface, host),
        data_path_nat=_behind_nat(old.data_path, old.data_path_nat, host),
    )


def _on_interface(address: str, interface: str, host: HostView) -> str:
    """Return the address that has replaced ``address`` on an interface, or ``address`` itself."""
    ip = ipaddress.ip_address(address)
    if not interface:
        return address
    if any(entry.interface == interface and entry.ip == ip for entry in host.addresses):
        return address
    candidates = [entry.ip for entry in host.usable(ip.version, interface)]
    if len(candidates) > 1:
        source = host.reach_manager()
        if source in candidates:
            return str(source)
    return str(candidates[0]) if candidates else address


def _elsewhere(address: str, host: HostView) -> str:
    """Return a replacement address on another interface, or ``address`` if none is certain.

    A route to a manager is not enough: while a VPN is down, the default route seems to lead there.
    """
    usable = host.usable(ipaddress.ip_address(address).version)
    if host.alone:  # No other manager can confirm that a bridge is an uplink.
        uplinks = [entry.ip for entry in usable if not entry.may_lead_to_guests]
        return str(uplinks[0]) if len(uplinks) == 1 else address
    candidates = [entry.ip for entry in usable]
    source = host.reach_manager()
    return str(source) if source in candidates else address


def _behind_nat(public: str, local: str, host: HostView) -> str:
    """Return the private address behind a public one, or an empty string if there is no NAT."""
    if not local or host.has(public):
        return ""
    if host.has(local):
        return local
    ip = ipaddress.ip_address(public)
    try:
        return str(local_address(ip, "public", host.addresses, (host.route_to(ip),)))
    except SwarmError:
        return local


def change(old: Addresses, options: AddressOptions, host: HostView) -> Addresses:
    """Return a node's addresses with the user's changes applied.

    The value :data:`AUTO` resets an address to its default.

    Raises:
        SwarmError: as :func:`agent.member.address.resolve`, or the host lacks an address that is to
            stay.
    """
    listen_host, listen_port = split_host_port(old.listen)
    listen = join_address(old.listen_interface or listen_host, listen_port)
    data_path = ""
    if old.data_path != old.advertise:
        data_path = old.data_path_interface or old.data_path
    if options.advertise_addr:
        advertise = options.advertise_addr
    elif old.detected:
        advertise = AUTO
    else:  # keep a public port that differs from the listen port
        advertise = old.advertise_interface or old.advertise
        if old.advertise_port != listen_port:
            advertise = join_address(advertise, old.advertise_port)
    listen_follows = bool(options.advertise_addr) and old.listen_host == old.local_advertise
    if listen_follows:
        listen = join_address("0.0.0.0", listen_port)
    route = None
    if old.detected and host.has(old.advertise):
        route = ipaddress.ip_address(old.advertise)
    new = resolve(
        listen=_chosen(options.listen_addr, listen),
        advertise=_chosen(advertise, ""),
        data_path=_chosen(options.data_path_addr, data_path),
        host=host.addresses,
        route=route or host.reach_manager(),
        route_to=host.route_to,
    )
    if listen_follows and not options.listen_addr:
        listen = join_address(new.local_advertise, listen_port)
        new = replace(new, listen=listen, listen_interface=new.advertise_interface)
    lost_advertise = not options.advertise_addr and new.advertise_nat and not old.advertise_nat
    lost_data_path = (
        not options.data_path_addr and data_path and new.data_path_nat and not old.data_path_nat
    )
    if lost_advertise or lost_data_path:  # do not mistake a lost address for one behind NAT
        purpose = "advertise" if lost_advertise else "data path"
        raise InvalidArgumentError(
            f"this host no longer has the {purpose} address either: give a new one as well"
        )
    return new


def _chosen(given: str, current: str) -> str:
    if given == AUTO:
        return ""
    return given or current


def on_loopback(addresses: Addresses, host: HostView) -> Addresses:
    """Return a node's addresses with the loopback address in place of those that its host has lost.

    The public addresses stay, as behind NAT. Unlike the host's new address, the loopback address
    cannot expose a manager that was told to listen on a private network.
    """
    if addresses.listen_host and not host.has(addresses.listen_host):
        _, port = split_host_port(addresses.listen)
        addresses = replace(addresses, listen=join_address(_loopback(addresses.listen_host), port))
    if not host.has(addresses.local_advertise):
        addresses = replace(addresses, advertise_nat=_loopback(addresses.advertise))
    if not host.has(addresses.local_data_path):
        addresses = replace(addresses, data_path_nat=_loopback(addresses.data_path))
    return addresses


def _loopback(address: str) -> str:
    return _LOOPBACK[ipaddress.ip_address(address).version]


def missing(addresses: Addresses, host: HostView) -> str:
    """Return an error message if the host has lost one of the addresses, or an empty string."""
    lost = [purpose for purpose, address in local(addresses).items() if not host.has(address)]
    if not lost:
        return ""
    problem = _loss(addresses, lost)
    return status_message(problem.text, problem.remedy)


def loopback_warning(configured: Addresses, used: Addresses) -> Problem:
    """Return the warning for a node that uses the result of :func:`on_loopback`."""
    in_effect = local(used)
    lost = [purpose for purpose, ip in local(configured).items() if ip != in_effect[purpose]]
    problem = _loss(configured, lost)
    return replace(problem, text=f"other nodes cannot join, because {problem.text}")


def _loss(addresses: Addresses, purposes: Sequence[str]) -> Problem:
    """Describe the loss of the addresses with these purposes, and the command that replaces all."""
    options = [
        f"--{purpose.replace(' ', '-')}-addr ADDRESS"
        for purpose in purposes
        if purpose != "data path" or addresses.data_path != addresses.advertise
    ]
    first = purposes[0]
    return Problem(
        text=f"the {first} address {local(addresses)[first]} is no longer an address of this host",
        remedy=f"restore it, or run 'swarm node set-address {' '.join(options)}' on this node",
    )


def is_settled(addresses: Addresses, host: HostView) -> bool:
    """Return whether all addresses exist, with the advertised one on its usual interface."""
    interface = interface_of(ipaddress.ip_address(addresses.advertise), host.addresses)
    return not missing(addresses, host) and addresses.advertise_interface in {"", interface}


def in_use(addresses: Addresses) -> tuple[str, ...]:
    """Return the addresses that sockets, tunnels and other nodes depend on."""
    public = (addresses.manager, addresses.data_path)
    return (addresses.listen, *public, addresses.local_advertise, addresses.local_data_path)


def local(addresses: Addresses) -> dict[str, str]:
    """Return the addresses that the host must have, by their purpose."""
    by_purpose = {
        "listen": addresses.listen_host,
        "advertise": addresses.local_advertise,
        "data path": addresses.local_data_path,
    }
    return {purpose: address for purpose, address in by_purpose.items() if address}
