"""Keeps the kernel's policy tables in sync with the managers and each network's members."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import grpc
import structlog

from agent.dataplane import Dataplane
from agent.endpoints import EndpointTable, NetworkMember
from agent.lifecycle.supervision import RetryLoop
from agent.nft import Table
from agent.nft.writer import TableWriter
from agent.places import HOST, RouterOrHost
from agent.policy import ingress, outbound, rules
from agent.policy.directory import Description, Directory, lenient
from agent.policy.explain import explain_ingress, explain_network, explain_outbound
from agent.policy.gate import LOOKUPS, NameGate
from agent.policy.matches import by_set
from agent.policy.network import Change, NetworkTable, resolve
from agent.session.service import Session
from agent.watched import Changes
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.api.overswarm.v1.policy_pb2_grpc import PoliciesStub
from swarm.errors import NotFoundError, SwarmError, UnavailableError
from swarm.linux.nftables import NftablesError
from swarm.model import Network
from swarm.reports.facts import PolicyFacts, ServerAddress
from swarm.settings import policy
from swarm.settings.policy import Identity, Mode, OutboundRule
from swarm.util.ip import IPAddress

RETRY: Final = 0.5
"""Delay before a failed policy update is retried, in seconds."""
DESCRIPTION_TIMEOUT: Final = 10.0
"""Maximum time that a new container waits for its policy rules, in seconds."""

Limited = dict[str, tuple[Identity, tuple[OutboundRule, ...]]]
"""Containers and their outbound rules, by the name of their outbound interface."""

log = structlog.get_logger(component="policy")


@dataclass(slots=True, kw_only=True)
class _Scope:
    """The state of the policy table in one router or on the host.

    Attributes:
        name: family and name of its table.
        written: the table in the kernel; None if there is none.
        unknown: whether the kernel's table may differ from ``written``.
    """

    name: str
    written: Table | None = None
    unknown: bool = False
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass(slots=True, kw_only=True)
class _Network(_Scope):
    endpoints: EndpointTable
    changed: set[IPAddress] = field(default_factory=set)  # addresses that the table has not seen
    table: NetworkTable | None = None
    mode: Mode = Mode.OPEN
    isolation: ingress.Isolation | None = None  # on the ingress network, in place of the table
    described: Description | None = None  # the version from which the isolation was derived


class Policies:
    """The policies of this node's networks, and the outbound rules of its containers.

    Args:
        session: the session with a manager.
        dataplane: runs the changes in its worker.
        path: cache of the last policies received. The gate's journal is beside it.

    Attributes:
        gate: gets the DNS answers for containers with outbound rules.
    """

    def __init__(self, session: Session, dataplane: Dataplane, path: Path) -> None:
        self.gate = NameGate(path.with_name(LOOKUPS))
        # The repair count of our tables when the gate was last configured.
        self._repairs: int | None = None
        self._session = session
        self._dataplane = dataplane
        self._directory = Directory(path)
        self._directory.load()
        self._networks: dict[str, _Network] = {}
        self._host = _Scope(name=rules.OUTBOUND_TABLE, unknown=True)
        self._limited: Limited = {}
        self._restored = asyncio.Event()
        self._following = False
        self._described = Changes()
        self.updates = RetryLoop("network policy", "policy.failed", RETRY)
        self._callbacks: list[Callable[[RouterOrHost], Awaitable[None]]] = []

    # -- questions -----------------------------------------------------------------------------

    @property
    def has_outbound(self) -> bool:
        """Whether a container on this node has outbound rules."""
        return bool(self._limited)

    def mode(self, network_id: str) -> Mode:
        """Return the policy mode that is in effect in a network's router."""
        return self._networks[network_id].mode if network_id in self._networks else Mode.OPEN

    def identity(self, network_id: str, address: IPAddress) -> Identity | None:
        """Return the identity of an address's owner, or None if unknown or the network is open."""
        network = self._networks.get(network_id)
        if network is not None and network.isolation is not None:
            return network.isolation.tasks.get(address)
        return network.table.identity(address) if network and network.table else None

    def outbound_identity(self, interface: str) -> Identity | None:
        """Return the container behind an outbound interface, if it has outbound rules."""
        if interface not in self._limited:
            return None
        identity, _ = self._limited[interface]
        return identity

    def explain(
        self,
        network_id: str,
        source: IPAddress,
        address: IPAddress,
        port: int,
        transport: str = "tcp",
    ) -> PolicyFacts | None:
        """Evaluate a network's rules for a connection. Return None if the network is open."""
        network = self._networks.get(network_id)
        if network is not None and network.isolation is not None:
            return explain_ingress(network.isolation, source)
        if network is None or network.table is None:
            return None
        return explain_network(network.table, source, address, port, transport)

    def explain_outbound(self, interface: str, address: IPAddress, port: int) -> PolicyFacts | None:
        """Evaluate a container's outbound rules for a connection. Return None if it has none."""
        if interface not in self._limited:
            return None
        identity, allowed = self._limited[interface]
        names = self.gate.names(interface, address)
        return explain_outbound(identity, allowed, address, port, names)

    def refusing_rules(
        self, network_id: str, client: Identity, source: IPAddress, server: ServerAddress
    ) -> tuple[str, ...] | None:
        """Return a server's rules if they refuse a connection now. The client may have ended."""
        table = self._networks[network_id].table if network_id in self._networks else None
        if table is None or table.mode is not Mode.ENFORCE:
            return None
        _, allowed, stack = table.server(ip_address(server.address))
        if any(
            it.allows(client, source, server.protocol, server.port, stack=stack) for it in allowed
        ):
            return None
        return tuple(map(str, allowed))

    def refuses_outbound(
        self, interface: str, server: ServerAddress, names: Collection[str]
    ) -> bool:
        """Return whether a container's rules refuse a connection to a host with these names."""
        _, allowed = self._limited[interface]
        address = ip_address(server.address)
        return not any(it.allows(address, server.protocol, server.port, names) for it in allowed)

    def before_change(self, callback: Callable[[RouterOrHost], Awaitable[None]]) -> None:
        """Register a callback to await before an address or interface loses its owner.

        It is also awaited before a table is removed. It receives the network's id or :data:`HOST`,
        and must not raise.
        """
        self._callbacks.append(callback)

    # -- networks and containers ---------------------------------------------------------------

    def add_network(
        self,
        network_id: str,
        endpoints: EndpointTable,
        *,
        adopted: bool = False,
        is_ingress: bool = False,
    ) -> None:
        """Start keeping a network's policy table in sync with its endpoints.

        ``adopted`` means that a previous agent created the router.
        """
        network = _Network(name=rules.TABLE, endpoints=endpoints, unknown=adopted)
        network.isolation = ingress.Isolation() if is_ingress else None
        self._networks[network_id] = network

        def changed(addresses: Collection[IPAddress]) -> None:
            if network.table is not None or is_ingress:
                network.changed.update(addresses)
            if network.table is not None or network.written is not None or self._limited:
                self.updates.set()

        endpoints.watch_members(changed)

    async def remove_network(self, network_id: str) -> None:
        """Forget a network whose router is about to be removed."""
        if self.mode(network_id) is not Mode.OPEN:
            await self._announce(network_id)
        self._networks.pop(network_id, None)
        self._directory.release(network_id)

    def restored(self) -> None:
        """Start writing policies to the kernel. Call this once all networks have been restored."""
        self._restored.set()
        self.updates.set()

    async def admit(self, network: Network, service_id: str, *, limited: bool) -> None:
        """Wait for the rules of a container that is about to be connected.

        Args:
            network: the latest network object from the managers.
            service_id: the ID of the container's service, or empty for a standalone container.
            limited: whether the service had outbound rules when the task was created.

        Raises:
            UnavailableError: it would be unprotected or unlimited, because the managers have not
                sent the rules.
        """
        wanted = policy.mode_of(network.spec.annotations.labels)

        def lacks_mode() -> bool:
            known = self._description(network.id)
            return known.mode is not wanted and known.version < network.meta.version.index

        def lacks_service() -> bool:
            known = self._description(network.id)
            is_needed = known.mode is not Mode.OPEN and bool(service_id)
            return is_needed and service_id not in known.services

        def lacks_outbound_rules() -> bool:
            service = self._description(network.id).services.get(service_id)
            return limited and (service is None or service.outbound is None)

        def is_complete() -> bool:
            return not (lacks_mode() or lacks_service() or lacks_outbound_rules())

        await self._described.until(is_complete, DESCRIPTION_TIMEOUT)
        is_unprotected = lacks_mode() and wanted is Mode.ENFORCE
        is_unrestricted = lacks_outbound_rules() and not self._following
        if is_unprotected or is_unrestricted:
            raise UnavailableError(
                f"no manager has sent the policy of network {network.spec.annotations.name}:"
                " check this node's connection to the managers, and that they run Overswarm"
            )

    async def apply(self, place: RouterOrHost) -> None:
        """Update the policy table of a network or of :data:`HOST` immediately.

        Raises:
            HostError: the kernel refused. The change is repeated later.
        """
        scope = self._host if place is HOST else self._networks.get(place)
        if scope is None or not self._restored.is_set():
            return
        async with scope.lock:
            try:
                if place is HOST or not isinstance(scope, _Network):
                    await self._apply_host()
                elif scope.isolation is None:
                    await self._apply_network(place, scope)
                else:
                    await self._apply_ingress(place, scope, scope.isolation)
            except NotFoundError:  # the router is gone
                scope.unknown = True
            except SwarmError as error:
                self.updates.failed(error, network=str(place))
                raise

    async def try_apply(self, *places: RouterOrHost) -> None:
        """Like :meth:`apply`, but suppress errors. The retry loop handles them."""
        for place in places:
            with contextlib.suppress(SwarmError):
                await self.apply(place)

    # -- background ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Apply policy updates until cancelled. The tables stay in the kernel on exit."""

        def on_repair(place: object) -> None:
            if place is HOST and self._limited:
                self.updates.set()

        self._dataplane.watch(on_repair)
        with contextlib.closing(self.gate):
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow())
                await self.updates.run(lambda: self.try_apply(*self._networks, HOST))

    async def _follow(self) -> None:
        async def read(channel: grpc.aio.Channel) -> None:
            try:
                async for message in PoliciesStub(channel).WatchPolicies(pb.WatchPoliciesRequest()):
                    self._following = True
                    await self.received(message)
            finally:
                self._following = False

        await self._restored.wait()
        await self._session.follow(read)

    async def received(self, message: pb.WatchPoliciesResponse) -> None:
        """Apply a policy update from a manager."""
        in_use = {key: _services(network) for key, network in self._networks.items()}
        self._directory.update(message, in_use)
        self.updates.set()
        self._described.notify()

    # -- the kernel ----------------------------------------------------------------------------

    async def _apply_network(self, network_id: str, network: _Network) -> None:
        description = self._directory.networks.get(network_id)
        if description is None or description.mode is Mode.OPEN:
            if description is not None:  # otherwise keep the previous agent's table
                await self._remove(network_id, network)
                network.table = None
                network.mode = Mode.OPEN
            return
        table = network.table
        addresses = network.endpoints.addresses() if table is None else network.changed
        changes = {ip: network.endpoints.member(ip) for ip in addresses}
        network.changed = set()
        if table is None:
            table = network.table = NetworkTable(secrets.randbelow(rules.GENERATIONS))
            self.updates.set()  # The ingress network's rules depend on this table.
        elif any(table.members.get(ip, new) != new for ip, new in changes.items()):
            await self._announce(network_id)
        change = table.update(description, changes)
        if table.layout is not None:
            await self._write(network_id, network, table, table.layout, change)
        if network.mode is not description.mode:
            log.info("policy.mode", network=network_id, mode=str(description.mode))
        network.mode = description.mode

    async def _apply_ingress(
        self, network_id: str, network: _Network, before: ingress.Isolation
    ) -> None:
        undescribed = self._networks.keys() - self._directory.networks.keys()
        adopted = any(self._networks[id_].unknown for id_ in undescribed)
        if adopted and network.unknown and not self._following:
            return  # keep the previous agent's table
        changed = network.changed
        network.changed = set()
        described = self._directory.networks.get(network_id)
        is_current = described is network.described and not network.unknown
        network.described = described
        wanted = self._local_isolation(network_id, network.endpoints)
        if is_current and before.tasks and wanted == replace(before, tasks={}):
            await self._change_isolated_tasks(network_id, network, before, changed)
            return
        if wanted.limited or wanted.protected:
            tasks = self._identities(network_id, network.endpoints, network.endpoints.addresses())
            wanted = replace(wanted, tasks=tasks)
        if wanted == before and not network.unknown:
            return
        if not wanted.tasks:
            await self._remove(network_id, network)
        else:
            network.unknown = True  # until the kernel has answered
            if any(wanted.tasks.get(ip) != task for ip, task in before.tasks.items()):
                await self._announce(network_id)
            await self._dataplane.tables(
                TableWriter.put, network_id, ingress.LAYOUT, wanted.elements()
            )
            network.written = ingress.LAYOUT
            network.unknown = False
        network.isolation = wanted
        network.mode = Mode.ENFORCE if wanted.tasks else Mode.OPEN

    async def _change_isolated_tasks(
        self,
        network_id: str,
        network: _Network,
        isolation: ingress.Isolation,
        addresses: Collection[IPAddress],
    ) -> None:
        """Update the ingress network's table for the tasks at some addresses."""
        before = {ip: isolation.tasks[ip] for ip in addresses if ip in isolation.tasks}
        after = self._identities(network_id, network.endpoints, addresses)
        if after == before:
            return
        network.unknown = True  # until the kernel has answered
        if any(after.get(ip) != task for ip, task in before.items()):
            await self._announce(network_id)
        elements = ingress.task_elements(after)
        replaced = ingress.task_elements(before)
        await self._dataplane.tables(
            TableWriter.put, network_id, ingress.LAYOUT, elements, replaced
        )
        network.unknown = False
        for ip in before:
            del isolation.tasks[ip]
        isolation.tasks.update(after)

    def _local_isolation(self, network_id: str, endpoints: EndpointTable) -> ingress.Isolation:
        """Return which of this node's tasks are isolated on the ingress network."""
        description = self._description(network_id)
        enforced = set()
        for other_id, network in self._networks.items():
            if endpoints.local and self._description(other_id).mode is Mode.ENFORCE:
                enforced |= {member.owner for member in network.endpoints.local.values()}
        local = endpoints.local.items()
        limited = frozenset(ip for ip, own in local if _outbound(description, own) is not None)
        protected = frozenset(ip for ip, member in local if member.owner in enforced)
        return ingress.Isolation(limited=limited, protected=protected)

    def _identities(
        self, network_id: str, endpoints: EndpointTable, addresses: Iterable[IPAddress]
    ) -> dict[IPAddress, Identity]:
        description = self._description(network_id)
        identities = {}
        for ip in addresses:
            member = endpoints.member(ip)
            if member and member.owner:
                identities[ip] = _identity(description, member)
        return identities

    def _description(self, network_id: str) -> Description:
        return self._directory.networks.get(network_id) or Description(mode=Mode.OPEN)

    async def _apply_host(self) -> None:
        limited: Limited = {}
        for network_id, network in self._networks.items():
            limited |= limited_containers(self._description(network_id), network.endpoints)
        is_changed = limited != self._limited or self._host.unknown
        if is_changed:
            await self._write_host(limited)
        repairs = self._dataplane.table_repairs["policy"] if limited else None
        if is_changed or repairs != self._repairs:
            repaired = repairs != self._repairs
            self._repairs = None
            await self.gate.configure(_rules_by_interface(limited), repaired=repaired)
            self._repairs = repairs

    async def _write_host(self, limited: Limited) -> None:
        if not limited:
            await self._remove(HOST, self._host)
            self._limited = {}
            return
        if self._limited.keys() - limited.keys():
            await self._announce(HOST)
        layout, elements = outbound.table(_rules_by_interface(limited))
        self._limited = limited
        self._host.unknown = True
        await self._dataplane.tables(TableWriter.put, HOST, layout, elements)
        self._host.written = layout
        self._host.unknown = False

    async def _write(
        self, network_id: str, network: _Network, table: NetworkTable, layout: Table, change: Change
    ) -> None:
        """Update a table incrementally, falling back to a full rewrite."""
        known = network.written is not None and not network.unknown
        if known and layout is network.written and not any(change):
            return
        network.unknown = True  # until the kernel has answered
        if known:
            before = by_set(change.before)
            after = by_set(change.after)
            with contextlib.suppress(NftablesError):
                await self._dataplane.tables(TableWriter.put, network_id, layout, after, before)
                network.unknown = False
        if network.unknown:
            await self._dataplane.tables(TableWriter.put, network_id, layout, table.elements())
        network.written = layout
        network.unknown = False

    async def _remove(self, place: RouterOrHost, scope: _Scope) -> None:
        if scope.written is not None:
            await self._announce(place)
        if scope.written is not None or scope.unknown:
            await self._dataplane.tables(TableWriter.remove, place, scope.name)
            scope.written = None
            scope.unknown = False

    async def _announce(self, place: RouterOrHost) -> None:
        for callback in self._callbacks:
            await callback(place)


