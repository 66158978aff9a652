"""Ports published on a single host, for containers and for services in host mode.

Each port is held (:mod:`agent.ports.held_ports`): no other program can use it, and a port that
another program uses is refused. Connections are sent to the container's outbound interface
(:mod:`agent.dataplane.host.outbound`), in the IP versions that this interface has.

A port that is restricted to prefixes is published on the host's addresses in them, and follows
these addresses.
"""

from __future__ import annotations

import asyncio
import errno
import re
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Final, Self

import structlog

from agent.balancer.backends import Backend, PortTarget, PublishedPort
from agent.balancer.balancer import Balancer
from agent.dataplane import Dataplane, names
from agent.linux import sysctl
from agent.linux.rtnetlink import RouteSocket, append_loopback_route
from agent.places import HOST, Place
from agent.ports.held_ports import HeldPorts
from swarm.errors import ConflictError, HostError, InvalidArgumentError
from swarm.settings.addressing import parse_prefixes
from swarm.util.ip import IPAddress, IPNetwork

MAX_PORTS: Final = 1024
"""Maximum number of published ports of a container."""

_LOOPBACK: Final[Mapping[int, IPAddress]] = {4: IPv4Address("127.0.0.1"), 6: IPv6Address("::1")}
_EVERYWHERE: Final = (ip_network("0.0.0.0/0"), ip_network("::/0"))
_FORM: Final = re.compile(
    r"(?:(?:(?P<ipv4>[\d.]+)|\[(?P<ipv6>[\da-fA-F:.]+)\]|(?P<prefixes>[\da-fA-F:.,/]+/\d+)):)?"
    r"(?P<published>\d{1,5}):(?P<target>\d{1,5})/(?P<protocol>tcp|udp|sctp)",
    re.ASCII,
)
_ATTEMPTS: Final = 16
"""Maximum number of attempts to find a port that is free in both IPv4 and IPv6."""

log = structlog.get_logger(component="balancer")


