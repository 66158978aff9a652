"""Holds the wanted state of this node, and reconciles the kernel with it. Synchronous, for one worker thread.

Each call validates its arguments, changes the kernel, and then remembers the new state. If the kernel refuses, the
change is undone and nothing is remembered. A caller that is cancelled only loses the answer.
"""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, Literal, TypeVar

from agent.dataplane import names
from agent.dataplane.host.encryption import Encryption
from agent.dataplane.host.host_forwarding import ForwardingControl
from agent.dataplane.host.outbound import IFNAME, OutboundAccess
from agent.dataplane.host.senders import Senders
from agent.dataplane.host.underlay import Underlay
from agent.dataplane.kernel import preflight
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.kernel.path_probe import PathResult, ProbeDevice, send_vxlan
from agent.dataplane.kernel.runner import CheckResult, PlanRunner
from agent.dataplane.model import (
    DataplaneSettings,
    DataplaneStats,
    IpsecKey,
    LocalEndpoint,
    OverlayNetwork,
    ReconcileFailure,
    ReconcileReport,
    RemoteEndpoint,
    VxlanCounters,
    WantedState,
)
from agent.dataplane.names import HOST
from agent.dataplane.plan import examination, multicast, roll_call
from agent.dataplane.plan.objects import (
    MESH,
    ContainerInterface,
    KernelObject,
    MeshLink,
    ScopeState,
    VethPort,
    keyed,
)
from agent.dataplane.plan.wanted import WantedNetwork, vip_routes
from agent.dataplane.watch.monitor import Notifications, Topic
from agent.nft.keeper import Keeper
from swarm.errors import (
    ConflictError,
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
    UnimplementedError,
)
from swarm.facts import PathFacts
from swarm.ip import IPAddress, IPNetwork
from swarm.linux.netns import in_netns
from swarm.linux.nftables import Nftables

MAX_REFUSED: Final = 16
"""Remote endpoints of one change that the kernel may refuse; more have another cause than their records."""

MAX_EXAMINED: Final = 1024
"""Nodes without endpoints on our networks whose paths can be probed."""

ROLL_CALL_NETWORKS: Final = 3
"""Networks on which one node is asked for an answer."""

ENGINE_BRIDGE: Final = re.compile(r"br-[0-9a-f]{12}|docker_gwbridge|(docker|(cni-)?podman|cni)\d+")

T = TypeVar("T")


def missing_address(settings: DataplaneSettings) -> str:
    """Return the problem of a host that lacks the data path address."""
    return f"no interface has the data path address {settings.source}: restore it, or choose another one"


