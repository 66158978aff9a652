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
from agent.ports import compat_connections as mesh_upgrade
from agent.ports import mesh_links, mesh_rules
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
            if subnet is None or peer.mac != names.vxlan_mac(
                peer.vtep, self.network.vni_of(subnet)
            ):
                continue
            yield MeshNode(
                vtep=peer.vtep,
                address=peer.ip,
                number=mesh_rules.node_number(peer.ip, self.network.subnets.index(subnet)),
                mac=peer.mac,
                macs=tuple(names.vxlan_mac(peer.vtep, vni) for vni in sorted(self.network.vnis)),
            )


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
            ingress, self._ingress = self._ingress, None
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
        """Yield a problem for each port that has another use here."""
        for protocol, number in sorted(self._claims.ignored):
            yield Problem(
                text=f"another program uses published port {number}/{protocol}, so clients that connect"
                " to it here do not reach the service",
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
        """Pass tables, links and routes to the data plane, and the backends of published ports to the balancer."""
        egress_hook = await self._dataplane.run_in(HOST, lambda _: has_egress_hook())
        network, peers = ingress.network, list(ingress.endpoints.remote)
        nodes = frozenset(ingress.other_nodes(peers))
        vteps = {node.vtep for node in nodes}
        engines = {peer.ip for peer in peers if peer.vtep not in vteps}
        directory = self._clients.directory
        tasks = {key: directory.described(task) for key, task in ingress.endpoints.rows.items()}
        wanted = directory.claims(tasks.values())
        self._clients.keep_lists(wanted)
        own = [address.ip for address in ingress.addresses]
        elements = {
            **mesh_rules.node_elements(nodes),
            **mesh_rules.task_elements(tasks.values(), engines, directory.ports_with_allowlist()),
            **mesh_rules.own_elements(await self._dataplane.task_addresses(network.id)),
        }
        egress = mesh_rules.egress_table(ingress.devices.values() if egress_hook else ())
        tables, put = self._dataplane.tables, TableKeeper.put
        await tables(put, network.id, egress, mesh_rules.egress_elements(nodes))
        in_router = mesh_rules.router_table(ingress.subnets, own, egress_hook=egress_hook)
        await tables(put, network.id, in_router, elements)
        await self._update_host_table(ingress, tasks.values())
        is_new = ingress.connected is not network
        if is_new or (nodes != ingress.nodes and not egress_hook):
            # Only now that the rules protect the host.
            await self._connect(ingress, None if egress_hook else nodes)
        if is_new:
            log.info("mesh.joined", network=network.id, addresses=list(map(str, ingress.addresses)))
        left = {node.number for node in ingress.nodes} - {node.number for node in nodes}
        await self._forget_nodes(ingress, left)
        ingress.nodes = nodes
        ingress.connected = network
        await self._guard(wanted)
        await self._publish(ingress, tasks, {peer.ip for peer in peers}, engines)
        if is_new:
            self._balancer.add_network(MeshPorts(network.id))

    async def _update_host_table(self, ingress: _Ingress, tasks: Iterable[Endpoint]) -> None:
        subnets, earlier = ingress.subnets, ingress.earlier
        table = mesh_rules.host_table(subnets)
        elements: Elements = {}
        if earlier.exist is not False:
            addresses, now = frozenset(task.ip for task in tasks), asyncio.get_running_loop().time()
            await self._dataplane.run_in(HOST, lambda _: earlier.update(subnets, addresses, now))
            if earlier.exist:
                table, elements = mesh_upgrade.with_marks(table, subnets, addresses)
            else:
                ingress.connected = None  # connect again, without their routes
        await self._dataplane.tables(TableKeeper.put, HOST, table, elements)

    async def _guard(self, wanted: Mapping[PortId, Claim]) -> None:
        """Hold the ports and filter their clients, before anything opens them."""
        claims, before = self._claims, self._claims.wanted
        claims.wanted = set(wanted.values())
        # A new socket beside the relay's would get half of its datagrams.
        added = claims.wanted.difference(before)
        await self._relay.release({claim[:2] for claim in added if claim.protocol == "udp"})
        await self._claim_ports()
        await self._clients.filter_mesh({key: claims.scope(claim) for key, claim in wanted.items()})

    async def _publish(
        self,
        ingress: _Ingress,
        tasks: Mapping[str, Endpoint],
        reachable: set[IPAddress],
        engines: set[IPAddress],
    ) -> None:
        """Pass the backends of published ports to the balancer, except for ports with another use."""
        claims = self._claims
        addresses, ignored = cache(claims.addresses), claims.ignored
        backends = mesh_rules.port_backends(
            tasks,
            reachable=reachable,
            engines=engines,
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
        await self._relay.set_ports(
            *mesh_rules.relayed_ports(backends.values(), restricted, addresses)
        )

    async def _forget_nodes(self, ingress: _Ingress, nodes: Iterable[int]) -> None:
        """Delete connections through nodes that are gone: their clients may use another node."""
        numbers = {mesh_rules.NODE_MARK | number for number in nodes}
        if numbers:
            count = await self._dataplane.run_in(
                ingress.network.id, lambda _: conntrack.delete_marked(numbers)
            )
            log.info("mesh.nodes.removed", nodes=len(numbers), connections=count)

    async def _connect(self, ingress: _Ingress, nodes: frozenset[MeshNode] | None) -> None:
        """Connect the host with the router of the ingress network."""
        network, mtu = ingress.network, ingress.network.mtu or 1450
        router = str(self._routers / names.router_name(network.id))
        versions = sorted({subnet.version for subnet in ingress.subnets})
        earlier = mesh_upgrade.host_objects(ingress.subnets) if ingress.earlier.exist else ()
        await self._dataplane.connect_mesh(
            network.id,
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
