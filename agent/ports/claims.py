"""Derives the ports that a service wants from its tasks and its spec. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from ipaddress import ip_network
from typing import Final, NamedTuple, TypeAlias

from agent.balancer.backends import Backend, PortTarget, PublishedPort, backend_of_record
from agent.endpoints import Endpoint
from swarm.model import PortConfig
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.settings.allowlists import ANY, parse_lenient
from swarm.util.ip import IPNetwork

MAX_HELD: Final = 1024
"""Maximum number of a service's ports that have sockets. Each usually takes three descriptors."""

MAX_IN_TURN: Final = 128
"""Maximum number of a service's ports that are balanced in turn. Each takes an nftables chain."""

Prefixes: TypeAlias = tuple[IPNetwork, ...]


class Port(NamedTuple):
    """A TCP, UDP or SCTP port of this host."""

    protocol: str
    number: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ServicePort:
    """A service's published port and allowlist. ``policy.proto`` documents the fields."""

    service_id: str
    protocol: str
    number: int
    clients: str = ANY
    addresses: tuple[str, ...] = ()
    in_mesh: bool = False
    idle: bool = False

    @property
    def port(self) -> Port:
        return Port(self.protocol, self.number)

    @property
    def prefixes(self) -> Prefixes:
        return _parse_prefixes(self.addresses)


class MeshTask(NamedTuple):
    """A task's endpoint on the ingress network.

    Attributes:
        is_routed: whether it is local, or the data plane has a route to it.
        is_on_engine: whether it runs on a Docker engine, and so expects connections at the
            published port instead of the target port.
    """

    endpoint: Endpoint
    is_routed: bool = True
    is_on_engine: bool = False

    @property
    def service_id(self) -> str:
        return self.endpoint.record.service_id

    @property
    def kind(self) -> Hashable:
        """Everything about the task that matters to :meth:`MeshService.claims`."""
        record = self.endpoint.record
        ports = record.ingress_ports, record.restricted_ports
        version = self.endpoint.ip.version
        return ports, version, record.service_disabled, self.is_routed, self.is_on_engine

    def target_port(self, config: PortConfig) -> int:
        """Return the port to which the router sends a published port's connections, or 0."""
        if not (self.is_routed and config.published_port):
            return 0
        return config.published_port if self.is_on_engine else config.target_port


class TaskBackends(NamedTuple):
    """A task's service, and the task as a backend of the ingress router for each of its ports."""

    service_id: str
    ports: Mapping[Port, Sequence[Backend]]


@dataclass(slots=True, kw_only=True)
class Claim:
    """A service's request for one port of this host.

    Attributes:
        prefixes: the ranges of host addresses on which it wants the port, or empty for all.
        is_current: false if only tasks of an earlier spec have the port.
        has_sockets: whether sockets keep other programs from binding the port.
        in_turn: whether connections go to the tasks in turn, rather than at random.
        versions: the IP versions in which the router can reach its tasks.
        serving_versions: those in which a task accepts new connections.
    """

    service_id: str
    prefixes: Prefixes = ()
    is_current: bool = True
    has_allowlist: bool = False
    has_sockets: bool = True
    in_turn: bool = True
    versions: set[int] = field(default_factory=set)
    serving_versions: set[int] = field(default_factory=set)

    @property
    def is_serving(self) -> bool:
        return bool(self.serving_versions)

    def limit(self, backend: Backend) -> Backend:
        """Return a backend of this port. Beyond :data:`MAX_HELD` ports, it has only one slot."""
        if not self.has_sockets and (backend.sticky or backend.weight > 1):
            return replace(backend, weight=1, has_buckets=False, in_turn=False)
        return backend if self.in_turn else replace(backend, in_turn=False)


class MeshService(NamedTuple):
    """Everything that determines a service's ports in the routing mesh.

    Attributes:
        described: the ports that the managers have described.
        needs_description: whether other ports stay closed, because they may have an allowlist.
    """

    id: str
    tasks: Collection[MeshTask]
    described: Mapping[Port, ServicePort]
    needs_description: bool = False

    def ports_of(self, task: MeshTask) -> Iterator[tuple[Port, PortConfig, Prefixes]]:
        """Yield the ports of a task that may open, each with its ranges of host addresses."""
        record = task.endpoint.record
        groups = [(group.ports, group.prefixes) for group in record.restricted_ports]
        for configs, prefixes in ((record.ingress_ports, ()), *groups):
            for config in configs:
                port = Port(config.protocol.name.lower(), config.published_port)
                if port in self.described or not (self.needs_description and self.id):
                    yield port, config, prefixes

    def has_allowlist(self, port: Port) -> bool:
        return port in self.described and parse_lenient(self.described[port].clients) is not None

    def claims(self) -> dict[Port, Claim]:
        """Return claims on the ports of the tasks, and on those that are waiting for a task."""
        claims: dict[Port, Claim] = {}
        for task in self.tasks:
            self._add_claims(task, claims)
        for port, described in self.described.items():
            if described.in_mesh and port in claims:
                claims[port].is_current = True
            elif described.in_mesh and not described.idle:
                claims[port] = Claim(service_id=self.id, prefixes=described.prefixes)
        for port, claim in claims.items():
            claim.has_allowlist = self.has_allowlist(port)
        _limit_reservations(claims)
        return claims

    def backends_of(self, task: MeshTask) -> TaskBackends:
        """Return a task's backends for the ports that may open."""
        endpoint = task.endpoint
        ip = endpoint.ip
        backends: dict[Port, list[Backend]] = {}
        for port, config, _ in self.ports_of(task):
            if target := task.target_port(config):
                backend = backend_of_record(
                    endpoint.record,
                    PublishedPort(ip.version, *port, MESH_ADDRESSES[ip.version]),
                    PortTarget(ip, target),
                    local=endpoint.local,
                    silent=endpoint.is_fallback,
                    path_state=endpoint.path_state,
                )
                backends.setdefault(port, []).append(backend)
        return TaskBackends(self.id, backends)

    def _add_claims(self, task: MeshTask, claims: dict[Port, Claim]) -> None:
        endpoint = task.endpoint
        for port, config, prefixes in self.ports_of(task):
            if not port.number:
                continue
            if port not in claims:
                claims[port] = Claim(service_id=self.id, is_current=not self.needs_description)
            claim = claims[port]
            # During a rolling update, one task's restriction applies to unrestricted tasks too.
            claim.prefixes += tuple(prefix for prefix in prefixes if prefix not in claim.prefixes)
            if task.target_port(config):
                claim.versions.add(endpoint.ip.version)
                if not endpoint.record.service_disabled:
                    claim.serving_versions.add(endpoint.ip.version)


def consecutive(ports: Iterable[Port]) -> list[list[Port]]:
    """Sort ports, and group them into ranges of consecutive numbers."""
    ranges: list[list[Port]] = []
    for port in sorted(ports):
        if not ranges or ranges[-1][-1] != (port.protocol, port.number - 1):
            ranges.append([])
        ranges[-1].append(port)
    return ranges


def _limit_reservations(claims: Mapping[Port, Claim]) -> None:
    """Limit the resources that a service's ports take. Single ports and short ranges come first."""
    total = 0
    for ports in sorted(consecutive(claims), key=len):
        total += len(ports)
        for port in ports:
            claims[port].has_sockets = total <= MAX_HELD
            claims[port].in_turn = total <= MAX_IN_TURN


@lru_cache(maxsize=256)
def _parse_prefixes(texts: tuple[str, ...]) -> Prefixes:
    return tuple(map(ip_network, texts))
