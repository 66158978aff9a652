"""The state machine that decides who owns a port of this host. This module does no I/O.

:func:`advance` computes a port's next :class:`Status`. The status alone determines the port's held
sockets, translation, reject rule, IPv6 relay and allowlist:

=========  ==============  ==============  ===============  ===================
State      Owner           Sockets, relay  New connections  Allowlist
=========  ==============  ==============  ===============  ===================
FREE       nobody          no              untouched        no
PROGRAM    a host program  no              untouched        no
HOST_MODE  a container     no              untouched        the container's own
RESERVED   one service     yes             rejected         yes
SERVING    one service     yes             translated       yes
DRAINING   nobody          no              untouched        yes
=========  ==============  ==============  ===============  ===================

A port belongs to its first user. The exception is a task in host mode, which takes the port over
from its own service, or from a service that no longer publishes it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

from agent.balancer.backends import Backend, PortTarget, PublishedPort
from agent.ports.claims import Claim, Port, Prefixes
from agent.ports.mesh_rules import LOOPBACK, RELAY_TARGET
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.util.ip import IPAddress, IPNetwork

WILDCARDS: Final = {4: ip_address(0), 6: ip_address("::")}

_EVERYWHERE: Final = {version: ip_network((ip, 0)) for version, ip in WILDCARDS.items()}
_LOCALHOST: Final = frozenset(LOOPBACK.values())
_DNS_PORT: Final = 53


class State(Enum):
    """The stage of a port's life cycle, as the routing mesh sees it."""

    FREE = auto()
    """No service wants the port."""
    PROGRAM = auto()
    """A host program listens on the port."""
    HOST_MODE = auto()
    """A container on this host publishes the port."""
    RESERVED = auto()
    """A service owns the port, but has no task that accepts connections."""
    SERVING = auto()
    """A service owns the port, and its tasks accept connections."""
    DRAINING = auto()
    """No service publishes the port any more, but established connections continue."""


class HostUse(NamedTuple):
    """The users of a port on this host, other than the routing mesh.

    Attributes:
        programs: the addresses on which host programs listen.
        has_container: whether the agent has published the port for a container.
        task_services: the services whose tasks on this host have, or need, the port in host mode.
    """

    programs: Collection[IPAddress] = ()
    has_container: bool = False
    task_services: Collection[str] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """A port's state and owner.

    Attributes:
        claims: the claims of all services on the port.
        owner: the claim that was granted. It is set only in the states RESERVED and SERVING.
        addresses: the host addresses on which the owner has the port. They may be wildcards.
        task_services: the services that have the port in host mode.
        is_contested: whether another user keeps a service from an address that it should have.
        is_bound: whether the reservation has succeeded, so that later programs cannot get the port.
        spares_localhost: whether 127.0.0.1 and ::1 are left to a host program.
        spares_loopback: whether the rest of 127.0.0.0/8 is left to host programs. This lasts while
            the mesh has the port, so that such a program can take any time to restart.
    """

    port: Port
    state: State = State.FREE
    claims: Sequence[Claim] = ()
    owner: Claim | None = None
    addresses: Sequence[IPAddress] = ()
    task_services: Collection[str] = ()
    is_contested: bool = False
    is_bound: bool = False
    spares_localhost: bool = False
    spares_loopback: bool = False

    @property
    def is_waiting(self) -> bool:
        """Whether the status changes when another user opens or closes the port."""
        if self.owner is None:
            return self.state is not State.FREE
        return self.is_contested or self.spares_localhost

    @property
    def is_changing_owner(self) -> bool:
        """Whether the port opens as soon as the previous owner's rules have been removed."""
        return self.state is State.RESERVED and self.owner is not None and self.owner.is_serving

    def sockets(self) -> Sequence[IPAddress]:
        """Return the addresses on which a socket must hold the port."""
        if self.owner is None or not self.owner.has_sockets:
            return ()
        return self.addresses

    def allowlists(self) -> dict[str, Prefixes | None]:
        """Return the host addresses on which each service's allowlist applies.

        An empty tuple means all addresses, and None means none.
        """
        if self.state is State.DRAINING:
            return {claim.service_id: claim.prefixes for claim in self.claims}
        scopes: dict[str, Prefixes | None] = {claim.service_id: None for claim in self.claims}
        if self.owner is not None and not self.owner.prefixes:
            scopes[self.owner.service_id] = ()
        elif self.owner is not None:
            scopes[self.owner.service_id] = tuple(map(ip_network, self.addresses)) or None
        return scopes

    def relays(self) -> Sequence[IPAddress | None]:
        """Return the addresses that need the IPv6 relay. None is the relay's default address."""
        if self.owner is None or not self.sockets() or self.owner.versions != {4}:
            return ()
        if self.owner.prefixes:
            return [address for address in self.addresses if address.version == 6]
        return () if self.spares_localhost else (None,)

    def host_backends(self) -> list[Backend]:
        """Return the host's entries for the port, which translate or reject new connections."""
        if self.owner is None:
            return self._released_backends()
        backends = []
        for version in self.owner.versions or {4}:
            serving = self.state is State.SERVING and version in self.owner.serving_versions
            target = PortTarget(MESH_ADDRESSES[version], self.port.number)
            for address in self._frontend_addresses(self.owner, version):
                frontend = PublishedPort(version, *self.port, address)
                backends.append(Backend(frontend=frontend, target=target, serving=serving))
        return backends

    def router_backends(self, service_id: str, backends: Iterable[Backend]) -> list[Backend]:
        """Return what the router gets of a service's backends. Only the owner's are serving."""
        claim = next((claim for claim in self.claims if claim.service_id == service_id), None)
        if claim is None:
            return []
        limited = map(claim.limit, backends)
        if claim is self.owner and self.state is State.SERVING:
            return list(limited)
        if self._keeps_connections(claim):
            return [replace(backend, serving=False) for backend in limited]
        return []

    def _keeps_connections(self, claim: Claim) -> bool:
        """Return whether a service's established connections may continue.

        They end with the allowlist, or else a client that it has cut off could resume them.
        """
        if not claim.has_allowlist or claim.service_id in self.task_services:
            return True
        return self.allowlists()[claim.service_id] is not None

    def _frontend_addresses(self, owner: Claim, version: int) -> Sequence[IPAddress | None]:
        if not owner.prefixes:
            # "All addresses" excludes the loopback address, which needs its own frontend.
            return (None,) if self.spares_localhost else (None, LOOPBACK[version])
        addresses = [address for address in self.addresses if address.version == version]
        if version == 4 and len(addresses) < len(self.addresses):
            addresses.append(RELAY_TARGET)
        return addresses

    def _released_backends(self) -> list[Backend]:
        """Return entries that only preserve the mesh's established connections."""
        # A UDP flow never ends by itself, so it has to move to the port's new owner.
        if self.port.protocol == "udp" and self.state is not State.DRAINING:
            return []
        backends = []
        for version in {version for claim in self.claims for version in claim.versions}:
            frontend = PublishedPort(version, *self.port)
            target = PortTarget(MESH_ADDRESSES[version], self.port.number)
            backends.append(Backend(frontend=frontend, target=target, serving=False, released=True))
        return backends


