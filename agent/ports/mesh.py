"""The routing mesh: ports of services that are published on every node ("ingress" in Docker).

Every node with an address on the ingress network takes part, whether it runs tasks or not. Nodes
that run this agent recognize each other by a peer record on that network: it has the node's ingress
address, and the MAC of its VXLAN device there.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import structlog

from agent.balancer.balancer import RETRY_DELAY, Balancer, MeshPorts
from agent.balancer.rules import PUBLISHED_PORTS
from agent.dataplane import Dataplane, names
from agent.dataplane.kernel.features import has_egress_hook
from agent.dataplane.model import OverlayNetwork, RemoteEndpoint
from agent.endpoints import Endpoint, EndpointTable
from agent.gossip.records import PeerRecord
from agent.linux import conntrack
from agent.nft import Elements
from agent.nft.writer import TableWriter
from agent.places import HOST
from agent.ports import compat_connections, mesh_links, mesh_rules
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.claims import MeshService, MeshTask, Port
from agent.ports.compat_connections import EarlierConnections
from agent.ports.held_ports import HeldPorts
from agent.ports.host_listeners import INTERVAL, POLL
from agent.ports.mesh_rules import MeshNode
from agent.ports.owners import PortOwners
from agent.supervision import RetryLoop
from agent.watched import next_poll
from swarm.errors import HostError, NotFoundError, SwarmError
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress, IPNetwork

log = structlog.get_logger(component="mesh")


@dataclass(frozen=True, slots=True)
class _RouterContents:
    """The services in the ingress router's table, and the elements that belong to none of them."""

    shared: Elements
    services: Mapping[str, MeshService]

    def elements(self, service_ids: Iterable[str]) -> Elements:
        """Return the shared elements and those of the given services."""
        services = [self.services[key] for key in service_ids if key in self.services]
        return mesh_rules.merged([self.shared, *map(mesh_rules.task_elements, services)])


