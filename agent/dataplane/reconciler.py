"""Holds the wanted state of this node, and reconciles the kernel with it.

The code is synchronous and runs in a single worker thread.

Each call validates its arguments, changes the kernel, and then records the new state. If the kernel
rejects the change, it is rolled back. Cancelling the caller does not interrupt a call.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import TypeVar

from agent.dataplane import names
from agent.dataplane.host.encryption import Encryption
from agent.dataplane.host.host_forwarding import ForwardingControl
from agent.dataplane.host.mesh import MeshConnection
from agent.dataplane.host.outbound import OutboundAccess
from agent.dataplane.host.routes import HostRoutes
from agent.dataplane.host.senders import Senders
from agent.dataplane.host.underlay import Underlay
from agent.dataplane.inherited import Inherited
from agent.dataplane.kernel.half_closed import timeouts_table
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import (
    DataplaneSettings,
    DataplaneStats,
    LocalEndpoint,
    OverlayNetwork,
    RemoteEndpoint,
    VxlanCounters,
)
from agent.dataplane.plan import examination
from agent.dataplane.plan.objects import ContainerInterface, ScopeState, keyed
from agent.dataplane.plan.wanted import WantedNetwork, WantedNetworks
from agent.nft.writer import TableWriter
from agent.places import HOST, ContainerNetns, Place
from swarm.errors import (
    ConflictError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
)
from swarm.linux.ipv6 import require_ipv6
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables
from swarm.reports.facts import PathFacts
from swarm.util.ip import IPAddress, IPNetwork

T = TypeVar("T")


class Reconciler:
    """Manages a node's routers and local endpoints, and owns the host-wide components.

    Undocumented methods behave like the :class:`Dataplane` methods of the same name.

    Attributes:
        on_mtu_limit, on_new_mac: the callbacks of :class:`Dataplane`, for the worker thread.
        on_adoption_step: called whenever a takeover has made progress.
    """

    def __init__(self, settings: DataplaneSettings, kernel: Kernel) -> None:
        self._settings = settings
        self.kernel = kernel
        self.runner = runner = PlanRunner(kernel)
        self.networks = networks = WantedNetworks()
        self.inherited = Inherited()
        self.forwarding = ForwardingControl(runner)
        self.outbound = OutboundAccess(
            settings, runner, self.forwarding, networks.unmanaged_containers
        )
        self.routes = HostRoutes(kernel, self.outbound)
        self.encryption = Encryption(settings, runner, networks)
        self.underlay = Underlay(settings, kernel, networks)
        self.senders = Senders(settings, runner, networks)
        self.mesh = MeshConnection(runner, networks, self.forwarding)
        self.tables = TableWriter(self._enter, settings.state_dir, companion=timeouts_table)
        self.on_mtu_limit: Callable[[str], object] = lambda _: None
        self.on_new_mac: Callable[[str, str], object] = lambda *_: None
        self.on_adoption_step: Callable[[], None] = lambda: None
        kernel.on_transaction = self._note_transaction

    def _note_transaction(self, scope: str) -> None:
        """Tell the table writer that a change was ours, so that it need not list its tables."""
        namespace = scope.partition("/")[0]
        if namespace == names.HOST_SCOPE:
            self.tables.note_own_transaction(HOST)
        for network_id in self.networks:
            if names.router_name(network_id) == namespace:
                self.tables.note_own_transaction(network_id)

    # --- questions ---------------------------------------------------------------------------

    def network_ids(self) -> tuple[str, ...]:
        return tuple(self.networks)

    def endpoint_ids(self, network_id: str) -> tuple[str, ...]:
        network = self.networks.get(network_id)
        return tuple(network.endpoints) if network else ()

    def stats(self, others: DataplaneStats) -> DataplaneStats:
        """Return ``others`` with the reconciler's statistics filled in.

        Any thread may call this, so it iterates over copies.
        """
        networks = self.networks.copy().values()
        return replace(
            others,
            networks=len(networks),
            endpoints=sum(len(network.endpoints) for network in networks),
            peers=sum(len(network.remote) for network in networks),
            path_mtu=min(self.underlay.path_mtus.copy().values(), default=0),
            software_checksums=not self.underlay.checksum_offload,
            operations=self.runner.operations,
        )

    def counters(self, network_id: str) -> VxlanCounters:
        """Return the counters of a network's traffic to and from other nodes."""
        devices = self.networks[network_id].requested.devices
        return self.kernel.counters(names.router_name(network_id), devices)

    def examine_path(self, endpoint_id: str, ip: IPAddress) -> PathFacts:
        """Describe how packets travel from a local endpoint to ``ip``, including any faults.

        Raises:
            NotFoundError: there is no such endpoint.
        """
        network = self._take_over_endpoint(endpoint_id)
        if network is None:
            raise NotFoundError(f"endpoint {endpoint_id[:12]} is not on this node")
        observed = None
        if network.router in self.kernel.routers():
            observed = self.kernel.observe(network.router, network.objects())
        facts = examination.router_facts(network, endpoint_id, ip, observed)
        if facts.delivery is not None and observed is not None:
            dropped = self.counters(network.requested.id).multicast_dropped
            facts = replace(facts, delivery=replace(facts.delivery, dropped=dropped))
        remote = network.remote.get(ip)
        if not facts.encrypted or remote is None:
            return facts
        differences, keys = self.encryption.examine(remote.vtep)
        return replace(facts, differences=(*facts.differences, *differences), keys=keys)

    def run_in(self, place: Place, step: Callable[[Nftables], T]) -> T:
        """Call ``step`` inside a network namespace, with that namespace's nftables context.

        The function must not block or modify the reconciler's kernel objects.
        """
        if not isinstance(place, ContainerNetns):
            self.kernel.expire_resets()  # the step may count connections
        return self._enter(place, step)

    def _enter(self, place: Place, step: Callable[[Nftables], T]) -> T:
        if isinstance(place, ContainerNetns):
            with in_netns(place.path), Nftables() as nft:
                return step(nft)
        scope = names.HOST_SCOPE if place is HOST else self.networks[place].router
        return self.kernel.run(scope, step)

    # --- networks ----------------------------------------------------------------------------

    def put_network(self, requested: OverlayNetwork) -> None:
        """Create a network's router, or adapt it to changes.

        Raises:
            ConflictError: its VNI is in use on this host.
            HostError: the kernel does not support it, or the underlay's MTU is too small.
        """
        self.take_over(requested.id)
        old = self.networks.get(requested.id)
        network = self.wanted_network(requested, old.peers.examples() if old else ())
        if old is not None:
            if (old.requested, old.mtu, old.mtu_limit) == (
                requested,
                network.mtu,
                network.mtu_limit,
            ):
                return
            _copy_endpoints(old, network)
        else:
            self.routes.log_hidden(requested)
        created = False

        def undo() -> None:
            if old is not None:
                self._configure_router(old)
            elif created:
                self.kernel.remove_router(network.router)

        try:
            if requested.encrypted:
                self.encryption.extend(network)
            self.senders.protect(requested)
            created = self.kernel.create_router(network.router)
            self._configure_router(network)
        except SwarmError as error:
            if self.runner.undo(error, undo):
                self._finish(requested.id)
            raise
        self.networks[requested.id] = network
        self._finish(requested.id)
        if old and network.fabric.has_one_mtu and old.mtu_limit != network.mtu_limit:
            self.on_mtu_limit(requested.id)

    def follow_mtu(self, network_id: str) -> None:
        """Adapt a network to changes of the underlay, and of the other nodes' MTU limits."""
        network = self.networks[network_id]
        mtu = self.underlay.network_mtu(network.requested, network.peers.examples())
        if mtu != (network.mtu, network.mtu_limit):
            self.put_network(network.requested)

    def _configure_router(self, network: WantedNetwork) -> None:
        wanted = network.objects()
        self.runner.apply(network.router, wanted, self.kernel.observe(network.router, wanted))

    def _finish(self, network_id: str) -> None:
        """Record that a router matches its wanted state again, and remove unused host rules."""
        self.senders.settle(network_id)
        self.remove_unused_rules()

    def remove_network(self, network_id: str) -> None:
        """Remove a network's router, if it exists. Raises PreconditionError if it has endpoints."""
        network = self.networks.get(network_id)
        if network is None:
            return
        if network.endpoints:
            raise PreconditionError(
                f"network {network.requested.name} still has "
                f"{len(network.endpoints)} endpoints here"
            )
        self.remove_router(names.router_name(network_id))
        del self.networks[network_id]
        self.inherited.routers.discard(network_id)
        self.tables.forget(network_id)
        self._finish(network_id)

    def remove_router(self, router: str) -> None:
        self.kernel.remove_router(router)
        self.runner.operations += 1

    def change_vips(
        self, network_id: str, add: Collection[IPAddress], remove: Collection[IPAddress]
    ) -> None:
        """Change the service addresses that a network's router answers for.

        Raises:
            InvalidArgumentError: an address is in none of its subnets.
        """
        self.take_over(network_id)
        network = self.networks[network_id]
        for ip in add:
            if network.requested.subnet_of(ip) is None:
                raise InvalidArgumentError(f"{ip} is not in a subnet of {network.requested.name}")
        old = network.vips
        affected = (*add, *remove)
        before = keyed(network.service_objects(affected))
        network.vips = old.difference(remove).union(add)
        try:
            self.runner.change(network.router, before, keyed(network.service_objects(affected)))
        except SwarmError:
            network.vips = old
            raise

    def set_routes(self, network_id: str, routes: Mapping[IPNetwork, IPAddress]) -> None:
        """Set the routes to a network's floating addresses and to prefixes behind gateways.

        ``routes`` maps each target to the address of the endpoint that holds it. A target is
        unreachable if it is omitted or its endpoint is unknown.
        """
        self.take_over(network_id)
        network = self.networks[network_id]
        old = network.routes
        before = keyed(network.route_objects())
        network.routes = dict(routes)
        try:
            self.runner.change(network.router, before, keyed(network.route_objects()))
        except SwarmError:
            network.routes = old
            raise

    def wanted_network(
        self, requested: OverlayNetwork, peers: Iterable[RemoteEndpoint]
    ) -> WantedNetwork:
        """Check that this node supports a network, and return its state without endpoints."""
        if requested.has_ipv6:
            require_ipv6(f"network {requested.name}")
        mtu = self.underlay.network_mtu(requested, peers)
        if requested.encrypted:
            self.encryption.require_support(requested)
        for network in self.networks.values():
            other = network.requested
            if other.id == requested.id:
                continue
            if names.router_name(other.id) == names.router_name(requested.id):
                raise ConflictError(
                    f"the ids of networks {other.id} and {requested.id} have the same prefix"
                )
            if used := other.vnis & requested.vnis:
                raise ConflictError(f"VNI {min(used)} belongs to network {other.name}")
        wanted = WantedNetwork(
            requested=requested,
            mtu=mtu.used,
            mtu_limit=mtu.limit,
            settings=self._settings,
            checksum_offload=None if self.underlay.checksum_offload else False,
            can_copy=self.kernel.can_copy_packets(),
            can_rewrite=self.kernel.can_rewrite_headers(),
        )
        if wanted.fabric.needs_bridge_filter:
            self.kernel.require_bridges()
        return wanted

    def remove_unused_rules(self) -> None:
        """Remove the host's IPsec state and tunnel rules that no network needs any more.

        Errors are ignored here. The next check retries and reports them.
        """
        with contextlib.suppress(SwarmError):
            self.encryption.reduce()
        with contextlib.suppress(SwarmError):
            self.senders.reduce()

    # --- local endpoints ---------------------------------------------------------------------

    def attach(self, endpoint: LocalEndpoint) -> None:
        self.take_over(endpoint.network_id, [endpoint.id])
        network = self.networks[endpoint.network_id]
        existing = self.networks.of_endpoint(endpoint.id)
        if existing is not None:
            if existing.endpoints[endpoint.id] == endpoint:
                return
            raise ConflictError(
                f"endpoint {endpoint.id[:12]} is already attached with different settings"
            )
        network.check_endpoint(endpoint)
        before, after = network.add_with_objects(endpoint)
        try:
            self.runner.change(network.router, before, after)
        except SwarmError:
            network.remove_endpoint(endpoint.id)
            raise
        if network.needs_outbound_access(endpoint):
            try:
                self._attach_outbound(endpoint)
            except SwarmError as error:
                self.runner.undo(error, lambda: self.detach(endpoint.id))
                raise

    def _attach_outbound(self, endpoint: LocalEndpoint) -> None:
        if not self.outbound.endpoints:
            self.outbound.mtu = self.kernel.uplink_mtu()
        self.outbound.attach(endpoint)

    def detach(self, endpoint_id: str) -> None:
        """Disconnect a container, if it is attached."""
        self.inherited.endpoints.discard(endpoint_id)  # Its interfaces need no check any more.
        network = self._take_over_endpoint(endpoint_id)
        self.outbound.detach(endpoint_id)
        if network is None:
            return
        endpoint = network.endpoints[endpoint_id]
        network.remove_endpoint(endpoint_id)
        detached, attached = network.add_with_objects(endpoint)
        # Keep the endpoint registered until it is gone, so that a retry finds it after a failure.
        # The linked list of multicast receivers must bypass it before its entry is deleted.
        self.runner.apply(network.router, detached, attached, create_first=True)
        network.remove_endpoint(endpoint_id)

    def settle(self, endpoint: LocalEndpoint) -> None:
        """Configure an interface that an engine has moved into its container, or follow its MAC.

        This also adds outbound access if the endpoint needs it.

        Raises:
            NotFoundError: the endpoint or its namespace does not exist.
            ConflictError: its new MAC is in use.
        """
        network = self._take_over_endpoint(endpoint.id)
        if network is None:
            raise NotFoundError(f"endpoint {endpoint.id[:12]} is not attached")
        before = network.endpoints[endpoint.id]
        if endpoint.mac != before.mac and network.needs(endpoint.mac):
            raise ConflictError(
                f"container {endpoint.container} has taken the MAC {endpoint.mac}, which is in use"
                f" on network {network.requested.name}"
            )
        network.replace_endpoint(endpoint)
        old = keyed(network.endpoint_objects(before))
        new = keyed(network.endpoint_objects(endpoint))
        try:
            self.runner.change(network.router, old, new)
            if network.needs_outbound_access(endpoint) and not self.outbound.addresses(endpoint.id):
                self._attach_outbound(endpoint)
        except SwarmError:
            network.replace_endpoint(before)
            raise

    # --- takeover ------------------------------------------------------------------------------

    def take_over(self, network_id: str, endpoint_ids: Iterable[str] = ()) -> None:
        """Give an inherited router, and some of its containers, their first check if it is due.

        A change is planned as the difference between two wanted states, so this must precede it.
        The findings are kept in :attr:`inherited`, and later checks repeat what has failed.
        """
        inherited = self.inherited
        unchecked = inherited.among(endpoint_ids)
        inherited.endpoints.difference_update(unchecked)
        try:
            if network_id in inherited.routers:
                inherited.routers.remove(network_id)
                inherited.record(network_id, self.check_router(network_id))
                self.on_adoption_step()
            if unchecked:
                inherited.record(network_id, self._take_over_containers(network_id, unchecked))
                self.on_adoption_step()
        except SwarmError as error:
            inherited.record(network_id, CheckResult(failures=(str(error),)))

    def _take_over_endpoint(self, endpoint_id: str) -> WantedNetwork | None:
        """Return an endpoint's network once both are taken over, or None if it is unknown."""
        if network := self.networks.of_endpoint(endpoint_id):
            self.take_over(network.requested.id, [endpoint_id])
        return self.networks.of_endpoint(endpoint_id)

    def _take_over_containers(self, network_id: str, endpoint_ids: list[str]) -> CheckResult:
        network = self.networks[network_id]
        endpoints = filter(None, map(network.endpoints.get, endpoint_ids))
        running = [own for own in endpoints if self.kernel.container_exists(own.netns)]
        result = self.check_containers(network_id, [own.id for own in running])
        ports = [names.outbound_name(own.id) for own in running]
        return result + self.outbound.repair_interfaces(ports)

    # --- checks --------------------------------------------------------------------------------

    def check_host(self, *, may_skip: bool = False) -> CheckResult:
        """Check and repair the outbound interfaces and the host's rules.

        With ``may_skip``, a container is only entered if something may have changed in it.
        """
        if not self.networks and self.kernel.routers():
            return CheckResult()  # Before the takeover, a check would remove everything.
        for endpoint_id in list(self.outbound.endpoints):
            if self.networks.of_endpoint(endpoint_id) is None:
                self.outbound.forget(endpoint_id)
        self.outbound.mtu = self.kernel.uplink_mtu()
        result = self.senders.check() + self.outbound.repair(may_skip=may_skip)
        return result + self.forwarding.repair() + self.routes.repair()

    def check_router(self, network_id: str, *, may_skip: bool = False) -> CheckResult:
        """Check and repair a router, except for the interfaces inside containers.

        With ``may_skip``, it is only compared with the kernel if something may have changed it.
        """
        if network_id not in self.networks:
            return CheckResult()
        self.take_over(network_id)
        self.follow_mtu(network_id)
        network = self.networks[network_id]
        monitor = self.kernel.monitor
        # Notifications about a bridge's forwarding entries are filtered out.
        if may_skip and not network.requested.l2 and monitor.skip_comparison(network.router):
            return CheckResult()
        created = self.kernel.create_router(network.router)
        monitor.suspect(network.router)
        wanted = _without_containers(network.objects())
        observed = self.kernel.observe(network.router, wanted)
        missing = network.remove_missing_endpoints(observed)
        if missing:
            wanted = _without_containers(network.objects())
        result = self.runner.repair(network.router, wanted, observed)
        gone: list[str] = []
        failures = list(result.failures)
        for endpoint in missing:
            if not self.kernel.container_exists(endpoint.netns):
                gone.append(endpoint.id)
                continue
            try:
                self.attach(endpoint)
            except SwarmError as error:
                failures.append(str(error))
                network.add_endpoint(endpoint)  # the next check tries again
        drift = result.drift + len(missing) + int(created)
        if not drift and not failures:
            monitor.trust(network.router)
        return CheckResult(drift=drift, gone=tuple(gone), failures=tuple(failures))

    def check_containers(
        self, network_id: str, endpoint_ids: Collection[str], *, may_skip: bool = False
    ) -> CheckResult:
        """Compare containers' interfaces with their wanted state, and repair them.

        With ``may_skip``, they are only compared if something may have changed them.
        """
        self.take_over(network_id, endpoint_ids)
        network = self.networks.get(network_id)
        if network is None:
            return CheckResult()
        router = network.router
        monitor = self.kernel.monitor.containers
        interfaces = []
        for endpoint_id in endpoint_ids:
            if may_skip and monitor.skip_comparison((router, names.port_name(endpoint_id))):
                continue
            endpoint = network.endpoints.get(endpoint_id)
            if endpoint is not None:
                interfaces += _container_interfaces(network, endpoint)
        wanted = keyed(interfaces)
        observed = self.kernel.observe_containers(router, wanted)
        for item in observed.values():
            if isinstance(item, ContainerInterface) and not item.is_managed:
                owner = network.endpoints[network.owners[item.ifname]]
                if item.mac != owner.mac:
                    self.on_new_mac(owner.id, item.mac)
        result = self.runner.repair(router, wanted, observed)
        if not result.drift and not result.failures:
            for interface in interfaces:
                monitor.trust(router, interface)
        return result

    def destroy(self) -> None:
        self.tables.forget()
        self.mesh.disconnect()
        self.kernel.remove_mesh_rules()
        for router in self.kernel.routers():
            self.remove_router(router)
        self.kernel.remove_outbound_access()
        self.forwarding.disable()
        self.outbound.recall()
        self.routes.reserve(frozenset())
        self.encryption.destroy()
        self.senders.remove()
        self.kernel.close_probe_device()
        self.kernel.remove_routers_directory()
        self.networks.clear()


def _copy_endpoints(old: WantedNetwork, new: WantedNetwork) -> None:
    """Copy endpoints, service addresses and routes to a new version of a network.

    Remote endpoints and service addresses that are no longer valid are dropped. An invalid local
    endpoint raises an error.
    """
    for endpoint in old.endpoints.values():
        new.check_endpoint(endpoint)
        new.add_endpoint(endpoint)
    valid, _ = new.validate_remote(old.remote.values())
    for remote in valid:
        new.add_remote_endpoint(remote)
    new.vips = {ip for ip in old.vips if new.requested.subnet_of(ip) is not None}
    new.routes = old.routes


def _container_interfaces(network: WantedNetwork, own: LocalEndpoint) -> list[ContainerInterface]:
    return [item for item in network.endpoint_objects(own) if isinstance(item, ContainerInterface)]


def _without_containers(objects: ScopeState) -> ScopeState:
    return {key: item for key, item in objects.items() if not isinstance(item, ContainerInterface)}
