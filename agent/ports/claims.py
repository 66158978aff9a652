"""Decides on which of the host's addresses the routing mesh may use a port, and reserves it.

A port belongs to its first user: a host program, a container in host mode, or the mesh.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple, TypeAlias

import structlog

from agent.balancer.host_addresses import HostAddresses
from agent.linux.sockets import Listener
from agent.ports.held_ports import HeldPorts
from agent.ports.host_listeners import HostListeners
from agent.watched import Watched
from swarm.util.ip import IPAddress, IPNetwork

_WILDCARDS: Final = (ip_address(0), ip_address("::"))
_EVERYWHERE: Final = tuple(ip_network((address, 0)) for address in _WILDCARDS)

_Binding: TypeAlias = tuple[str, IPAddress, int]

log = structlog.get_logger(component="mesh")


class Claim(NamedTuple):
    """A request for a port on the host's addresses in ``prefixes``, or on all if that is empty.

    ``is_held`` is false once the service no longer publishes the port, so that others can bind it.
    """

    protocol: str
    number: int
    prefixes: tuple[IPNetwork, ...] = ()
    is_held: bool = True

    @property
    def port(self) -> tuple[str, int]:
        """The protocol and the port number."""
        return self.protocol, self.number


class PortClaims:
    """Reserves host ports for the routing mesh.

    ``in_host_mode(protocol, number)`` returns whether a container publishes a port in host mode.

    Attributes:
        wanted: the claims that :meth:`update` tries to satisfy.
        ignored: the ports that are already in use on an address where they are wanted.
        is_waiting: whether a claim is unsatisfied, so that :meth:`update` must be called again.
    """

    def __init__(
        self, held: HeldPorts, addresses: HostAddresses, in_host_mode: Callable[[str, int], bool]
    ) -> None:
        self._held = held
        self._addresses = addresses
        self._in_host_mode = in_host_mode
        self._sockets: dict[_Binding, socket.socket | None] = {}
        self._granted: dict[Claim, list[IPAddress]] = {}
        self._restricted: dict[tuple[str, int], set[IPAddress]] = {}
        self.listeners = HostListeners()
        self.wanted: Collection[Claim] = ()
        self.ignored: set[tuple[str, int]] = set()
        self.is_waiting = Watched(value=False)

    def update(self, sockets: Iterable[Listener], now: float) -> bool:
        """Reserve the wanted ports that no host program uses, and return whether they changed."""
        self.listeners.update(self._programs(sockets), now)
        before = self._granted
        self._granted = {claim: self._free(claim) for claim in self.wanted}
        self._restricted = {}
        for claim, addresses in self._granted.items():
            if claim.prefixes:
                self._restricted.setdefault(claim.port, set()).update(addresses)
        ignored = {claim.port for claim in self.wanted if self._is_contested(claim)}
        for protocol, number in ignored - self.ignored:
            log.warning("mesh.port.in_use", port=number, protocol=protocol)
        self.ignored = ignored
        bindings: set[_Binding] = set()
        for claim, addresses in self._granted.items():
            if claim.is_held:
                bindings.update((claim.protocol, address, claim.number) for address in addresses)
        is_complete = self._hold(bindings)
        on_loopback = any(claim.port in self.listeners.on_loopback for claim in self.wanted)
        self.is_waiting.set(bool(ignored) or on_loopback or not is_complete)
        return before != self._granted

    def release(self) -> None:
        self.wanted = ()
        self.update((), 0.0)

    def is_taken(self, protocol: str, number: int) -> bool:
        """Return whether a host program or a host-mode container already uses a port."""
        return (protocol, number) in self.listeners or self._in_host_mode(protocol, number)

    def addresses(
        self, protocol: str, number: int, prefixes: Iterable[IPNetwork]
    ) -> list[IPAddress]:
        """Return the host addresses within ``prefixes`` on which the mesh may use a port."""
        granted = self._restricted.get((protocol, number), ())
        return [ip for ip in self._addresses.within(prefixes) if ip in granted]

    def _unused(self, protocol: str, number: int, prefixes: Iterable[IPNetwork]) -> list[IPAddress]:
        if self._in_host_mode(protocol, number):
            return []
        own = self._addresses.within(prefixes)
        return [ip for ip in own if not self.listeners.has_at(protocol, number, ip)]

    def scope(self, claim: Claim) -> tuple[IPNetwork, ...] | None:
        """Return the host addresses on which a claimed port is reachable.

        An empty tuple means all addresses, and None means that the port is unavailable.
        """
        if claim.prefixes:
            return tuple(map(ip_network, self._granted[claim])) or None
        return None if self.is_taken(claim.protocol, claim.number) else ()

    def socket_at(self, protocol: str, address: str, number: int) -> socket.socket | None:
        return self._sockets.get((protocol, ip_address(address), number))

    def _programs(self, sockets: Iterable[Listener]) -> Iterator[Listener]:
        """Yield other programs' listening sockets, except on ports that the mesh had first."""
        inodes = self._held.inodes
        ours = {claim.port for claim, free in self._granted.items() if free and not claim.prefixes}
        ours.intersection_update(claim.port for claim in self.wanted)
        for sock in sockets:
            port = sock.protocol, sock.port
            is_late = port in ours and not sock.ip.is_loopback
            if not (is_late or sock.inode in inodes or self._in_host_mode(*port)):
                yield sock

    def _free(self, claim: Claim) -> list[IPAddress]:
        """Return the addresses on which a claimed port can be bound."""
        port = claim.protocol, claim.number
        if not claim.prefixes and self.is_taken(*port):
            return []
        if claim.prefixes or port in self.listeners.on_loopback:
            return self._unused(*port, claim.prefixes or _EVERYWHERE)
        return list(_WILDCARDS)

    def _is_contested(self, claim: Claim) -> bool:
        if claim.prefixes:
            return self._granted[claim] != self._addresses.within(claim.prefixes)
        return self.is_taken(claim.protocol, claim.number)

    def _hold(self, bindings: set[_Binding]) -> bool:
        """Bind a socket for each binding, release all others, and return whether all are bound."""
        for binding in self._sockets.keys() - bindings:
            sock = self._sockets.pop(binding)
            if sock is not None:
                self._held.release(sock)
        self._held.park()
        for binding in bindings - self._sockets.keys():
            protocol, address, number = binding
            try:
                self._sockets[binding] = self._held.bind(
                    protocol, address, number, free=True, shared=address.version == 6
                )
            except OSError as error:  # for example, an outgoing connection has the port for now
                log.debug("mesh.port.not_held", port=number, reason=str(error))
        self._held.park()
        return len(self._sockets) == len(bindings)