def limited_containers(description: Description, endpoints: EndpointTable) -> Limited:
    """Return this node's containers on a network that have outbound rules."""
    limited: Limited = {}
    for member in endpoints.local.values():
        allowed = _outbound(description, member)
        if member.outbound and allowed is not None:
            interface, _ = member.outbound
            limited[interface] = (_identity(description, member), allowed)
    return limited


def _rules_by_interface(limited: Limited) -> dict[str, tuple[OutboundRule, ...]]:
    return {interface: allowed for interface, (_, allowed) in limited.items()}


def _outbound(description: Description, member: NetworkMember) -> tuple[OutboundRule, ...] | None:
    """Return a local container's outbound rules, or None if it is unrestricted."""
    if member.owner is None or member.outbound is None:
        return None
    service = description.services.get(member.owner.service_id)
    if service:
        return service.outbound
    _, text = member.outbound
    return lenient(policy.parse_outbound, text)


def _identity(description: Description, member: NetworkMember) -> Identity:
    resolved = resolve(description, member.owner)
    return resolved.identity if resolved else Identity()


def _services(network: _Network) -> set[str]:
    """Return the ids of the services whose policies are in use on a network."""
    members = [member for member in network.endpoints.local.values() if member.outbound]
    if network.table:
        members += network.table.members.values()
    return {member.owner.service_id for member in members if member.owner}
