"""Writes the services of all networks, and the published ports, into the kernel."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple, TypeAlias

import structlog

from agent.balancer import stale_connections
from agent.balancer.backends import (
    LINGER,
    Backend,
    BackendTable,
    Frontend,
    PublishedPort,
    Slots,
    backend_of_record,
)
from agent.balancer.connections import Connections
from agent.balancer.established import MAX_ABSENCE, Routes
from agent.balancer.host_addresses import HostAddresses
from agent.balancer.planner import ServiceTable
from agent.balancer.rules import MESH_PORTS, PUBLISHED_PORTS, VIRTUAL_ADDRESSES
from agent.dataplane import Dataplane
from agent.dataplane.names import PORT_RESETS_TABLE, SERVICE_RESETS_TABLE
from agent.endpoints import Endpoint, EndpointTable
from agent.lifecycle.supervision import RetryLoop
from agent.linux import conntrack
from agent.nft.writer import TableWriter
from agent.places import HOST, Place, RouterOrHost
from swarm.errors import HostError, NotFoundError, SwarmError
from swarm.linux.nftables import NftablesError
from swarm.reports.mesh import MESH_ADDRESSES
from swarm.util.ip import IPAddress

RETRY_DELAY: Final = 1.0
"""Seconds to wait before retrying a failed kernel update."""

HOST_MAX_ABSENCE: Final = MAX_ABSENCE + 5
"""Seconds for which the host keeps the connections of a port that has left the routing mesh.

The ingress router decides about them, and needs the host to pass its resets on.
"""

log = structlog.get_logger(component="balancer")


class MeshPorts(NamedTuple):
    """Identifies the table of published ports in the ingress network's router."""

    network_id: str

    def __str__(self) -> str:
        return self.network_id


Scope: TypeAlias = RouterOrHost | MeshPorts
"""Identifies a load-balancing table: a network's, the host's or the routing mesh's."""


@dataclass(slots=True)
class _Network:
    """The desired and the installed state of one load-balancing table.

    Attributes:
        table: the services that are installed in the kernel.
        connections: keeps or resets its established connections.
        backends: the services that should be installed.
        routed: the virtual addresses that the network's router accepts packets for.
        serving: the published ports that have a backend in the kernel.
        ready: whether the router exists.
        held: whether writes are suspended because the backends are still being restored.
        is_inherited: whether an earlier agent's connections have yet to be examined.
        is_deferred: whether an earlier agent's table stays as it is until a backend changes.
    """

    table: ServiceTable
    connections: Connections
    backends: BackendTable = field(default_factory=BackendTable)
    routed: set[IPAddress] = field(default_factory=set)
    serving: set[PublishedPort] = field(default_factory=set)
    ready: bool = False
    held: bool = False
    is_inherited: bool = False
    is_deferred: bool = False

    @property
    def dirty(self) -> bool:
        changes = self.backends.changed or self.backends.removed
        return self.ready and not self.held and (bool(changes) or self.table.exists is None)

    def undefer(self) -> None:
        self.is_deferred = False
        self.rewrite()

    def rewrite(self) -> None:
        """Schedule a full rewrite, because the contents of the table are unknown."""
        self.table.forget()
        self.serving.clear()
        self.backends.changed.update(self.backends.frontends, self.routed)


class _MeshRoute:
    """The host's route to the routing mesh, behind which a port's backends can return."""

    def is_routed(self, ip: IPAddress) -> bool:
        return ip == MESH_ADDRESSES[ip.version]

    is_cut_off = is_routed


