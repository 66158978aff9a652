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
from functools import cache
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import structlog

from agent.balancer.backends import LINGER, Backend, PublishedPort
from agent.balancer.balancer import RETRY_DELAY, Balancer, MeshPorts
from agent.balancer.rules import PUBLISHED_PORTS
from agent.dataplane import Dataplane, names
from agent.dataplane.kernel.features import has_egress_hook
from agent.dataplane.model import OverlayNetwork, RemoteEndpoint
from agent.endpoints import Endpoint, EndpointTable
from agent.gossip.records import PeerRecord
from agent.linux import conntrack
from agent.linux.sockets import listeners
from agent.nft import Elements
from agent.nft.keeper import TableKeeper
from agent.places import HOST
from agent.ports import compat_connections, mesh_links, mesh_rules
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.claims import Claim, PortClaims
from agent.ports.compat_connections import EarlierConnections
from agent.ports.directory import PortId
from agent.ports.held_ports import HeldPorts
from agent.ports.host_listeners import INTERVAL, POLL
from agent.ports.ipv6_relay import Ipv6Relay
from agent.ports.mesh_rules import MeshNode
from agent.supervision import RetryLoop
from agent.watched import next_poll
from swarm.errors import HostError, NotFoundError, SwarmError
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress, IPNetwork

log = structlog.get_logger(component="mesh")


