"""Decides where the mesh may have a port on this host, and holds it there.

Whoever has a port first keeps it: a program of the host, a container in host mode, or the mesh.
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
    """A port on the host's addresses in ``prefixes``, or on all of them.

    One that its service has given up is not held, so that a successor can bind it.
    """

    protocol: str
    number: int
    prefixes: tuple[IPNetwork, ...] = ()
    is_held: bool = True


class PortClaims:
    """The mesh's ports; ``in_host_mode`` tells whether a container has one (protocol, number).

    Attributes:
        wanted: what :meth:`update` tries to get.
        ignored: the ports that have another use on an address where they are wanted.
        is_waiting: a port is not held everywhere yet, so :meth:`update` has to be repeated.
    """

    def __init__(
        self, held: HeldPorts, addresses: HostAddresses, in_host_mode: Callable[[str, int], bool]
    ) -> None:
        self._held, self._addresses, self._in_host_mode = held, addresses, in_host_mode
        self._sockets: dict[_Binding, socket.socket | None] = {}
        self._granted: dict[Claim, list[IPAddress]] = {}
        self._restricted: dict[tuple[str, int], set[IPAddress]] = {}
        self.listeners = HostListeners()
        self.wanted: Collection[Claim] = ()
        self.ignored: set[tuple[str, int]] = set()
        self.is_waiting = Watched(value=False)

    def update(self, sockets: Iterable[Listener], now: float) -> bool:
        """Claim the ports, given the host's listeners; return whether anything has changed."""
        self.listeners.update(self._programs(sockets), now)
        before, self._granted = self._granted, {claim: self._free(claim) for claim in self.wanted}
        self._restricted = {}
        for claim in (claim for claim in self.wanted if claim.prefixes):
            self._restricted.setdefault(claim[:2], set()).update(self._granted[claim])
        ignored = {claim[:2] for claim in self.wanted if self._is_contested(claim)}
        for protocol, number in ignored - self.ignored:
            log.warning("mesh.port.in_use", port=number, protocol=protocol)
        self.ignored = ignored
        is_complete = self._hold(
            {
                (claim.protocol, address, claim.number)
                for claim, addresses in self._granted.items()
                for address in addresses
                if claim.is_held
            }
        )
        on_loopback = any(claim[:2] in self.listeners.on_loopback for claim in self.wanted)
        self.is_waiting.set(bool(ignored) or on_loopback or not is_complete)
        return before != self._granted

    def release(self) -> None:
        self.wanted = ()
        self.update((), 0.0)

    def is_taken(self, protocol: str, number: int) -> bool:
        """Return whether a port cannot be published on all addresses."""
        return (protocol, number) in self.listeners or self._in_host_mode(protocol, number)

    def addresses(
        self, protocol: str, number: int, prefixes: Iterable[IPNetwork]
    ) -> list[IPAddress]:
        """Return the addresses in some prefixes on which the last update got a restricted port."""
        granted = self._restricted.get((protocol, number), ())
        return [ip for ip in self._addresses.within(prefixes) if ip in granted]

    def _unused(self, protocol: str, number: int, prefixes: Iterable[IPNetwork]) -> list[IPAddress]:
        own = () if self._in_host_mode(protocol, number) else self._addresses.within(prefixes)
        return [ip for ip in own if not self.listeners.has_at(protocol, number, ip)]

    def scope(self, claim: Claim) -> tuple[IPNetwork, ...] | None:
        """Return where other hosts reach a claimed port: empty for everywhere, None for nowhere."""
        if claim.prefixes:
            return tuple(map(ip_network, self._granted[claim])) or None
        return None if self.is_taken(claim.protocol, claim.number) else ()

    def socket_at(self, protocol: str, address: str, number: int) -> socket.socket | None:
        return self._sockets.get((protocol, ip_address(address), number))

    def _programs(self, sockets: Iterable[Listener]) -> Iterator[Listener]:
        """Yield the listeners of other programs, except those that have come after the mesh."""
        inodes = self._held.inodes
        ours = {claim[:2] for claim, free in self._granted.items() if free and not claim.prefixes}
        ours.intersection_update(claim[:2] for claim in self.wanted)
        for sock in sockets:
            port = sock.protocol, sock.port
            is_late = port in ours and not sock.ip.is_loopback
            if not (is_late or sock.inode in inodes or self._in_host_mode(*port)):
                yield sock

    def _free(self, claim: Claim) -> list[IPAddress]:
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
        """Bind exactly these; return whether that was possible."""
        for binding in self._sockets.keys() - bindings:
            if (sock := self._sockets.pop(binding)) is not None:
                self._held.release(sock)
        self._held.park()
        for binding in bindings - self._sockets.keys():
            try:
                is_ipv6 = binding[1].version == 6
                self._sockets[binding] = self._held.bind(*binding, free=True, shared=is_ipv6)
            except OSError as error:  # for example, an outgoing connection has the port for now
                log.debug("mesh.port.not_held", port=binding[2], reason=str(error))
        self._held.park()
        return len(self._sockets) == len(bindings)