class Balancer:
    """Distributes connections to virtual addresses and published ports among backends.

    Attributes:
        departed_marks: the conntrack marks of connections whose node has left the routing mesh.
    """

    def __init__(self, dataplane: Dataplane) -> None:
        self._dataplane = dataplane
        connections = Connections(
            dataplane, HOST, table=None, reset_table=None, patience=HOST_MAX_ABSENCE
        )
        host = _Network(ServiceTable(PUBLISHED_PORTS), connections)
        self._networks: dict[Scope, _Network] = {HOST: host}
        self._endpoints: dict[RouterOrHost, EndpointTable] = {}
        self.departed_marks: frozenset[int] = frozenset()
        self.updates = RetryLoop("load balancing", "balancer.failed", RETRY_DELAY)
        self._repairs = 0
        self._writing = asyncio.Lock()
        self.host_addresses = HostAddresses()

    def follow(self, endpoints: EndpointTable) -> None:
        """Use the endpoints of a network that have a virtual address as its backends."""

        def changed(key: str, endpoint: Endpoint | None) -> None:
            network = endpoints.remote.network
            if endpoint is None or endpoint.vip is None:
                self.remove_backend(network.id, key)
                return
            subnet = network.subnet_of(endpoint.ip) if endpoint.local else None
            backend = backend_of_record(
                endpoint.record,
                endpoint.vip,
                endpoint.ip,
                local=endpoint.local,
                silent=endpoint.is_fallback,
                path_state=endpoint.path_state,
                gateway=None if subnet is None else subnet.gateway,
            )
            self.put_backend(network.id, key, backend)

        def moved(_: str) -> None:
            if any(network.connections.is_waiting for network in self._networks.values()):
                self.updates.set()

        self._endpoints[endpoints.remote.network.id] = endpoints
        endpoints.watch(changed)
        endpoints.watch_peers(moved)

    def put_backend(self, place: Scope, key: str, backend: Backend) -> None:
        """Add or replace a backend."""
        self._edit(place).backends.put(key, backend, _now())

    def remove_backend(self, place: Scope, key: str, *, linger: float = LINGER) -> None:
        """Remove a backend, if there is one with this key; see :meth:`BackendTable.remove`."""
        if place in self._networks:
            self._edit(place).backends.remove(key, _now(), linger)

    def add_network(self, place: Scope, vips: Collection[IPAddress] | None = None) -> None:
        """Start writing a network's services, once its router exists.

        ``vips`` are the virtual addresses for which the router already accepts packets, if an
        earlier agent has created it.
        """
        network = self._edit(place)
        network.ready = True
        network.routed = set(vips or ())
        network.is_inherited = vips is not None or isinstance(place, MeshPorts)
        network.rewrite()

    def defer(self, network_id: str) -> None:
        """Leave a table that was just added as it is, until a change or :meth:`take_over`."""
        network = self._networks[network_id]
        network.is_deferred = True
        network.backends.changed.clear()

    def resume(self, network_id: str) -> None:
        """Like :meth:`take_over`, but only schedule the write."""
        network = self._networks.get(network_id)
        if network is not None and network.is_deferred:
            network.undefer()
            self.updates.set()

    async def take_over(self, network_id: str) -> None:
        """Write a network's services now, if that has been deferred."""
        network = self._networks.get(network_id)
        if network is not None and network.is_deferred:
            async with self._writing:
                if self._networks.get(network_id) is network:
                    await self._write_table(network_id, network)
            if network.backends.next_expiry() or network.connections.next_due():
                self.updates.set()

    def remove_network(self, network_id: str) -> None:
        """Discard the state of a network whose router has been removed."""
        self._endpoints.pop(network_id, None)
        self._networks.pop(network_id, None)
        if self._networks.pop(MeshPorts(network_id), None) is not None:
            self.updates.set()

    def start_ports(self) -> None:
        """Start writing this host's published ports to the kernel. This is idempotent."""
        if not self._networks[HOST].ready:
            self.add_network(HOST)

    @contextmanager
    def restoring_ports(self) -> Iterator[None]:
        """Suspend writes to the port tables while a restarted agent restores their backends."""
        self._networks[HOST].held = True
        try:
            yield
        finally:
            for scope in self._networks:
                self._edit(scope).held = False

    async def flush_ports(self) -> bool:
        """Write pending changes now, and return whether the host's ports are up to date."""
        host = self._networks[HOST]
        if not host.ready or host.held:
            return False
        await self._write_changes()
        return host.table.exists is not None

    def stop_ports(self) -> None:
        """Stop updating this host's published ports, leaving their table in the kernel."""
        self._networks[HOST].ready = False

    def has_backends(self, place: RouterOrHost, frontend: Frontend) -> bool:
        network = self._networks.get(place)
        if network is None:
            return False
        slots = network.backends.slots(frontend)
        return slots is not None and bool(slots.targets)

    def serves_port(self, version: int, protocol: str, number: int) -> bool:
        """Return whether a published port has backends on any address of the host."""
        return any(
            isinstance(port, PublishedPort)
            and (port.version, port.protocol, port.number) == (version, protocol, number)
            and self.has_backends(HOST, port)
            for port in self._networks[HOST].backends.frontends
        )

    def vips(self, network_id: str) -> tuple[IPAddress, ...]:
        """Return a network's virtual addresses."""
        network = self._networks.get(network_id)
        return () if network is None else tuple(_addresses(network.backends.frontends))

    async def count_connections(self, network_id: str, backends: Collection[IPAddress]) -> int:
        """Count the open TCP connections to backends from this node."""
        targets = tuple(backends)
        ignored = self.departed_marks if MeshPorts(network_id) in self._networks else ()
        try:
            return await self._dataplane.run_in(
                network_id, lambda _: conntrack.count_open(targets, ignored)
            )
        except NotFoundError:
            return 0

    def _changed_by_others(self, place: Place) -> None:
        """Schedule a cleanup of UDP flows if the port tables had to be repaired."""
        scopes = [scope for scope in self._networks if not isinstance(scope, str)]
        if place not in {_place(scope) for scope in scopes}:
            return
        repairs = self._dataplane.table_repairs["balancer"]
        if repairs != self._repairs:
            self._repairs = repairs
            # UDP flows that began while the rules were missing would never be translated.
            for ports in map(self._edit, scopes):
                ports.backends.changed.update(ports.serving)
                ports.serving.clear()

    async def run(self) -> None:
        """Write changes to the kernel until cancelled. The tables remain afterwards."""
        self._dataplane.watch(self._changed_by_others)
        async with asyncio.TaskGroup() as group:
            group.create_task(self.host_addresses.run())
            await self.updates.run(self._write_changes)

    async def _write_changes(self) -> float | None:
        async with self._writing:
            return await self._write_tables()

    async def _write_tables(self) -> float | None:
        # The host's table normally comes first, to close a port before the mesh gives it to another
        # service. A new mesh table must exist before the host sends clients to it.
        def is_new_mesh(item: tuple[Scope, _Network]) -> bool:
            scope, network = item
            return isinstance(scope, MeshPorts) and network.table.exists is None

        for scope, network in sorted(self._networks.items(), key=is_new_mesh, reverse=True):
            network.backends.expire(_now())
            if network.backends.changed or not network.is_deferred:
                await self._write_table(scope, network)
        times = []
        for network in self._networks.values():
            times.append(network.backends.next_expiry())
            if network.ready and not network.held:
                times.append(network.connections.next_due())
        return min((time - _now() for time in times if time), default=None)

    async def _write_table(self, scope: Scope, network: _Network) -> None:
        if not network.ready or network.held:
            return
        place = _place(scope)
        try:
            if network.is_deferred and place is not HOST:
                network.undefer()
                await self._dataplane.take_over(place)
            if network.is_inherited:
                of_ports = isinstance(scope, MeshPorts)
                await network.connections.adopt(network.backends, _now(), of_ports=of_ports)
                network.is_inherited = False
            if network.dirty:
                await self._update(place, network)
            await network.connections.update(network.backends, self._routes(place), _now())
        except NotFoundError:  # the router is gone; add_network() follows with the next one
            network.ready = False
        except asyncio.CancelledError:  # The caller of flush_ports() or take_over() was cancelled.
            network.rewrite()
            self.updates.set()
            raise
        except SwarmError as error:
            network.rewrite()
            self.updates.failed(error, network=str(place))

    def _routes(self, place: RouterOrHost) -> Routes | None:
        if place is not HOST:
            return self._endpoints.get(place)
        has_mesh = any(isinstance(scope, MeshPorts) for scope in self._networks)
        return _MeshRoute() if has_mesh else None

    async def _update(self, place: RouterOrHost, network: _Network) -> None:
        backends = network.backends
        dataplane = self._dataplane
        services = {frontend: backends.slots(frontend) for frontend in backends.changed}
        backends.changed.clear()
        vips = set(_addresses(services))
        removed = {vip for vip in vips & network.routed if services[vip] is None}
        if removed and place is not HOST:
            await dataplane.change_vips(place, (), removed)
            network.routed -= removed
        was_unknown = network.table.exists is None
        rejected = await self._write(place, network, services)
        if was_unknown or not network.table.exists:
            network.connections.lose_history(backends)
        if rejected == services.keys() and rejected:
            raise HostError("the kernel rejected all changed services")
        # The router accepts packets for an address only when there are rules for it.
        added = {vip for vip in vips - network.routed - rejected if services[vip] is not None}
        if added and place is not HOST:
            await dataplane.change_vips(place, added, ())
            network.routed |= added
        avoided = []
        for frontend in services.keys() - rejected:
            avoided += backends.avoided(frontend)
        if avoided:
            await network.connections.move(avoided, backends)
        await self._forget_connections(place, network, services)
        log.debug("balancer.updated", network=str(place), services=len(services))

    async def _write(
        self, place: RouterOrHost, network: _Network, services: Mapping[Frontend, Slots | None]
    ) -> set[Frontend]:
        """Write services into a table, and return the frontends that the kernel rejects.

        A rejected batch is bisected, so that one bad service does not block the others.
        """
        update = network.table.update(services, network.backends.gateways)
        try:
            if update is not None and update.table is None:
                await self._dataplane.tables(TableWriter.remove, place, network.table.name)
            elif update is not None and update.table is not None:
                await self._dataplane.tables(
                    TableWriter.put, place, update.table, update.elements, update.replaced
                )
        except NftablesError as error:
            network.table.undo()
            if not services:
                raise
            if len(services) == 1:
                for frontend in services:
                    service = {"network": str(place), "frontend": str(frontend)}
                    log.warning("service.rejected", **service, reason=str(error))
                return set(services)
            items = list(services.items())
            middle = len(items) // 2
            first = await self._write(place, network, dict(items[:middle]))
            return first | await self._write(place, network, dict(items[middle:]))
        return set()

    async def _forget_connections(
        self, place: RouterOrHost, network: _Network, services: Mapping[Frontend, Slots | None]
    ) -> None:
        """Delete conntrack entries that would prevent UDP clients from reaching a backend."""
        run = self._dataplane.run_in
        ports = set()
        opened = set()
        for port, slots in services.items():
            # TCP needs no cleanup, because a reset removes its conntrack entry.
            if isinstance(port, PublishedPort) and port.protocol != "tcp":
                ports.add(port)
                if slots is not None and slots.targets:
                    opened.add(port)
        if new := opened - network.serving:
            await run(place, lambda _: stale_connections.delete_unbalanced(new))
        closed = (ports - opened) & network.serving
        network.serving -= closed
        network.serving |= opened
        if place is HOST and (new or closed):
            numbers = {port.number for port in ports}
            still_open = [port for port in network.serving if port.number in numbers]
            await run(place, lambda _: stale_connections.delete_excluded(still_open))

    def _edit(self, place: Scope) -> _Network:
        """Return a table's state for editing, creating it if necessary, and schedule a write."""
        self.updates.set()
        if place not in self._networks:
            is_mesh = isinstance(place, MeshPorts)
            resets = f"inet {PORT_RESETS_TABLE if is_mesh else SERVICE_RESETS_TABLE}"
            layout = MESH_PORTS if is_mesh else VIRTUAL_ADDRESSES
            connections = Connections(
                self._dataplane,
                _place(place),
                table=layout.table,
                reset_table=resets,
                patience=MAX_ABSENCE,
            )
            self._networks[place] = _Network(
                connections=connections,
                table=ServiceTable(layout, seed=secrets.randbits(64)),
                held=is_mesh and self._networks[HOST].held,
            )
        return self._networks[place]


def _place(scope: Scope) -> RouterOrHost:
    return scope.network_id if isinstance(scope, MeshPorts) else scope


def _addresses(frontends: Iterable[Frontend]) -> Iterable[IPAddress]:
    return (frontend for frontend in frontends if isinstance(frontend, IPv4Address | IPv6Address))


def _now() -> float:
    return asyncio.get_running_loop().time()