class Reconciler:
    """The wanted state of one node.

    Undocumented methods behave like the :class:`Dataplane` methods of the same name. The repair loop and the path probes
    also use ``outbound``, ``forwarding``, ``underlay`` and ``tables``.
    """

    def __init__(self, settings: DataplaneSettings, kernel: Kernel) -> None:
        self._settings = settings
        self._kernel = kernel
        self._runner = PlanRunner(kernel)
        self._networks: dict[str, WantedNetwork] = {}
        self.forwarding = ForwardingControl(self._runner)
        self.outbound = OutboundAccess(settings, self._runner, self.forwarding)
        self._encryption = Encryption(settings, self._runner)
        # VNIs of encrypted networks that are not in _networks although their router may exist.
        self._unfinished: dict[str, frozenset[int]] = {}
        self.underlay = Underlay(settings, kernel)
        self._senders = Senders(settings, self._runner)
        self._examined: tuple[IPAddress, ...] = ()
        self._tunnel_problem = ""
        self._devices: tuple[object, ...] = ()
        self._known_routes: set[IPNetwork] = set()
        self._mesh: tuple[str, ScopeState, ScopeState] | None = None
        self.mesh_problem = ""
        self.tables = Keeper(self.run_in_router)

    # --- questions ---------------------------------------------------------------------------

    def preflight(self) -> tuple[str, ...]:
        return preflight.run(self._settings, self._kernel)

    def problem(self) -> str:
        """Return why no network can work; empty if nothing is wrong."""
        device = self._kernel.underlay()
        if device is None:
            return missing_address(self._settings)
        if not device.up:
            return f"interface {device.name}, which carries the data path, is down: run 'ip link set {device.name} up'"
        return self._tunnel_problem

    def read_host_routes(self) -> bool:
        """Read the host's routes; return whether the managers should hear of a new one.

        Engines create bridges all the time, from pools of their own, so these do not count.
        """
        routes = self.outbound.host_routes = self._kernel.routes()
        found = {
            each.target
            for each in routes
            if each.target.version == 4 and not ENGINE_BRIDGE.fullmatch(each.interface)
        }
        new = not found <= self._known_routes
        self._known_routes |= found
        return new

    def underlay_changed(self) -> bool:
        """Tell whether the devices under tunnels and outbound access have changed since the last call."""
        device = self._kernel.underlay()
        before, self._devices = (
            self._devices,
            (device and (device.index, device.name, device.mtu), self._kernel.uplink_mtu()),
        )
        return before not in {(), self._devices}

    def changes(self) -> tuple[set[str], set[Topic]]:
        """Return what other programs may have changed: the ids of networks, and topics of the host."""
        found = self._kernel.notifications()
        networks = {
            network_id
            for network_id, network in self._networks.items()
            if (notes := found.get(names.router_name(network_id))) is not None
            and (
                Topic.ANYTHING in notes.subjects
                or any(map(network.needs, notes.subjects))
                or any(
                    mtu != network.mtu and network.needs(name) for name, mtu in notes.mtus.items()
                )
            )
        }
        host = found.get(HOST, Notifications())
        topics = {each for each in host.subjects if isinstance(each, Topic)}
        resized = {name for name, mtu in host.mtus.items() if mtu != self.outbound.mtu}
        subjects = (host.subjects - topics) | resized
        if names.MESH_DEVICE in subjects or (subjects and self.outbound.needs(subjects)):
            topics.add(Topic.ANYTHING)
        if self._settings.source in subjects:
            topics.add(Topic.CONFIGURATION)
        return networks, topics

    def network_ids(self) -> tuple[str, ...]:
        return tuple(self._networks)

    def endpoint_ids(self, network_id: str) -> tuple[str, ...]:
        network = self._networks.get(network_id)
        return tuple(network.endpoints) if network else ()

    def stats(self, others: DataplaneStats) -> DataplaneStats:
        """Add the reconciler's numbers. Any thread may call this, so it iterates over copies."""
        networks = self._networks.copy().values()
        return replace(
            others,
            networks=len(networks),
            endpoints=sum(len(network.endpoints) for network in networks),
            peers=sum(len(network.remote) for network in networks),
            path_mtu=min(self.underlay.path_mtus.copy().values(), default=0),
            software_checksums=not self.underlay.checksum_offload,
            operations=self._runner.operations,
        )

    def counters(self, network_id: str) -> VxlanCounters:
        """Return a network's traffic between this node and others."""
        devices = map(names.vxlan_name, self._network(network_id).requested.vnis)
        return self._kernel.counters(names.router_name(network_id), devices)

    def default_mtu(self, *, encrypted: bool = False) -> int:
        """Return the MTU of containers on networks that do not request another one, in bytes."""
        return self.underlay.default_mtu(self.vteps(), encrypted=encrypted)

    def outbound_addresses(self, endpoint_id: str) -> tuple[IPAddress, ...]:
        """Return the addresses of a container's outbound interface, IPv4 first; none without one."""
        return self.outbound.addresses(endpoint_id)

    def examine_path(self, endpoint_id: str, ip: IPAddress) -> PathFacts:
        """Return how packets from a local endpoint to an address of its network are sent, and what is wrong.

        Raises:
            NotFoundError: there is no such endpoint.
        """
        network = self._network_of(endpoint_id)
        if network is None:
            raise NotFoundError(f"endpoint {endpoint_id[:12]} is not on this node")
        router = names.router_name(network.requested.id)
        observed = None
        if router in self._kernel.routers():
            observed = self._kernel.observe(router, network.objects())
        facts = examination.router_facts(network, endpoint_id, ip, observed)
        if facts.delivery is not None and observed is not None:
            dropped = self.counters(network.requested.id).multicast_dropped
            facts = replace(facts, delivery=replace(facts.delivery, dropped=dropped))
        remote = network.remote.get(ip)
        if not facts.encrypted or remote is None:
            return facts
        differences, keys = self._encryption.examine(*self._encrypted(), remote.vtep)
        return replace(facts, differences=(*facts.differences, *differences), keys=keys)

    def run_in_router(self, network_id: str, step: Callable[[Nftables], T]) -> T:
        if network_id.startswith("/"):
            with in_netns(network_id), Nftables() as nft:
                return step(nft)
        if network_id:
            self._network(network_id)
        return self._kernel.run(names.router_name(network_id) if network_id else HOST, step)

    def _network(self, network_id: str) -> WantedNetwork:
        network = self._networks.get(network_id)
        if network is None:
            raise NotFoundError(f"network {network_id} is not on this node")
        return network

    def _network_of(self, endpoint_id: str) -> WantedNetwork | None:
        found = (network for network in self._networks.values() if endpoint_id in network.endpoints)
        return next(found, None)

    # --- networks ----------------------------------------------------------------------------

    def put_network(self, requested: OverlayNetwork) -> None:
        """Create a network's router, or adapt it to changes.

        Raises:
            ConflictError: its VNI or its subnet is in use on this host.
            HostError: the kernel does not support encryption, or the underlay's MTU is too small.
            UnimplementedError: it requests layer 2.
        """
        old = self._networks.get(requested.id)
        network = self._wanted_network(requested)
        if old is not None:
            if (old.requested, old.mtu) == (requested, network.mtu):
                return
            _copy_endpoints(old, network)
        elif names.router_name(requested.id) not in self._kernel.routers():
            self._check_host_routes(requested)
        if requested.encrypted:
            self._encryption.extend(*self._encrypted(network))
            self._unfinished[requested.id] = requested.vnis
        try:
            if not self._networks:
                self._senders.protect(())
            self._put_router(network, old)
        except SwarmError as error:
            if not getattr(error, "__notes__", ()):  # the router is as it was before
                self._unfinished.pop(requested.id, None)
                self._remove_unused_rules()
            raise
        self._networks[requested.id] = network
        self._unfinished.pop(requested.id, None)
        self._remove_unused_rules()

    def _put_router(self, network: WantedNetwork, old: WantedNetwork | None) -> None:
        router = names.router_name(network.requested.id)
        created = self._kernel.create_router(router)

        def lead_to(wanted: ScopeState) -> None:
            self._runner.apply(router, wanted, self._kernel.observe(router, wanted))

        try:
            lead_to(network.objects())
        except SwarmError as error:
            if old is not None:
                objects = old.objects()
                self._runner.undo(error, lambda: lead_to(objects))
            elif created:
                self._runner.undo(error, lambda: self._kernel.remove_router(router))
            raise

    def remove_network(self, network_id: str) -> None:
        """Remove a network's router, if it exists. Raises PreconditionError if it has endpoints."""
        network = self._networks.get(network_id)
        if network is None and network_id not in self._unfinished:
            return
        if network is not None and network.endpoints:
            raise PreconditionError(
                f"network {network.requested.name} still has {len(network.endpoints)} endpoints here"
            )
        self._remove_router(names.router_name(network_id))
        self._networks.pop(network_id, None)
        self.tables.forget(network_id)
        self._unfinished.pop(network_id, None)
        self._remove_unused_rules()

    def _remove_router(self, router: str) -> None:
        self._kernel.remove_router(router)
        self._runner.operations += 1

    def change_vips(
        self, network_id: str, add: Collection[IPAddress], remove: Collection[IPAddress]
    ) -> None:
        """Change the service addresses that a network's router answers for.

        Raises:
            InvalidArgumentError: an address is in none of its subnets.
        """
        network = self._network(network_id)
        for ip in add:
            if network.requested.subnet_of(ip) is None:
                raise InvalidArgumentError(f"{ip} is not in a subnet of {network.requested.name}")
        vips = network.vips.difference(remove).union(add)
        before, after = vip_routes(network.vips - vips), vip_routes(vips - network.vips)
        self._runner.change(names.router_name(network_id), keyed(before), keyed(after))
        network.vips = vips

    def set_routes(self, network_id: str, routes: Mapping[IPNetwork, IPAddress]) -> None:
        """Route a network's floating addresses and gateways' prefixes through the endpoints with these addresses.

        Those that are left out, or whose endpoint is unknown, are unreachable.
        """
        network = self._network(network_id)
        old, before = network.routes, keyed(network.route_objects())
        network.routes = dict(routes)
        try:
            self._runner.change(
                names.router_name(network_id), before, keyed(network.route_objects())
            )
        except SwarmError:
            network.routes = old
            raise

    def _wanted_network(self, requested: OverlayNetwork) -> WantedNetwork:
        """Return a network without endpoints, if this node can carry it."""
        mtu = self._mtu(requested)
        if requested.encrypted:
            self._encryption.require_support(requested)
        if requested.l2:
            raise UnimplementedError(
                f"network {requested.name} requests layer 2, which is not implemented yet"
            )
        can_copy = self._kernel.can_copy_packets()
        if not can_copy:
            multicast.require_unused(requested)
        for other in (network.requested for network in self._networks.values()):
            if other.id == requested.id:
                continue
            if names.router_name(other.id) == names.router_name(requested.id):
                raise ConflictError(
                    f"the ids of networks {other.id} and {requested.id} have the same prefix"
                )
            if used := other.vnis & requested.vnis:
                raise ConflictError(f"VNI {min(used)} belongs to network {other.name}")
        return WantedNetwork(
            requested=requested,
            mtu=mtu,
            settings=self._settings,
            checksum_offload=None if self.underlay.checksum_offload else False,
            can_copy=can_copy,
        )

    def _check_host_routes(self, network: OverlayNetwork) -> None:
        """Reject a network whose subnet hides something that the host can reach."""
        for route in self._kernel.routes():
            for cidr in (subnet.cidr for subnet in network.subnets):
                if route.rules_out(cidr):
                    raise ConflictError(
                        f"subnet {cidr} of network {network.name} overlaps {route.target}, which this "
                        f"host reaches by {route.interface or 'another way'}: create the network with "
                        "another --subnet, or the swarm with another --default-addr-pool"
                    )

    def _remove_unused_rules(self) -> None:
        """Remove what no network needs any more from the host.

        A failure does no harm: the call has succeeded, and the next check tries again and reports.
        """
        with contextlib.suppress(SwarmError):
            self._encryption.reduce(*self._encrypted())
        if not self._networks:
            with contextlib.suppress(SwarmError):
                self._senders.remove()

    def _must_take_over(self) -> bool:
        """Tell whether an earlier agent's networks are here, and :meth:`reconcile` has not adopted them yet."""
        return not self._networks and bool(self._kernel.routers())

    # --- who may send VXLAN packets ----------------------------------------------------------

    def set_members(self, addresses: Collection[IPAddress], *, complete: bool) -> None:
        """Accept VXLAN packets from these members, and from the nodes of remote endpoints.

        Args:
            addresses: of all known members of the cluster.
            complete: no other member is missing, so packets of all other senders are rejected from now on. After a
                restart, the node also accepts what it did before until then.
        """
        changed_little = self._senders.complete
        added = self._senders.set_members(addresses, complete=complete)
        if not changed_little:
            self._repair_senders()
        elif self._networks:
            self._senders.accept(added)  # comparing 5000 members with the kernel takes long

    def _repair_senders(self) -> CheckResult:
        if self._must_take_over():
            return CheckResult()
        return self._senders.repair(self.vteps()) if self._networks else self._senders.remove()

    # --- paths to other nodes ----------------------------------------------------------------

    def vteps(self) -> frozenset[IPAddress]:
        """Return the tunnel endpoints of all other nodes with endpoints on our networks."""
        return frozenset[IPAddress]().union(*(each.vteps for each in self._networks.values()))

    def call_roll(self, vteps: Collection[IPAddress]) -> None:
        """Ask the kernels of some nodes for an answer, each on the oldest networks that it shares with this node."""
        asked: Counter[IPAddress] = Counter()
        for network_id, network in self._networks.items():
            is_ingress = self._mesh is not None and self._mesh[0] == network_id
            for vtep in network.vteps.intersection(vteps):
                packet = roll_call.packet(network, vtep, is_ingress=is_ingress)
                if packet is not None and asked[vtep] < ROLL_CALL_NETWORKS:
                    asked[vtep] += 1
                    send_vxlan(self._settings, packet, vtep, encrypted=network.requested.encrypted)

    def open_probe_device(self, others: Collection[IPAddress] = ()) -> ProbeDevice | None:
        """Return the device for path probes; None without an underlay.

        It reaches all these nodes, and the latest ``others``.
        """
        device = self._kernel.open_probe_device()
        examined = dict.fromkeys((*others, *self._examined))
        self._examined = tuple(examined)[:MAX_EXAMINED]
        if device is not None:
            device.set_peers(self.vteps().union(self._examined))
        return device

    def apply_path_result(self, vtep: IPAddress, result: PathResult) -> bool:
        """Note what a path to another node carries; return whether that is new.

        The next check adapts the networks.
        """
        changed = self.underlay.apply_path_result(vtep, result, self.vteps())
        for network in self._networks.values():
            network.checksum_offload = self.underlay.checksum_offload
        return changed

    def _mtu(self, network: OverlayNetwork) -> int:
        """Return the MTU of a network's interfaces."""
        return self.underlay.network_mtu(network, self.vteps())

    # --- encryption --------------------------------------------------------------------------

    def set_keys(self, keys: Collection[IpsecKey], now: float) -> None:
        """Replace the IPsec keys; ``now`` is in monotonic seconds."""
        self._encryption.set_keys(keys, *self._encrypted(), now)

    def check_encryption(self, now: float) -> CheckResult:
        """Compare IPsec and its nftables rules with the wanted state, and repair them."""
        return self._encryption.check(*self._encrypted(), now)

    def _encrypted(self, *more: WantedNetwork) -> tuple[frozenset[int], frozenset[IPAddress]]:
        """Return the VNIs of all encrypted networks, and the tunnel endpoints of the nodes on them."""
        networks = [each for each in (*self._networks.values(), *more) if each.requested.encrypted]
        vnis = [network.requested.vnis for network in networks]
        return (
            frozenset[int]().union(*vnis, *self._unfinished.values()),
            frozenset[IPAddress]().union(*(network.vteps for network in networks)),
        )

    # --- local endpoints ---------------------------------------------------------------------

    def attach(self, endpoint: LocalEndpoint) -> None:
        network = self._network(endpoint.network_id)
        if (existing := self._network_of(endpoint.id)) is not None:
            if existing.endpoints[endpoint.id] == endpoint:
                return
            raise ConflictError(
                f"endpoint {endpoint.id[:12]} is already attached with different settings"
            )
        network.check_endpoint(endpoint)
        before, after = network.add_with_objects(endpoint)
        try:
            self._runner.change(names.router_name(endpoint.network_id), before, after)
        except SwarmError:
            network.remove_endpoint(endpoint.id)
            raise
        if _needs_outbound_access(network, endpoint):
            try:
                self._attach_outbound(endpoint)
            except SwarmError as error:
                self._runner.undo(error, lambda: self.detach(endpoint.id))
                raise

    def _attach_outbound(self, endpoint: LocalEndpoint) -> None:
        if not self.outbound.endpoints:
            self.outbound.mtu = self._kernel.uplink_mtu()
        self.outbound.attach(endpoint)

    def detach(self, endpoint_id: str) -> None:
        """Disconnect a container, if it is attached."""
        network = self._network_of(endpoint_id)
        if network is None:
            return
        self.outbound.detach(endpoint_id)
        endpoint = network.endpoints[endpoint_id]
        network.remove_endpoint(endpoint_id)
        without, with_it = network.add_with_objects(endpoint)
        # It counts as attached until it is gone, so that a second attempt finds it after a failure.
        # The list of multicast receivers must lead past it before it is taken out.
        router = names.router_name(network.requested.id)
        self._runner.apply(router, without, with_it, create_first=True)
        network.remove_endpoint(endpoint_id)

    def settle(self, endpoint: LocalEndpoint) -> None:
        """Configure an interface that an engine has moved into its container, and add outbound access.

        Raises:
            NotFoundError: the endpoint or its namespace does not exist.
        """
        network = self._network_of(endpoint.id)
        if network is None:
            raise NotFoundError(f"endpoint {endpoint.id[:12]} is not attached")
        before = network.endpoints[endpoint.id]
        network.endpoints[endpoint.id] = endpoint
        old, new = (keyed(network.endpoint_objects(each)) for each in (before, endpoint))
        try:
            self._runner.change(names.router_name(endpoint.network_id), old, new)
            if _needs_outbound_access(network, endpoint) and not self.outbound.addresses(
                endpoint.id
            ):
                self._attach_outbound(endpoint)
        except SwarmError:
            network.endpoints[endpoint.id] = before
            raise

    def check_host(self) -> CheckResult:
        """Compare outbound interfaces and the host's rules with the wanted state, and repair them."""
        if self._must_take_over():
            return CheckResult()  # nothing is known to be wanted, so everything would be removed
        for endpoint_id in list(self.outbound.endpoints):
            if self._network_of(endpoint_id) is None:
                self.outbound.forget(endpoint_id)
        self.outbound.mtu = self._kernel.uplink_mtu()
        tunnel = self._repair_senders()
        self._tunnel_problem = "".join(
            f"cannot restore the nftables table {names.TUNNEL_TABLE} ({text}): check the host's firewall"
            for text in tunnel.failures[:1]
        )
        return tunnel + self.outbound.repair() + self.forwarding.repair()

    def disable_forwarding(self) -> None:
        """Restore the host's forwarding, unless something else needs it."""
        self.forwarding.disable()

    # --- the routing mesh's link -------------------------------------------------------------

    def connect_mesh(
        self, network_id: str, on_host: Iterable[KernelObject], in_router: Iterable[KernelObject]
    ) -> None:
        """Create and keep the link between the host and the ingress network's router, with these objects at its ends."""
        subnets = self._network(network_id).requested.subnets
        self.forwarding.enable({subnet.cidr.version for subnet in subnets})
        self._mesh = network_id, keyed(on_host), keyed(in_router)
        if self.check_mesh().failures:
            raise HostError(self.mesh_problem)

    def disconnect_mesh(self) -> None:
        self._mesh, self.mesh_problem = None, ""
        self._runner.apply(MESH, {}, self._kernel.observe(MESH, {}))

    def check_mesh(self) -> CheckResult:
        """Compare both ends of the routing mesh's link with their wanted state, and repair them."""
        if self._mesh is None or self._mesh[0] not in self._networks:
            return CheckResult()
        network_id, on_host, in_router = self._mesh
        router, result = names.router_name(network_id) + MESH, CheckResult()
        if (MeshLink, names.MESH_PEER) not in self._kernel.observe(router, {}):
            # The host's end may lead to an earlier router.
            self._runner.apply(MESH, {}, self._kernel.observe(MESH, {}))
        for scope, wanted in ((MESH, on_host), (router, in_router)):
            observed = self._kernel.observe(scope, wanted)
            result += self._runner.repair(scope, wanted, observed, create_first=True)
        self.mesh_problem = "".join(
            f"cannot configure the link of the routing mesh: {each}" for each in result.failures[:1]
        )
        return result

    # --- remote endpoints --------------------------------------------------------------------

    def change_remote_endpoints(
        self, network_id: str, changes: Mapping[IPAddress, RemoteEndpoint | None]
    ) -> tuple[ReconcileFailure, ...]:
        """Add, replace or (with None) remove remote endpoints; return the invalid and the refused ones."""
        network = self._network(network_id)
        valid, invalid = _valid_remote_endpoints(network, filter(None, changes.values()))
        put = [each for each in valid if network.remote.get(each.ip) != each]
        remove = [ip for ip, each in changes.items() if each is None and ip in network.remote]
        refused: list[ReconcileFailure] = []
        self._change_in_parts(network, put, remove, refused)
        return (*invalid, *refused)

    def _change_in_parts(
        self,
        network: WantedNetwork,
        put: Sequence[RemoteEndpoint],
        remove: Sequence[IPAddress],
        refused: list[ReconcileFailure],
    ) -> None:
        """Change remote endpoints together; if the kernel refuses, leave out as few as possible.

        Raises:
            HostError: it refuses more than :data:`MAX_REFUSED`.
        """
        if not put and not remove:
            return
        try:
            self._change_together(network, put, remove)
        except HostError as error:
            if len(put) + len(remove) > 1:
                i, j = (len(put) + 1) // 2, len(remove) // 2
                self._change_in_parts(network, put[:i], remove[:j], refused)
                self._change_in_parts(network, put[i:], remove[j:], refused)
                return
            refused.append(_failure("peer", str(put[0].ip if put else remove[0]), error))
            if len(refused) > MAX_REFUSED:
                raise HostError(refused[0].text) from error

    def _change_together(
        self,
        network: WantedNetwork,
        put: Collection[RemoteEndpoint],
        remove: Collection[IPAddress],
    ) -> None:
        affected = network.affected([*(endpoint.ip for endpoint in put), *remove], put)
        before = network.remote_state(affected)
        encrypted = network.requested.encrypted
        vteps = network.vteps if encrypted else frozenset()
        old = [network.remote[ip] for ip in affected if ip in network.remote]
        for ip in remove:
            network.remove_remote_endpoint(ip)
        for endpoint in put:
            network.add_remote_endpoint(endpoint)
        after = network.remote_state(affected)
        try:
            self._senders.accept({endpoint.vtep for endpoint in put})
            if encrypted and not network.vteps <= vteps:
                self._encryption.extend(*self._encrypted())
            self._runner.change(names.router_name(network.requested.id), before, after)
        except SwarmError:
            for ip in affected:
                network.remove_remote_endpoint(ip)
            for endpoint in old:
                network.add_remote_endpoint(endpoint)
            raise
        finally:
            if encrypted and network.vteps != vteps:
                self._remove_unused_rules()

    # --- the whole node ----------------------------------------------------------------------

    def reconcile(self, wanted: WantedState) -> ReconcileReport:
        """Bring the whole node into the wanted state, without touching what is right already."""
        operations = self._runner.operations
        failures: list[ReconcileFailure] = []
        self._networks.clear()
        rejected = self._protect_encrypted(wanted.networks, failures)
        if wanted.networks:
            self._senders.repair({peer.vtep for peer in wanted.peers})
        kept = {names.router_name(network.id) for network in wanted.networks}
        removed = tuple(router for router in self._kernel.routers() if router not in kept)
        for router in removed:
            self._remove_router(router)
        self.outbound.recall()
        self.outbound.mtu = self._kernel.uplink_mtu()
        adopted: list[str] = []
        attached: list[str] = []
        gone: list[str] = []
        for requested in wanted.networks:
            if requested.id in rejected:
                continue
            try:
                missing = self._adopt(requested, wanted, failures)
            except SwarmError as error:
                failures.append(_failure("network", requested.id, error))
                continue
            adopted += self._networks[requested.id].endpoints
            for endpoint in missing:
                if not self._kernel.container_exists(endpoint.netns):
                    gone.append(endpoint.id)
                    continue
                try:
                    self.attach(endpoint)
                    attached.append(endpoint.id)
                except SwarmError as error:
                    failures.append(_failure("endpoint", endpoint.id, error))
        failures += self._adopt_outbound_access()
        self._remove_unused_rules()
        failures += [
            _failure("endpoint", endpoint.id, f"network {endpoint.network_id} is not on this node")
            for endpoint in wanted.endpoints
            if endpoint.network_id not in self._networks
        ]
        return ReconcileReport(
            adopted=tuple(adopted),
            attached=tuple(attached),
            gone=tuple(gone),
            removed=removed,
            failed=tuple(failures),
            operations=self._runner.operations - operations,
        )

    def _protect_encrypted(
        self, networks: Iterable[OverlayNetwork], failures: list[ReconcileFailure]
    ) -> frozenset[str]:
        """Protect all encrypted networks before anything else changes; return those that cannot be.

        What an earlier agent left of those is removed, because it might send in clear text.
        """
        encrypted = [network for network in networks if network.encrypted]
        self._unfinished = {network.id: network.vnis for network in encrypted}
        self._encryption.take_over()
        try:
            for network in encrypted:
                self._encryption.require_support(network)
            if encrypted:
                self._encryption.extend(*self._encrypted())
        except SwarmError as error:
            for network in encrypted:
                failures.append(_failure("network", network.id, error))
                self._kernel.remove_router(names.router_name(network.id))
            self._unfinished.clear()
            return frozenset(network.id for network in encrypted)
        return frozenset()

    def _adopt(
        self, requested: OverlayNetwork, wanted: WantedState, failures: list[ReconcileFailure]
    ) -> list[LocalEndpoint]:
        """Repair a network's router with the endpoints that it has; return the missing ones."""
        network = self._wanted_network(requested)
        for endpoint in wanted.endpoints:
            if endpoint.network_id == requested.id:
                try:
                    network.check_endpoint(endpoint)
                    network.add_endpoint(endpoint)
                except SwarmError as error:
                    failures.append(_failure("endpoint", endpoint.id, error))
        remote, invalid = _valid_remote_endpoints(
            network, (each for each in wanted.peers if each.network_id == requested.id)
        )
        failures += invalid
        for each in remote:
            network.add_remote_endpoint(each)
        vips = {ip for network_id, ip in wanted.vips if network_id == requested.id}
        network.vips = {ip for ip in vips if requested.subnet_of(ip) is not None}
        network.routes = {
            target: via for each, target, via in wanted.routes if each == requested.id
        }
        if requested.encrypted:
            self._encryption.extend(*self._encrypted(network))
        router = names.router_name(requested.id)
        self._kernel.create_router(router)
        observed = self._kernel.observe(router, network.objects())
        missing = _remove_missing_endpoints(network, observed)
        texts = self._runner.repair(router, network.objects(), observed).failures
        failures += [_failure("network", requested.id, text) for text in texts]
        self._networks[requested.id] = network
        self._unfinished.pop(requested.id, None)
        return missing

    def _adopt_outbound_access(self) -> Iterator[ReconcileFailure]:
        for network in self._networks.values():
            for endpoint in network.endpoints.values():
                if _needs_outbound_access(network, endpoint):
                    try:
                        self.outbound.add(endpoint)
                    except SwarmError as error:
                        yield _failure("endpoint", endpoint.id, error)
        for text in self.outbound.repair().failures:
            yield _failure("endpoint", IFNAME, text)

    def check_router(self, network_id: str) -> CheckResult:
        """Compare a router with its wanted state, except for the containers' interfaces, and repair it."""
        network = self._networks.get(network_id)
        if network is None:
            return CheckResult()
        if self._mtu(network.requested) != network.mtu:
            self.put_network(network.requested)  # the underlay has changed
            network = self._networks[network_id]
        router = names.router_name(network_id)
        created = self._kernel.create_router(router)
        observed = self._kernel.observe(router, _without_containers(network.objects()))
        missing = _remove_missing_endpoints(network, observed)
        wanted = _without_containers(network.objects())
        result = self._runner.repair(router, wanted, observed)
        gone: list[str] = []
        failures = list(result.failures)
        for endpoint in missing:
            if not self._kernel.container_exists(endpoint.netns):
                gone.append(endpoint.id)
                continue
            try:
                self.attach(endpoint)
            except SwarmError as error:
                failures.append(str(error))
                network.add_endpoint(endpoint)  # the next check tries again
        if not failures and self._unfinished.pop(network_id, None) is not None:
            self._remove_unused_rules()
        drift = result.drift + len(missing) + int(created)
        return CheckResult(drift=drift, gone=tuple(gone), failures=tuple(failures))

    def check_containers(self, network_id: str, endpoint_ids: Iterable[str]) -> CheckResult:
        """Compare containers' interfaces with their wanted state, and repair them."""
        network = self._networks.get(network_id)
        if network is None:
            return CheckResult()
        endpoints = [network.endpoints[each] for each in endpoint_ids if each in network.endpoints]
        wanted = keyed(
            item
            for endpoint in endpoints
            for item in network.endpoint_objects(endpoint)
            if isinstance(item, ContainerInterface)
        )
        router = names.router_name(network_id)
        observed = self._kernel.observe_containers(router, wanted)
        return self._runner.repair(router, wanted, observed)

    def destroy(self) -> None:
        self.tables.forget()
        self.disconnect_mesh()
        for router in self._kernel.routers():
            self._remove_router(router)
        self._kernel.remove_outbound_access()
        self.forwarding.disable()
        self.outbound.recall()
        self._encryption.destroy()
        self._senders.remove()
        self._kernel.close_probe_device()
        self._kernel.remove_routers_directory()
        self._unfinished.clear()
        self._networks.clear()