@dataclass(frozen=True, slots=True, kw_only=True)
class HostPort:
    """A mapping from a port of this host to a port of a container.

    Attributes:
        protocol: ``tcp``, ``udp`` or ``sctp``.
        published: the host's port, or 0 for any free port.
        target: the container's port.
        address: the host address to publish on. ``0.0.0.0`` and ``::`` mean all addresses of one IP
            version, and None means all addresses.
        prefixes: an alternative to ``address`` that selects all host addresses in these ranges.
    """

    protocol: str
    published: int
    target: int
    address: IPAddress | None = None
    prefixes: tuple[IPNetwork, ...] = ()

    def __str__(self) -> str:
        ports = f"{self.published}:{self.target}/{self.protocol}"
        if self.prefixes:
            return f"{','.join(map(str, self.prefixes))}:{ports}"
        if self.address is None:
            return ports
        if self.address.version == 6:
            return f"[{self.address}]:{ports}"
        return f"{self.address}:{ports}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``[ADDRESS:]PUBLISHED:TARGET/PROTOCOL``; an IPv6 address is in brackets.

        In place of the address, there may be prefixes with their lengths, separated by commas.

        Raises:
            InvalidArgumentError: the text is malformed, or a port is out of range.
        """
        match = _FORM.fullmatch(text)
        if match is None or int(match["published"]) > 65535 or not 0 < int(match["target"]) < 65536:
            raise InvalidArgumentError(
                f"{text!r:.60} is not [ADDRESS:]PUBLISHED:TARGET/PROTOCOL with tcp, udp or sctp"
            )
        address: IPAddress | None = None
        try:
            if match["ipv4"] is not None:
                address = IPv4Address(match["ipv4"])
            elif match["ipv6"] is not None:
                address = IPv6Address(match["ipv6"])
        except ValueError as error:
            raise InvalidArgumentError(f"{text!r:.60} has an invalid address") from error
        return cls(
            protocol=match["protocol"],
            published=int(match["published"]),
            target=int(match["target"]),
            address=address,
            prefixes=parse_prefixes(match["prefixes"]) if match["prefixes"] else (),
        )

    @property
    def versions(self) -> tuple[int, ...]:
        """The IP versions in which the port can be published."""
        return tuple(sorted({prefix.version for prefix in self._scope}))

    @property
    def _scope(self) -> tuple[IPNetwork, ...]:
        if self.bound is not None:
            return (ip_network(self.bound),)
        if self.address is not None:
            return (ip_network((self.address, 0)),)
        return self.prefixes or _EVERYWHERE

    @property
    def bound(self) -> IPAddress | None:
        """The specific host address that the port is bound to, or None if there is none."""
        return None if self.address is None or self.address.is_unspecified else self.address

    def conflicts(self, other: HostPort) -> bool:
        """Return whether both mappings need the same port on a common host address."""
        if (self.protocol, self.published) != (other.protocol, other.published):
            return False
        return any(ours.overlaps(theirs) for ours in self._scope for theirs in other._scope)


@dataclass(slots=True)
class _Container:
    """A container's published ports and the resources that they use.

    ``backends`` has their keys in the balancer, and ``loopback`` the IP versions in which they are
    published on a loopback address. For ports that are restricted to prefixes, ``followed`` has the
    socket on each matching host address, by backend key.
    """

    addresses: Sequence[IPAddress] = ()
    reserve: bool = True
    followed: dict[str, ExitStack] = field(default_factory=dict)
    ports: list[HostPort] = field(default_factory=list)
    backends: list[str] = field(default_factory=list)
    loopback: set[int] = field(default_factory=set)
    sockets: ExitStack = field(default_factory=ExitStack)


class HostPorts:
    """Publishes ports of containers on this host."""

    def __init__(self, dataplane: Dataplane, balancer: Balancer, held: HeldPorts) -> None:
        self._held = held
        self._dataplane = dataplane
        self._balancer = balancer
        self._containers: dict[str, _Container] = {}
        self._by_number: dict[tuple[str, int], list[HostPort]] = {}
        balancer.host_addresses.watch(self._follow_all)

    async def run(self) -> None:
        """Repair port settings until cancelled. Sockets and nftables rules remain afterwards."""
        self._dataplane.watch(self._repair)
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            self._containers.clear()
            self._by_number.clear()

    def _repair(self, place: Place) -> None:
        """Re-enable loopback access on outbound interfaces, which may have been recreated."""
        if place is not HOST:
            return
        for key, container in self._containers.items():
            for version in container.loopback:
                with suppress(HostError):  # the container has ended
                    _enable_loopback(self._dataplane, key, version)

    def _follow_all(self) -> None:
        for key, container in self._containers.items():
            try:
                self._follow(key, container)
            except (ConflictError, HostError) as error:
                log.warning("port.not_published", endpoint=key, reason=str(error))
        self._held.park()

    def _follow(self, key: str, container: _Container) -> None:
        """Publish a container's prefix-restricted ports on the host's matching addresses.

        Raises:
            ConflictError, HostError: one address cannot be used; the others are published.
        """
        wanted = self._expand_prefixes(key, container)
        for name in container.followed.keys() - wanted.keys():
            self._balancer.remove_backend(HOST, name, linger=0.0)
            container.followed.pop(name).close()
        failure = None
        for name in wanted.keys() - container.followed.keys():
            port, ip = wanted[name]
            try:
                with ExitStack() as sockets:
                    if container.reserve:
                        self._bind(port, ip.version, sockets, free=True)
                    if port.address is not None and port.address.is_loopback:
                        container.loopback.add(ip.version)
                        _enable_loopback(self._dataplane, key, ip.version)
                    container.followed[name] = sockets.pop_all()
            except (ConflictError, HostError) as error:
                failure = error
                continue
            frontend = PublishedPort(ip.version, port.protocol, port.published, port.address)
            backend = Backend(frontend=frontend, target=PortTarget(ip, port.target))
            self._balancer.put_backend(HOST, name, backend)
        if failure is not None:
            raise failure

    def _expand_prefixes(
        self, key: str, container: _Container
    ) -> dict[str, tuple[HostPort, IPAddress]]:
        """Return a port mapping and container address per matching host address, by backend key."""
        mappings = {}
        for port in container.ports:
            if not port.prefixes:
                continue
            for host in self._balancer.host_addresses.within(port.prefixes):
                on_address = replace(port, address=host, prefixes=())
                for ip in container.addresses:
                    if ip.version == host.version:
                        mappings[f"host {key} {host} {port}"] = on_address, ip
        return mappings

    def holds(self, protocol: str, number: int) -> bool:
        """Return whether a port is published here, on any address."""
        return (protocol, number) in self._by_number

    def _is_published(self, port: HostPort) -> bool:
        return any(map(port.conflicts, self._by_number.get((port.protocol, port.published), ())))

    def _add(self, container: _Container, port: HostPort) -> None:
        container.ports.append(port)
        self._by_number.setdefault((port.protocol, port.published), []).append(port)

    def publish(
        self,
        key: str,
        ports: Sequence[HostPort],
        addresses: Sequence[IPAddress],
        *,
        reserve: bool = True,
    ) -> tuple[HostPort, ...]:
        """Publish all ports of a container, or none, and return them with their final numbers.

        Args:
            key: the endpoint with the outbound interface. Its previous ports are withdrawn.
            ports: the ports to publish.
            addresses: the outbound interface's addresses, one for each IP version.
            reserve: whether to bind the ports. Engines such as Podman do that themselves.

        Raises:
            ConflictError: a port is in use on this host.
            InvalidArgumentError: there are too many ports, or a port's address does not belong to
                this host or is in an IP version that the container lacks.
            HostError: the host cannot reserve a port.
        """
        if len(ports) > MAX_PORTS:
            raise InvalidArgumentError(f"a container can publish at most {MAX_PORTS} ports")
        self.withdraw(key)
        container = self._containers[key] = _Container(addresses=addresses, reserve=reserve)
        backends: dict[str, Backend] = {}
        try:
            for wanted in ports:
                targets = [ip for ip in addresses if ip.version in wanted.versions]
                self._check(wanted, targets)
                if wanted.prefixes:
                    self._add(container, self._with_number(wanted, targets))
                    continue
                port = self._reserve(wanted, targets, container.sockets) if reserve else wanted
                self._add(container, port)
                for ip in targets:
                    # "All addresses" excludes the loopback address, which needs its own frontend.
                    hosts = (port.bound,) if port.bound else (None, _LOOPBACK[ip.version])
                    for host in hosts:
                        frontend = PublishedPort(ip.version, port.protocol, port.published, host)
                        backend = Backend(frontend=frontend, target=PortTarget(ip, port.target))
                        backends[f"host {key} {host} {ip.version} {port}"] = backend
                        if host is not None and host.is_loopback:
                            container.loopback.add(ip.version)
            for version in container.loopback:
                _enable_loopback(self._dataplane, key, version)
            self._follow(key, container)
        except BaseException:
            self.withdraw(key)
            raise
        for name, backend in backends.items():
            self._balancer.put_backend(HOST, name, backend)
        container.backends.extend(backends)
        self._held.park()
        self._balancer.start_ports()
        return tuple(container.ports)

    def withdraw(self, key: str) -> None:
        """Withdraw the ports of a container, if it has any."""
        container = self._containers.pop(key, _Container())
        for port in container.ports:
            mappings = self._by_number[port.protocol, port.published]
            mappings.remove(port)
            if not mappings:
                del self._by_number[port.protocol, port.published]
        for name in container.backends:
            # A lingering reject rule would refuse the clients of the port's next owner.
            self._balancer.remove_backend(HOST, name, linger=0.0)
        container.sockets.close()
        for name, sockets in container.followed.items():
            self._balancer.remove_backend(HOST, name, linger=0.0)
            sockets.close()
        self._held.park()

    def _check(self, port: HostPort, targets: Sequence[IPAddress]) -> None:
        """Reject a port that is already published, or needs IPv6 that the container lacks."""
        if not targets or (port.prefixes and len(targets) < len(port.versions)):
            raise InvalidArgumentError(
                f"{port.address or port}: the container has no outbound IPv6; its first network"
                " that is not internal needs it (network create --ipv6)"
            )
        in_ingress_mode = not self.holds(port.protocol, port.published) and any(
            self._balancer.serves_port(ip.version, port.protocol, port.published) for ip in targets
        )
        if port.published and (in_ingress_mode or self._is_published(port)):
            raise ConflictError(
                f"port {port.published}/{port.protocol} is already published on this node"
            )

    def _with_number(self, port: HostPort, targets: Sequence[IPAddress]) -> HostPort:
        """Choose a number that is free on all host addresses, unless the port already has one."""
        if port.published:
            return port
        for _ in range(_ATTEMPTS):
            with ExitStack() as sockets:
                chosen = self._reserve(port, targets, sockets)
            if not self.holds(chosen.protocol, chosen.published):
                return chosen
        raise HostError(f"this host has no free {port.protocol} port")

    def _reserve(
        self, port: HostPort, targets: Sequence[IPAddress], sockets: ExitStack
    ) -> HostPort:
        """Reserve a port in the targets' IP versions, and return it with its final number."""
        for _ in range(_ATTEMPTS):
            reserved = port
            with ExitStack() as attempt:
                try:
                    for ip in targets:
                        reserved = self._bind(reserved, ip.version, attempt)
                except ConflictError:
                    if port.published:
                        raise
                    continue  # the number that is free in IPv4 is not free in IPv6
                sockets.enter_context(attempt.pop_all())
                return reserved
        raise HostError(f"this host has no {port.protocol} port that is free in IPv4 and IPv6")

    def _bind(
        self, port: HostPort, version: int, sockets: ExitStack, *, free: bool = False
    ) -> HostPort:
        """Hold a port in one IP version until ``sockets`` is closed; return it with its number."""
        name = f"port {port.published}/{port.protocol}"
        address = port.bound or type(_LOOPBACK[version])(0)
        try:
            sock = self._held.bind(port.protocol, address, port.published, free=free)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                raise ConflictError(f"{name} is in use on this node") from error
            if error.errno == errno.EADDRNOTAVAIL:
                raise InvalidArgumentError(f"{address} is not an address of this node") from error
            raise HostError(f"{name} cannot be reserved: {error.strerror}") from error
        if sock is None:
            if not port.published:
                raise HostError(f"this host's kernel does not support {port.protocol}")
            return port
        sockets.callback(self._held.release, sock)
        return replace(port, published=sock.getsockname()[1])


def _enable_loopback(dataplane: Dataplane, key: str, version: int) -> None:
    """Let a container's outbound interface accept connections from the host's loopback."""
    interface = names.outbound_name(key)
    if version == 4:
        path = f"net/ipv4/conf/{interface}/route_localnet"
        sysctl.write(path, "1")
        dataplane.keep_sysctls({path: "1"})
    else:
        with RouteSocket() as netlink:
            index = netlink.index(interface)
            netlink.request(append_loopback_route(index, protocol=names.MESH_PROTOCOL))