@dataclass(slots=True, kw_only=True)
class _Ingress:
    """This node's state on the ingress network.

    Attributes:
        addresses: this node's ingress addresses, IPv4 first.
        endpoints: the network's tasks and nodes.
        written: the contents of the router's table, or None if they are unknown.
        connected: the version of the network for which the host is linked to the router.
        nodes: the other nodes that are configured in the router.
        earlier: connections that began under an earlier release.
    """

    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    endpoints: EndpointTable
    written: _RouterContents | None = None
    connected: OverlayNetwork | None = None
    nodes: frozenset[MeshNode] = frozenset()
    earlier: EarlierConnections = field(default_factory=EarlierConnections)

    @property
    def network(self) -> OverlayNetwork:
        return self.endpoints.remote.network

    @property
    def vni(self) -> int:
        """The VNI of the subnet that has this node's address."""
        subnet = self.network.subnet_of(self.addresses[0].ip)
        if subnet is None:
            raise HostError(f"{self.addresses[0]} is not in any subnet of the ingress network")
        return self.network.vni_of(subnet)

    @property
    def devices(self) -> dict[int, str]:
        """The names of the VXLAN devices, by the index of their subnet."""
        return {
            position: names.vxlan_name(subnet.vni)
            for position, subnet in enumerate(self.network.subnets)
            if subnet.vni is not None
        }

    @property
    def subnets(self) -> list[IPNetwork]:
        return [subnet.cidr for subnet in self.network.subnets]

    def other_nodes(self, peers: Iterable[RemoteEndpoint]) -> Iterator[MeshNode]:
        """Yield the peers that are Overswarm nodes, as opposed to tasks or Docker engines."""
        for peer in peers:
            subnet = self.network.subnet_of(peer.ip)
            if subnet is None:
                continue
            if peer.mac != names.vxlan_mac(peer.vtep, self.network.vni_of(subnet)):
                continue
            yield MeshNode(
                vtep=peer.vtep,
                address=peer.ip,
                number=mesh_rules.node_number(peer.ip, self.network.subnets.index(subnet)),
                mac=peer.mac,
                macs=tuple(names.vxlan_mac(peer.vtep, vni) for vni in sorted(self.network.vnis)),
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class _Snapshot:
    """A consistent view of the ingress network, which gossip may change during an update.

    Attributes:
        nodes: the other Overswarm nodes.
        tasks: the tasks of all services.
        services: the services that have tasks or published ports, by ID.
        has_egress_hook: whether the kernel has the nftables egress hook.
    """

    network: OverlayNetwork
    nodes: frozenset[MeshNode]
    tasks: Sequence[MeshTask]
    services: Mapping[str, MeshService]
    has_egress_hook: bool


class RoutingMesh:
    """Publishes ports of services on this node.

    Args:
        dataplane: provides the ingress network's router.
        balancer: distributes connections to the ports.
        routers: directory of the routers' network namespaces.
        vtep: this node's tunnel address.
        taken: returns whether a port (protocol, number) is published on this host only.
        held: binds the ports.
        clients: provides the services' ports, and enforces their allowlists.
    """

    def __init__(
        self,
        dataplane: Dataplane,
        balancer: Balancer,
        *,
        routers: Path,
        vtep: IPAddress,
        taken: Callable[[str, int], bool] = lambda _, __: False,
        held: HeldPorts | None = None,
        clients: ClientFilter | None = None,
    ) -> None:
        self._dataplane = dataplane
        self._balancer = balancer
        self._routers = routers
        self._vtep = vtep
        self._clients = clients or ClientFilter(dataplane, routers.parent)
        self._ingress: _Ingress | None = None
        self.updates = RetryLoop("published ports", "mesh.failed", RETRY_DELAY)
        self._lock = asyncio.Lock()  # held while the kernel is changed
        # On an IPv4 underlay, outside IPv6 clients are served only by an ingress network with IPv6.
        relay_address = "::" if vtep.version == 6 else "::1"
        self._ports = PortOwners(
            dataplane,
            balancer,
            held or HeldPorts(),
            self._clients,
            has_container=taken,
            relay_address=relay_address,
        )
        self._services: Mapping[str, MeshService] = {}
        self._next_poll = 0.0

    def join(
        self, endpoints: EndpointTable, addresses: Sequence[IPv4Interface | IPv6Interface]
    ) -> None:
        """Join the ingress network, whose router must already exist.

        ``addresses`` are this node's addresses on that network, IPv4 first.
        """
        self._ingress = _Ingress(addresses=tuple(addresses), endpoints=endpoints)
        endpoints.watch(lambda *_: self.updates.set())
        endpoints.watch_peers(lambda _: self.updates.set())
        self.updates.set()

    async def leave(self) -> None:
        """Leave the ingress network, and remove the services' ports from this host."""
        async with self._lock:
            ingress = self._ingress
            self._ingress = None
            if ingress is None:
                return
            await self._disconnect()
        log.info("mesh.left", network=ingress.network.id)

    def peer_record(self) -> tuple[str, str, bytes] | None:
        """Return the network ID, key and value of this node's gossip record in the mesh."""
        ingress = self._ingress
        if ingress is None:
            return None
        key = hashlib.sha256(f"ingress {self._vtep} {ingress.network.id}".encode()).hexdigest()
        record = PeerRecord(
            endpoint_ip=str(ingress.addresses[0]),
            endpoint_mac=names.vxlan_mac(self._vtep, ingress.vni),
            tunnel_endpoint_ip=str(self._vtep),
            esp_in_udp=ingress.network.encrypted and self._dataplane.esp_in_udp,
        )
        return ingress.network.id, key, record.encode()

    def warnings(self) -> Iterator[Problem]:
        """Yield a problem for each published port that is already in use on this host."""
        for protocol, number in sorted(self._ports.contested()):
            yield Problem(
                text=f"another program uses published port {number}/{protocol}, so clients that"
                " connect to it here do not reach the service",
                remedy="publish another port, or stop the"
                " container that publishes it ('docker ps', 'swarm ps') or the program that"
                f" listens on it ('ss -lnp --{protocol} sport {number}')",
            )

    async def run(self) -> None:
        """Write changes to the kernel until cancelled. Tables and links remain afterwards."""
        self._balancer.host_addresses.watch(self._addresses_changed)
        self._clients.watch(self._directory_changed)
        self._clients.update_mesh = self.update
        async with asyncio.TaskGroup() as group:
            group.create_task(self._ports.relay.run())
            group.create_task(self._wait_for_ports())
            await self.updates.run(self.update)

    def _addresses_changed(self) -> None:
        self._ports.addresses_changed()
        self.updates.set()

    def _directory_changed(self, in_host_mode: Iterable[Port]) -> None:
        self._ports.users_changed(in_host_mode)
        self.updates.set()

    async def _wait_for_ports(self) -> None:
        """Poll the wanted ports that other programs use, and claim them when they become free."""
        is_waiting = self._ports.is_waiting
        while await is_waiting.until(lambda: is_waiting.value):
            await next_poll(POLL)
            try:
                async with self._lock:
                    if self._ingress is not None and self._ingress.connected is not None:
                        await self._ports.update(MeshPorts(self._ingress.network.id), poll=True)
            except SwarmError as error:
                self.updates.failed(error)

    async def update(self) -> float:
        """Update the routing mesh now, and return the seconds until the next periodic update."""
        try:
            async with self._lock:
                if self._ingress is not None:
                    await self._update(self._ingress)
        except NotFoundError:
            pass  # the network was removed
        except SwarmError as error:
            self.updates.failed(error)
            if self._ingress is not None:
                self._ingress.connected = None
        until_poll = self._next_poll - asyncio.get_running_loop().time()
        return until_poll if until_poll > 0 else INTERVAL

    async def _update(self, ingress: _Ingress) -> None:
        """Bring the kernel in line with the ingress network's nodes, tasks and ports.

        The order matters for security. The rules must protect the host before it is linked to the
        router, and a port's allowlist must be installed before the port opens.
        """
        snapshot = await self._take_snapshot(ingress)
        self._update_claims(snapshot.services)
        await self._update_router_tables(ingress, snapshot)
        await self._update_host_table(ingress, (task.endpoint for task in snapshot.tasks))
        is_new_link = await self._update_link(ingress, snapshot)
        await self._update_nodes(ingress, snapshot.nodes)
        now = asyncio.get_running_loop().time()
        is_poll_due = now >= self._next_poll
        if is_poll_due:
            self._next_poll = now + INTERVAL
        await self._ports.update(MeshPorts(snapshot.network.id), poll=is_poll_due)
        if is_new_link:
            self._balancer.add_network(MeshPorts(snapshot.network.id))

    async def _take_snapshot(self, ingress: _Ingress) -> _Snapshot:
        egress_hook = await self._dataplane.run_in(HOST, lambda _: has_egress_hook())
        peers = list(ingress.endpoints.remote)
        nodes = frozenset(ingress.other_nodes(peers))
        vteps = {node.vtep for node in nodes}
        routed = {peer.ip for peer in peers}
        on_engines = {peer.ip for peer in peers if peer.vtep not in vteps}
        tasks = []
        for endpoint in ingress.endpoints.rows.values():
            if endpoint.local:
                tasks.append(MeshTask(endpoint))
            else:
                ip = endpoint.ip
                tasks.append(MeshTask(endpoint, ip in routed, ip in on_engines))
        return _Snapshot(
            network=ingress.network,
            nodes=nodes,
            tasks=tasks,
            services=self._clients.directory.mesh_services(tasks),
            has_egress_hook=egress_hook,
        )

    def _update_claims(self, services: Mapping[str, MeshService]) -> None:
        for service_id in _changed(self._services, services):
            claims = services[service_id].claims() if service_id in services else {}
            self._ports.set_claims(service_id, claims)
        self._services = services

    async def _update_router_tables(self, ingress: _Ingress, snapshot: _Snapshot) -> None:
        network_id = snapshot.network.id
        shared = {
            **mesh_rules.node_elements(snapshot.nodes),
            **mesh_rules.engine_elements(snapshot.tasks),
            **mesh_rules.own_elements(await self._dataplane.task_addresses(network_id)),
        }
        devices = ingress.devices.values() if snapshot.has_egress_hook else ()
        egress_table = mesh_rules.egress_table(devices)
        egress_elements = mesh_rules.egress_elements(snapshot.nodes)
        await self._dataplane.tables(TableWriter.put, network_id, egress_table, egress_elements)
        addresses = [address.ip for address in ingress.addresses]
        table = mesh_rules.router_table(
            ingress.subnets, addresses, egress_hook=snapshot.has_egress_hook
        )
        before = ingress.written if ingress.connected is snapshot.network else None
        after = _RouterContents(shared, snapshot.services)
        if before is None:
            elements = after.elements(after.services)
            replaced = None
        else:
            changed = _changed(before.services, after.services)
            elements = after.elements(changed)
            replaced = before.elements(changed)
        ingress.written = None
        await self._dataplane.tables(TableWriter.put, network_id, table, elements, replaced)
        ingress.written = after

    async def _update_link(self, ingress: _Ingress, snapshot: _Snapshot) -> bool:
        """Link the host to the ingress router if necessary, and return whether the link is new."""
        is_new = ingress.connected is not snapshot.network
        # Without the egress hook, each node needs its own route for replies.
        routed_nodes = None if snapshot.has_egress_hook else snapshot.nodes
        has_stale_routes = routed_nodes is not None and routed_nodes != ingress.nodes
        if is_new or has_stale_routes:
            await self._connect(ingress, routed_nodes)
        if is_new:
            addresses = [str(address) for address in ingress.addresses]
            log.info("mesh.joined", network=snapshot.network.id, addresses=addresses)
        ingress.connected = snapshot.network
        return is_new

    async def _update_host_table(self, ingress: _Ingress, tasks: Iterable[Endpoint]) -> None:
        subnets = ingress.subnets
        earlier = ingress.earlier
        table = mesh_rules.host_table(subnets)
        elements: Elements = {}
        # Compatibility with 0.3 and earlier: keep the connections that began before the upgrade.
        if earlier.exist is not False:
            addresses = frozenset(task.ip for task in tasks)
            now = asyncio.get_running_loop().time()
            await self._dataplane.run_in(HOST, lambda _: earlier.update(subnets, addresses, now))
            if earlier.exist:
                table, elements = compat_connections.with_marks(table, subnets, addresses)
            else:
                ingress.connected = None  # connect again, without their routes
        await self._dataplane.tables(TableWriter.put, HOST, table, elements)

    async def _update_nodes(self, ingress: _Ingress, nodes: frozenset[MeshNode]) -> None:
        """Record the current nodes, and delete the flows that came through departed ones.

        Their clients can then use another node. Established connections stay, because their node
        may return, and this one cannot tell their clients otherwise.
        """
        marks = {mesh_rules.NODE_MARK | node.number for node in nodes}
        departed = {mesh_rules.NODE_MARK | node.number for node in ingress.nodes} - marks
        if departed:
            count = await self._dataplane.run_in(
                ingress.network.id, lambda _: conntrack.delete_unestablished(departed)
            )
            log.info("mesh.nodes.removed", nodes=len(departed), connections=count)
        self._balancer.departed_marks = (self._balancer.departed_marks | departed) - marks
        ingress.nodes = nodes

    async def _connect(self, ingress: _Ingress, nodes: frozenset[MeshNode] | None) -> None:
        """Connect the host with the router of the ingress network."""
        network = ingress.network
        mtu = network.mtu or 1450
        router = str(self._routers / names.router_name(network.id))
        versions = sorted({subnet.version for subnet in ingress.subnets})
        earlier = compat_connections.host_objects(ingress.subnets) if ingress.earlier.exist else ()
        await self._dataplane.connect_mesh(
            network.id,
            ingress.addresses[0].ip,
            (*mesh_links.host_end(ingress.subnets, mtu, router), *earlier),
            mesh_links.router_end(ingress.devices, mtu, versions, nodes),
        )
        await self._dataplane.change_vips(network.id, [own.ip for own in ingress.addresses], ())
        self._balancer.start_ports()

    async def _disconnect(self) -> None:
        await self._dataplane.disconnect_mesh()
        self._services = {}
        await self._ports.release()
        await self._dataplane.tables(TableWriter.remove, HOST, mesh_rules.TABLE)

    async def destroy(self) -> None:
        """Remove the routing mesh from the host when this node leaves the cluster."""
        async with self._lock:
            self._ingress = None
            self._balancer.stop_ports()
            await self._disconnect()
            await self._dataplane.tables(TableWriter.remove, HOST, PUBLISHED_PORTS.table.name)
            await self._clients.destroy()
            await self._dataplane.disable_forwarding()


def _changed(before: Mapping[str, MeshService], after: Mapping[str, MeshService]) -> list[str]:
    """Return the IDs of the services that differ.

    Unchanged endpoints and descriptions are identical objects, so their ports are not compared.
    """
    return [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