def _failure(
    kind: Literal["network", "endpoint", "peer"], id_: str, error: SwarmError | str
) -> ReconcileFailure:
    return ReconcileFailure(kind=kind, id=id_, text=str(error))


def _needs_outbound_access(network: WantedNetwork, endpoint: LocalEndpoint) -> bool:
    return endpoint.default_route and not network.requested.internal


def _valid_remote_endpoints(
    network: WantedNetwork, endpoints: Iterable[RemoteEndpoint]
) -> tuple[list[RemoteEndpoint], list[ReconcileFailure]]:
    valid, failures = [], []
    for endpoint in endpoints:
        try:
            endpoint.check(network.requested, network.settings.vtep)
            valid.append(endpoint)
        except InvalidArgumentError as error:
            failures.append(_failure("peer", str(endpoint.ip), error))
    return valid, failures


def _copy_endpoints(old: WantedNetwork, new: WantedNetwork) -> None:
    """Copy what is still valid; a local endpoint that is not valid is an error."""
    for endpoint in old.endpoints.values():
        new.check_endpoint(endpoint)
        new.add_endpoint(endpoint)
    for remote in _valid_remote_endpoints(new, old.remote.values())[0]:
        new.add_remote_endpoint(remote)
    new.vips = {ip for ip in old.vips if new.requested.subnet_of(ip) is not None}
    new.routes = old.routes


def _remove_missing_endpoints(network: WantedNetwork, observed: ScopeState) -> list[LocalEndpoint]:
    """Remove the endpoints that have no port in the router, and return them."""
    existing = {item.endpoint_id for item in observed.values() if isinstance(item, VethPort)}
    missing = [each for each in network.endpoints.values() if each.id not in existing]
    for endpoint in missing:
        network.remove_endpoint(endpoint.id)
    return missing


def _without_containers(objects: ScopeState) -> ScopeState:
    return {key: item for key, item in objects.items() if not isinstance(item, ContainerInterface)}