AddressLookup = Callable[[Iterable[IPNetwork]], Sequence[IPAddress]]
"""Returns the host's addresses within the given prefixes."""


def advance(before: Status, claims: Sequence[Claim], use: HostUse, within: AddressLookup) -> Status:
    """Return a port's next status, given the services that claim it and its other users."""
    port = before.port
    if not claims:
        return Status(port=port)
    claim = strongest(claims)
    is_rival = claim.is_current and claim.service_id not in use.task_services
    keeps_port = is_rival and before.owner is not None
    if use.has_container or (use.task_services and not keeps_port):
        return Status(
            port=port,
            state=State.HOST_MODE,
            claims=claims,
            task_services=use.task_services,
            is_contested=is_rival,
        )
    has_program = not all(address.is_loopback for address in use.programs)
    if not claim.is_current and not claim.is_serving:
        state = State.PROGRAM if has_program else State.DRAINING
        return Status(port=port, state=state, claims=claims)

    is_bound = before.is_bound and has_same_addresses(before, claim)
    spares_localhost = not claim.prefixes and not _LOCALHOST.isdisjoint(use.programs)
    # A stub resolver, such as the one on 127.0.0.53, may also start after the service.
    spares_loopback = before.spares_loopback or port.number == _DNS_PORT
    spares_loopback |= any(address.is_loopback for address in use.programs)
    if claim.prefixes:
        wanted = within(claim.prefixes)
        addresses = [address for address in wanted if not _is_used(address, use.programs)]
        is_contested = len(addresses) < len(wanted)
    elif is_bound or not has_program:
        addresses = _all_addresses(within, localhost=spares_localhost, loopback=spares_loopback)
        is_contested = False
    else:
        addresses = []
        is_contested = True
    if is_contested and not addresses:
        return Status(port=port, state=State.PROGRAM, claims=claims, is_contested=True)

    # The host and the router change separately. Closing the port in between keeps the clients of
    # one service from reaching the tasks of another.
    is_new_owner = before.owner is not None and before.owner.service_id != claim.service_id
    return Status(
        port=port,
        state=State.SERVING if claim.is_serving and not is_new_owner else State.RESERVED,
        claims=claims,
        owner=claim,
        addresses=addresses,
        is_contested=is_contested,
        is_bound=is_bound,
        spares_localhost=spares_localhost,
        spares_loopback=spares_loopback,
    )


def strongest(claims: Iterable[Claim]) -> Claim:
    """Return the claim that wins while a port moves from one service to another."""

    def rank(claim: Claim) -> tuple[bool, bool, bool, str]:
        return claim.is_serving, claim.is_current, bool(claim.prefixes), claim.service_id

    return max(claims, key=rank)


def has_same_addresses(status: Status, claim: Claim) -> bool:
    """Return whether a claim asks for the same addresses as the port's owner."""
    return status.owner is not None and status.owner.prefixes == claim.prefixes


def _is_used(address: IPAddress, programs: Collection[IPAddress]) -> bool:
    """Return whether a program listens on an address. A socket on ``::`` may accept IPv4 too."""
    return any(ip in programs for ip in (address, WILDCARDS[address.version], WILDCARDS[6]))


def _all_addresses(within: AddressLookup, *, localhost: bool, loopback: bool) -> list[IPAddress]:
    """Return addresses that cover the host, sparing ``localhost`` or the rest of ``loopback``."""
    if localhost:
        return [address for address in within(_EVERYWHERE.values()) if not address.is_loopback]
    if loopback:
        external = [address for address in within([_EVERYWHERE[4]]) if not address.is_loopback]
        return [*external, LOOPBACK[4], WILDCARDS[6]]
    return list(WILDCARDS.values())