@dataclass(slots=True, kw_only=True)
class _Ingress:
    """This node's state on the ingress network.

    Attributes:
        addresses: this node's ingress addresses, IPv4 first.
        endpoints: the network's tasks and nodes.
        published: the backends that were passed to the balancer, by key.
        connected: the version of the network for which the host is linked to the router.
        nodes: the other nodes that are configured in the router.
        earlier: connections that began under an earlier release.
    """

    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    endpoints: EndpointTable
    published: dict[str, Backend] = field(default_factory=dict)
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
        tasks: the tasks' endpoints by key, without ports whose allowlist is still unknown.
        reachable: the remote addresses to which the data plane has a route.
        engines: the remote addresses that are on Docker engines.
        claims: the ports to reserve on this host.
        ports_with_allowlist: the ports that do not admit every client.
        has_egress_hook: whether the kernel has the nftables egress hook.
    """

    network: OverlayNetwork
    nodes: frozenset[MeshNode]
    tasks: Mapping[str, Endpoint]
    reachable: set[IPAddress]
    engines: set[IPAddress]
    claims: Mapping[PortId, Claim]
    ports_with_allowlist: set[PortId]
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
        self._claims = PortClaims(held or HeldPorts(), balancer.host_addresses, taken)
        self._clients = clients or ClientFilter(dataplane, routers.parent)
        self._ingress: _Ingress | None = None
        self.updates = RetryLoop("published ports", "mesh.failed", RETRY_DELAY)
        self._lock = asyncio.Lock()  # held while the kernel is changed
        # On an IPv4 underlay, outside IPv6 clients are served only by an ingress network with IPv6.
        self._relay = Ipv6Relay("::" if vtep.version == 6 else "::1", self._claims.socket_at)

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
            for key in ingress.published:
                self._balancer.remove_backend(HOST, key)
                self._balancer.remove_backend(MeshPorts(ingress.network.id), key, linger=0.0)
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
        for protocol, number in sorted(self._claims.ignored):
            yield Problem(
                text=f"another program uses published port {number}/{protocol}, so clients that"
                " connect to it here do not reach the service",
                remedy="publish another port, or stop the"
                " container that publishes it ('docker ps', 'swarm ps') or the program that"
                f" listens on it ('ss -lnp --{protocol} sport {number}')",
            )

    async def run(self) -> None:
        """Write changes to the kernel until cancelled. Tables and links remain afterwards."""
        self._balancer.host_addresses.watch(self.updates.set)
        self._clients.watch(self.updates.set)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._relay.run())
            group.create_task(self._wait_for_ports())
            await self.updates.run(self.update)

    async def _wait_for_ports(self) -> None:
        """Poll the wanted ports that other programs use, and claim them when they become free."""
        is_waiting = self._claims.is_waiting
        while await is_waiting.until(lambda: is_waiting.value):
            await next_poll(POLL)
            try:
                async with self._lock:
                    if await self._claim_ports():
                        self.updates.set()
            except SwarmError as error:
                self.updates.failed(error)

    async def _claim_ports(self) -> bool:
        sockets = await self._dataplane.run_in(HOST, lambda _: tuple(listeners()))
        own = self._relay.inodes
        others = (sock for sock in sockets if sock.inode not in own)
        return self._claims.update(others, asyncio.get_running_loop().time())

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
        return INTERVAL

    async def _update(self, ingress: _Ingress) -> None:
        """Bring the kernel in line with the ingress network's nodes, tasks and ports.

        The order matters for security. The rules must protect the host before it is linked to the
        router, and a port's allowlist must be installed before the port opens.
        """
        snapshot = await self._take_snapshot(ingress)
        self._clients.keep_lists(snapshot.claims)
        await self._update_router_tables(ingress, snapshot)
        await self._update_host_table(ingress, snapshot.tasks.values())
        is_new_link = await self._update_link(ingress, snapshot)
        await self._update_nodes(ingress, snapshot.nodes)
        await self._reserve_ports(snapshot.claims.values())
        await self._install_allowlists(snapshot.claims)
        await self._open_ports(ingress, snapshot)
        if is_new_link:
            self._balancer.add_network(MeshPorts(snapshot.network.id))

    async def _take_snapshot(self, ingress: _Ingress) -> _Snapshot:
        egress_hook = await self._dataplane.run_in(HOST, lambda _: has_egress_hook())
        peers = list(ingress.endpoints.remote)
        nodes = frozenset(ingress.other_nodes(peers))
        vteps = {node.vtep for node in nodes}
        directory = self._clients.directory
        tasks = {key: directory.described(task) for key, task in ingress.endpoints.rows.items()}
        return _Snapshot(
            network=ingress.network,
            nodes=nodes,
            tasks=tasks,
            reachable={peer.ip for peer in peers},
            engines={peer.ip for peer in peers if peer.vtep not in vteps},
            claims=directory.claims(tasks.values()),
            ports_with_allowlist=directory.ports_with_allowlist(),
            has_egress_hook=egress_hook,
        )

    async def _update_router_tables(self, ingress: _Ingress, snapshot: _Snapshot) -> None:
        network_id = snapshot.network.id
        tasks = snapshot.tasks.values()
        elements = {
            **mesh_rules.node_elements(snapshot.nodes),
            **mesh_rules.task_elements(tasks, snapshot.engines, snapshot.ports_with_allowlist),
            **mesh_rules.own_elements(await self._dataplane.task_addresses(network_id)),
        }
        devices = ingress.devices.values() if snapshot.has_egress_hook else ()
        egress_table = mesh_rules.egress_table(devices)
        egress_elements = mesh_rules.egress_elements(snapshot.nodes)
        await self._dataplane.tables(TableKeeper.put, network_id, egress_table, egress_elements)
        addresses = [address.ip for address in ingress.addresses]
        table = mesh_rules.router_table(
            ingress.subnets, addresses, egress_hook=snapshot.has_egress_hook
        )
        await self._dataplane.tables(TableKeeper.put, network_id, table, elements)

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
        await self._dataplane.tables(TableKeeper.put, HOST, table, elements)

    async def _reserve_ports(self, claims: Iterable[Claim]) -> None:
        wanted = set(claims)
        added = wanted.difference(self._claims.wanted)
        self._claims.wanted = wanted
        # A new socket beside the relay's would get half of its datagrams.
        await self._relay.release({claim.port for claim in added if claim.protocol == "udp"})
        await self._claim_ports()

    async def _install_allowlists(self, claims: Mapping[PortId, Claim]) -> None:
        addresses = {port_id: self._claims.scope(claim) for port_id, claim in claims.items()}
        await self._clients.filter_mesh(addresses)

    async def _open_ports(self, ingress: _Ingress, snapshot: _Snapshot) -> None:
        """Pass published ports to the balancer and the IPv6 relay, unless the host uses them."""
        tasks = snapshot.tasks
        claims = self._claims
        addresses = cache(claims.addresses)
        ignored = claims.ignored
        backends = mesh_rules.port_backends(
            tasks,
            reachable=snapshot.reachable,
            engines=snapshot.engines,
            taken=lambda *port: port in ignored or claims.is_taken(*port),
            taken_on_loopback=claims.listeners.on_loopback,
            addresses=addresses,
        )
        router = MeshPorts(ingress.network.id)
        for key in ingress.published.keys() - backends.keys():
            port = ingress.published[key].frontend
            in_use = isinstance(port, PublishedPort) and (
                port.address is not None or (port.protocol, port.number) in ignored
            )
            # A lingering port would reject connections that are meant for the host's own program.
            self._balancer.remove_backend(HOST, key, linger=0.0 if in_use else LINGER)
            self._balancer.remove_backend(router, key)
        for key, backend in backends.items():
            on_host, in_router = mesh_rules.stages(backend)
            self._balancer.put_backend(HOST, key, on_host)
            self._balancer.put_backend(router, key, in_router)
        ingress.published = backends
        restricted = mesh_rules.restricted_ports(tasks.values())
        everywhere, by_address = mesh_rules.relayed_ports(backends.values(), restricted, addresses)
        await self._relay.set_ports(everywhere, by_address)

    async def _update_nodes(self, ingress: _Ingress, nodes: frozenset[MeshNode]) -> None:
        """Record the current nodes, and delete the connections that came through departed ones.

        Their clients can then connect through another node.
        """
        departed = {node.number for node in ingress.nodes} - {node.number for node in nodes}
        numbers = {mesh_rules.NODE_MARK | number for number in departed}
        if numbers:
            count = await self._dataplane.run_in(
                ingress.network.id, lambda _: conntrack.delete_marked(numbers)
            )
            log.info("mesh.nodes.removed", nodes=len(numbers), connections=count)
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
        await self._relay.set_ports(())
        self._claims.release()
        await self._dataplane.disconnect_mesh()
        await self._clients.filter_mesh({})
        await self._dataplane.tables(TableKeeper.remove, HOST, mesh_rules.TABLE)

    async def destroy(self) -> None:
        """Remove the routing mesh from the host when this node leaves the cluster."""
        async with self._lock:
            self._ingress = None
            self._balancer.stop_ports()
            await self._disconnect()
            await self._dataplane.tables(TableKeeper.remove, HOST, PUBLISHED_PORTS.table.name)
            await self._clients.destroy()
            await self._dataplane.disable_forwarding()
