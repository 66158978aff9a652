"""Manages the networks on this node, and the components that track their endpoints."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import structlog

from agent.balancer import Balancer
from agent.dataplane import Dataplane, VxlanCounters, WantedState
from agent.dataplane.model import ReconcileReport
from agent.dataplane.names import outbound_name
from agent.dns import records
from agent.dns.names import NameTable
from agent.gossip import Gossip, TableChange
from agent.lifecycle.supervision import RetryLoop, Throttle
from agent.networks.announcements import Announcements
from agent.networks.attachment import Attachment, Exposure
from agent.networks.exchange import EndpointExchange
from agent.networks.files import NetworkFiles
from agent.networks.index import AttachmentIndex, oldest_first
from agent.networks.ingress import Ingress
from agent.networks.lans import Lans
from agent.networks.network import LocalNetwork, overlay_network
from agent.networks.own_entries import OwnEntries
from agent.networks.route_updater import RouteUpdater
from agent.networks.service_names import ServiceNames
from agent.policy import Policies
from agent.ports.mesh import RoutingMesh
from agent.session.service import Session
from agent.watched import wait_for
from swarm.errors import InvalidArgumentError, NotFoundError, SwarmError
from swarm.model import Network, Node
from swarm.reports.facts import PolicyFacts
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress
from swarm.util.lookup import lookup

REMOTE_RETRY: Final = 5.0
"""Delay before retrying a remote endpoint that the kernel rejected, in seconds."""

TAKEOVER_WAIT: Final = 2.0
"""Seconds for which a diagnosis waits for the takeover, which is enough on a small host."""

_UNCHECKED: Final = Problem(
    text="the daemon has restarted, and has not checked all networks and containers yet",
    remedy="run this command again in a minute",
)

log = structlog.get_logger(component="networks")


class LocalNetworks:
    """Creates a network when it is first used, and removes it after its last use.

    Each change holds the network's lock.

    Attributes:
        by_id: the overlay networks.
        index: their endpoints on this node.
        lans: the macvlan and ipvlan networks.
        restored: set once the endpoints of an earlier agent are loaded, and requests may begin.
        caught_up: is clear only while requests have a head start over the background work.
        taken_over: set once all endpoints have been compared with the kernel.
        may_announce: set once their tasks have been reviewed. Gossip must not start earlier.
    """

    def __init__(
        self,
        vtep: IPAddress,
        session: Session,
        dataplane: Dataplane,
        names: NameTable,
        balancer: Balancer,
        mesh: RoutingMesh,
        files: NetworkFiles,
        lans: Lans,
        node: Node | None,
    ) -> None:
        self.vtep = vtep
        self._dataplane = dataplane
        self._names = names
        self.balancer = balancer
        self.mesh = mesh
        self.files = files
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.by_id: dict[str, LocalNetwork] = {}
        self.index = AttachmentIndex()
        self.restored = asyncio.Event()
        self.caught_up = asyncio.Event()
        self.caught_up.set()
        self.taken_over = asyncio.Event()
        self.may_announce = asyncio.Event()
        self._announcements = Announcements()
        self._own_entries: dict[str, OwnEntries] = {}
        self.updates = RetryLoop("remote endpoints", "remote.failed", REMOTE_RETRY, eager=True)
        self._removals = RetryLoop("unused networks", "network.removal.failed", REMOTE_RETRY)
        self._unremoved: set[str] = set()
        self._unrestored: dict[str, str] = {}  # the reasons, by network id
        self.policy = Policies(session, dataplane, files.policies)
        self.service_names = ServiceNames(session, names, files.service_names)
        self.exchange = EndpointExchange(self.by_id, dataplane, lans.by_id)
        self.lans = lans
        self.ingress = Ingress(mesh, self._publish, self.use, node)
        self._routes = RouteUpdater(self.by_id, self._update_routes)
        dataplane.liveness.watch(self._update_path_state)
        dataplane.on_mtu_limit = self._publish
        throttle = Throttle()
        for part in (self, self.policy, balancer, mesh):  # These track remote endpoints.
            part.updates.throttle = throttle

    def errors(self) -> Iterator[str]:
        """Yield each component's current error message, which is empty if it is healthy."""
        for network_id, reason in self._unrestored.items():
            if network_id not in self._dataplane.intact_networks:
                yield f"network {self.by_id[network_id].name} could not be restored: {reason}"
        yield self.ingress.updates.error
        yield self._removals.error
        for part in (self.mesh, self.balancer, self.policy, self._routes, self.exchange, self):
            yield part.updates.error

    async def takeover_warnings(self) -> tuple[Problem, ...]:
        """Wait briefly for the takeover after a restart, and return a warning if it continues."""
        await wait_for(self.taken_over, TAKEOVER_WAIT)
        return () if self.taken_over.is_set() else (_UNCHECKED,)

    async def run(self) -> None:
        """Pass remote endpoints and routes on to the data plane until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._routes.run())
            group.create_task(self.ingress.run())
            group.create_task(self._removals.run(self._retry_removals))
            group.create_task(self.exchange.updates.run(self.exchange.check_absent_nodes))
            await self.updates.run(self._update_all_remote)

    async def _update_all_remote(self) -> None:
        for network in [network for network in self.by_id.values() if network.remote.changed]:
            async with self._locks.setdefault(network.id, asyncio.Lock()):
                if self.by_id.get(network.id) is network:
                    await self.update_remote(network)

    def _update_path_state(self) -> None:
        """Mark the endpoints on unreachable nodes, so that load balancing and DNS avoid them."""
        for network in self.by_id.values():
            peers = self._dataplane.liveness.unreachable(encrypted=network.overlay.encrypted)
            network.endpoints.set_unreachable(peers)

    def set_gossip(self, gossip: Gossip | None) -> None:
        """Switch to a new gossip instance and republish all endpoints. None means stopped."""
        self.exchange.gossip = gossip
        for network_id in self.by_id:
            self._publish(network_id)
        self._announcements.set_gossip(gossip)
        self.lans.set_gossip(gossip)

    def _publish(self, network_id: str) -> None:
        """Make this node's gossip entries on a network follow its state."""
        own = self._own_entries.get(network_id)
        if own is not None and self.exchange.gossip is not None:
            entries = {**own.current(), **self.ingress.entries(network_id)}
            self._announcements.set_entries(network_id, entries)

    def _publish_change(self, network_id: str, endpoint_id: str | None) -> None:
        """Like :meth:`_publish`, if only one endpoint or this node's claims have changed."""
        own = self._own_entries.get(network_id)
        if own is not None and self.exchange.gossip is not None:
            self._announcements.replace_entries(network_id, *own.update(endpoint_id))

    def entry_changed(self, change: TableChange) -> None:
        """Apply a changed gossip entry."""
        self.exchange.entry_changed(change)

    @asynccontextmanager
    async def use(self, network: Network) -> AsyncIterator[LocalNetwork]:
        """Lock a network for the block, creating it if needed and removing it if left unused."""
        async with self._locks.setdefault(network.id, asyncio.Lock()):
            existing = self.by_id.get(network.id)
            local = existing or self._add_network(network)
            try:
                if existing is None:
                    self._publish(network.id)  # Join gossip now, to sync during the kernel's work.
                    await self._dataplane.put_network(local.overlay)
                    log.info("network.put", network=local.id, name=local.name)
                    self.balancer.add_network(network.id)
                    self.policy.add_network(
                        network.id, local.endpoints, is_ingress=network.spec.ingress
                    )
                    self.files.save_network(network)
                elif local.is_outdated_by(network):
                    await self._update_network(local, network)
                self.balancer.resume(network.id)  # Its old table may lead to a reused address.
                yield local
            finally:
                if not local.attachments and not local.ingress and not local.awaited:
                    await self._remove_network(local)

    async def keep(self, network: Network, until: asyncio.Event) -> None:
        """Keep a network on this node until an event is set, even without endpoints."""
        try:
            async with self.use(network) as local:
                local.awaited += 1
        except SwarmError:
            return  # the first endpoint tries again, and fails with the reason
        await until.wait()
        async with self.use(local.network):
            local.awaited -= 1

    async def _update_network(self, local: LocalNetwork, network: Network) -> None:
        """Apply an updated network object, for example one with additional subnets."""
        overlay = overlay_network(network, self.vtep.version)
        await self._dataplane.put_network(overlay)
        local.update(network, overlay)
        self._publish(local.id)
        self.files.save_network(network)
        await self.update_remote(local)

    async def follow(self, network: Network) -> None:
        """Apply a network object if it is newer than the one in use."""
        async with self.use(network):
            pass

    def _add_network(self, network: Network) -> LocalNetwork:
        local = self.by_id[network.id] = LocalNetwork(
            network,
            vtep=self.vtep,
            cache=self.files.gossip_cache(network.id, asyncio.get_running_loop().call_soon),
            routes_changed=self._routes.updates.set,
            own_changed=partial(self._publish_change, network.id),
            index=self.index,
        )
        self._own_entries[local.id] = OwnEntries(local, self.vtep, self._dataplane)
        self._names.set_network(local.id, local.name, ingress=network.spec.ingress)
        records.follow(self._names, local.endpoints)
        self.balancer.follow(local.endpoints)
        self._update_path_state()

        def members_changed(_: object) -> None:
            if local.remote.changed:
                self.updates.set()

        local.endpoints.watch_members(members_changed)
        if not network.spec.ingress:
            self.service_names.add_network(network.id)
        return local

    async def _remove_network(self, network: LocalNetwork) -> None:
        await self.policy.remove_network(network.id)
        del self.by_id[network.id]
        self._unrestored.pop(network.id, None)
        del self._own_entries[network.id]
        self._announcements.leave(network.id)
        self.service_names.remove_network(network.id)
        self._names.remove_network(network.id)
        self.balancer.remove_network(network.id)
        network.cache.flush()  # A later flush would create the file again.
        self.files.delete_network(network.id)
        try:
            await self._dataplane.remove_network(network.id)
            log.info("network.removed", network=network.id)
        except SwarmError as error:
            self._unremoved.add(network.id)
            self._removals.failed(error, network=network.id)

    async def _retry_removals(self) -> None:
        """Remove the routers that the kernel has refused to remove, unless they are in use."""
        for network_id in sorted(self._unremoved):
            async with self._locks.setdefault(network_id, asyncio.Lock()):
                if network_id not in self.by_id:
                    await self._dataplane.remove_network(network_id)
                self._unremoved.discard(network_id)

    async def update_remote(self, network: LocalNetwork) -> None:
        """Pass changed remote endpoints on to the data plane.

        Those that it refuses stay in ``remote.changed``.
        """
        remote = network.remote
        changes = {ip: remote.get(ip) for ip in remote.changed}
        remote.changed = set()
        if not changes:
            return
        await self.policy.try_apply(network.id)  # Without its rules, a new server is refused.
        try:
            refused = await self._dataplane.change_remote_endpoints(network.id, changes)
        except SwarmError as error:
            remote.changed.update(changes)
            self.updates.failed(error, network=network.id)
            return
        for failure in refused:
            remote.changed.add(ipaddress.ip_address(failure.id))
            self.updates.failed(failure.text, network=network.id, address=failure.id)

    async def _update_routes(self, network: LocalNetwork) -> None:
        """Update the policy and then the routes for floating addresses and gateway prefixes."""
        routes = network.choose_routes()
        await self.policy.try_apply(network.id)
        await self._dataplane.set_routes(network.id, routes)

    def load(self) -> None:
        """Read what a previous agent has saved. Its tasks' endpoints are not announced yet."""
        self.files.prepare()
        attachments = self.files.attachments()
        used = {attachment.network_id for attachment in attachments}
        used.update(network_id for network_id, _ in self.ingress.vips)
        for network in self.files.networks():
            self._names.remove_network(network.id)  # The table outlasts networks that have failed.
            try:
                if network.id in used:
                    self._add_network(network)
                    continue
            except SwarmError as error:
                log.warning("network.invalid", network=network.id, reason=str(error))
            self.files.delete_network(network.id)
        for attachment in attachments:
            if attachment.network_id in self.by_id:
                local = self.by_id[attachment.network_id]
                local.put(attachment)
                if attachment.service is None:
                    local.announce(attachment)
            else:
                log.warning("attachment.unusable", endpoint=attachment.endpoint_id)
                self.files.delete_attachment(attachment.endpoint_id)
        for local in self.by_id.values():
            local.restore_entries()
            self.policy.add_network(
                local.id, local.endpoints, adopted=True, is_ingress=local.network.spec.ingress
            )
        self.service_names.restore()
        self.lans.restore()

    async def restore(self) -> set[str]:
        """Adopt the loaded networks, and return the ids of unrecoverable endpoints."""
        gone = await self._reconcile()
        self.policy.restored()
        await self.ingress.update()
        return gone

    async def _reconcile(self) -> set[str]:
        """Give the data plane the saved state, and return the ids of unrecoverable endpoints."""
        networks = tuple(self.by_id.values())
        vips = {network.id: self.balancer.vips(network.id) for network in networks}
        all_vips = list(self.ingress.vips)
        routes = []
        for network in networks:
            all_vips += [(network.id, vip) for vip in vips[network.id]]
            routes += [(network.id, target, via) for target, via in network.choose_routes().items()]
        report = await self._dataplane.reconcile(
            WantedState(
                networks=tuple(network.overlay for network in networks),
                endpoints=tuple(attachment.local_endpoint() for attachment in self.attachments()),
                peers=tuple(endpoint for network in networks for endpoint in network.remote),
                vips=tuple(all_vips),
                routes=tuple(routes),
            ),
            defer=True,
        )
        log.info(
            "dataplane.reconciled",
            operations=report.operations,
            adopted=len(report.adopted),
            attached=len(report.attached),
            gone=len(report.gone),
            removed=len(report.removed),
        )
        gone = self.apply_report(report)
        rebuilt = {own.network_id for own in self.index.select(report.attached)}
        for network in networks:
            network.remote.changed.clear()
            self.balancer.add_network(network.id, vips[network.id])
            is_serving = all(network.exposure(id_) is Exposure.FULL for id_ in network.attachments)
            if is_serving and network.id in report.pending and network.id not in rebuilt:
                self.balancer.defer(network.id)
        return gone

    def apply_report(self, report: ReconcileReport) -> set[str]:
        """Record the findings of the takeover, and return the ids of unrecoverable endpoints."""
        for endpoint in self.index.select(report.gone):
            self.by_id[endpoint.network_id].withdraw(endpoint)  # before the balancer writes it
        for failure in report.failed:
            log.error("reconcile.failed", kind=failure.kind, id=failure.id, reason=failure.text)
            if failure.kind == "network" and failure.id in self.by_id:
                self._unrestored[failure.id] = failure.text
        return {*report.gone, *(item.id for item in report.failed if item.kind == "endpoint")}

    def attachments(self, container_id: str | None = None) -> list[Attachment]:
        """Return the endpoints on this node, or those of one container, oldest first."""
        if container_id is None:
            return oldest_first(self.index.by_id.values())
        return self.index.by_container[container_id]

    def attachment(self, endpoint_id: str) -> Attachment | None:
        return self.index.by_id.get(endpoint_id)

    def external_endpoints(self, sandbox: str) -> list[Attachment]:
        """Return a namespace's endpoints on networks that are not internal, unless withdrawn."""
        external = []
        for attachment in self.index.by_sandbox[sandbox]:
            network = self.by_id[attachment.network_id]
            if not network.overlay.internal and not network.is_withdrawn(attachment.endpoint_id):
                external.append(attachment)
        return external

    def in_use(self) -> list[LocalNetwork]:
        return list(self.by_id.values())

    def find(self, reference: str) -> LocalNetwork:
        """Return a network on this node by id, name or id prefix.

        Raises:
            NotFoundError: there is none.
            InvalidArgumentError: the prefix is ambiguous.
        """
        if not reference:
            raise InvalidArgumentError("no network was specified")
        network = lookup("network", reference, self.in_use(), lambda local: (local.id, local.name))
        if network is None:
            raise NotFoundError(f"network {reference} is not in use on this node")
        return network

    def explain(self, client: Attachment, address: IPAddress, port: int) -> PolicyFacts | None:
        """Return the policy's verdict on a connection from a container; None if there is none."""
        for attachment in (client, *self.attachments(client.container_id)):
            network = self.by_id[attachment.network_id]
            ips = attachment.ips
            routed = any(address in prefix for prefix in network.routes.current)
            if routed or network.overlay.subnet_of(address):
                source = next((ip for ip in ips if ip.version == address.version), ips[0])
                return self.policy.explain(network.id, source, address, port)
        return self.policy.explain_outbound(outbound_name(client.endpoint_id), address, port)

    async def counters(self, network_id: str) -> VxlanCounters:
        """Return a network's traffic counters, or zeros if it has just been removed."""
        try:
            return await self._dataplane.counters(network_id)
        except SwarmError:
            return VxlanCounters()
