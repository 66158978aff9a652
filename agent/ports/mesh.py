"""The routing mesh: ports of services that are published on every node ("ingress" in Docker).

Every node with an address on the ingress network takes part, whether it runs tasks or not. Nodes
that run this agent recognize each other by a peer record on that network: it has the node's ingress
address, and the MAC of its VXLAN device there.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path
from typing import Final

import structlog

from agent.balancer.balancer import RETRY_DELAY, Balancer, MeshPorts
from agent.balancer.rules import PUBLISHED_PORTS
from agent.dataplane import Dataplane, names
from agent.dataplane.kernel.features import has_egress_hook
from agent.dataplane.model import OverlayNetwork
from agent.endpoints import EndpointTable
from agent.gossip.records import PeerRecord
from agent.lifecycle.supervision import RetryLoop
from agent.linux import conntrack
from agent.nft import Elements
from agent.nft.writer import TableWriter
from agent.places import HOST
from agent.ports import mesh_links, mesh_rules
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.claims import Port
from agent.ports.held_ports import HeldPorts
from agent.ports.host_listeners import INTERVAL, POLL
from agent.ports.mesh_members import BATCH, NODES, MeshMembers
from agent.ports.mesh_rules import MeshNode
from agent.ports.owners import PortOwners
from agent.watched import next_poll
from swarm.errors import HostError, NotFoundError, SwarmError
from swarm.reports.problems import Problem
from swarm.util.ip import IPAddress, IPNetwork

_OWN_ADDRESSES: Final = "own"
"""The name of the part of the router's elements that has the local tasks' other addresses."""

log = structlog.get_logger(component="mesh")


@dataclass(slots=True)
class _RouterElements:
    """The set elements of the ingress router's table, in parts that change separately.

    Attributes:
        parts: the wanted elements.
        replaced: the kernel's version of each changed part, or None if its table is unknown.
    """

    parts: dict[Hashable, Elements] = field(default_factory=dict)
    replaced: dict[Hashable, Elements] | None = None

    def put(self, name: Hashable, elements: Elements) -> None:
        before = self.parts.pop(name, {})
        if elements:
            self.parts[name] = elements
        if elements != before and self.replaced is not None:
            self.replaced.setdefault(name, before)


@dataclass(slots=True, kw_only=True)
class _Ingress:
    """This node's state on the ingress network.

    Attributes:
        addresses: this node's ingress addresses, IPv4 first.
        endpoints: the network's tasks and nodes.
        members: the state of ``endpoints`` that the current update works with.
        elements: the contents of the router's table.
        has_stale_addresses: whether the local tasks' addresses must be read again.
        has_egress_hook: whether the kernel has the nftables egress hook.
        connected: the version of the network for which the host is linked to the router.
        nodes: the other nodes that are configured in the router.
    """

    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    endpoints: EndpointTable
    members: MeshMembers
    elements: _RouterElements = field(default_factory=_RouterElements)
    has_stale_addresses: bool = True
    has_egress_hook: bool = False
    connected: OverlayNetwork | None = None
    nodes: frozenset[MeshNode] = frozenset()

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
            position: self.network.device(subnet.vni)
            for position, subnet in enumerate(self.network.subnets)
            if subnet.vni is not None
        }

    @property
    def subnets(self) -> list[IPNetwork]:
        return [subnet.cidr for subnet in self.network.subnets]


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
        taken: Callable[[str, int], bool],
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
        self._next_poll = 0.0

    def join(
        self, endpoints: EndpointTable, addresses: Sequence[IPv4Interface | IPv6Interface]
    ) -> None:
        """Join the ingress network, whose router must already exist.

        ``addresses`` are this node's addresses on that network, IPv4 first.
        """
        members = MeshMembers(endpoints)
        ingress = _Ingress(addresses=tuple(addresses), endpoints=endpoints, members=members)
        self._ingress = ingress

        def task_changed(key: str, _: object) -> None:
            if self._ingress is ingress:
                members.task_changed(key)
                self.updates.set()

        def addresses_changed(changed: Iterable[IPAddress]) -> None:
            if self._ingress is ingress:
                members.addresses_changed(changed)
                self.updates.set()

        endpoints.watch(task_changed)
        endpoints.watch_members(addresses_changed)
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

    def contested_ports(self) -> list[Port]:
        """Return the published ports that are already in use on this host."""
        return sorted(self._ports.contested())

    def warnings(self) -> Iterator[Problem]:
        """Yield a problem for each published port that is already in use on this host."""
        for protocol, number in self.contested_ports():
            yield Problem(
                text=f"another program uses published port {number}/{protocol}, so clients that"
                " connect to it here do not reach the service",
                remedy="publish another port, or stop the"
                " container that publishes it ('docker ps', 'swarm process ps') or the program that"
                f" listens on it ('ss -lnp --{protocol} sport {number}')",
            )

    async def run(self) -> None:
        """Write changes to the kernel until cancelled. Tables and links remain afterwards."""
        self._balancer.host_addresses.watch(self._addresses_changed)
        self._clients.watch(self._directory_changed)
        self._clients.update_mesh = self.update
        self._dataplane.watch_drift(self._repaired)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._ports.relay.run())
            group.create_task(self._wait_for_ports())
            await self.updates.run(self.update)

    def _addresses_changed(self) -> None:
        self._ports.addresses_changed()
        self.updates.set()

    def _repaired(self) -> None:
        """Read the tasks' addresses again, because one may have been missing at the last poll."""
        if self._ingress is not None:
            self._ingress.has_stale_addresses = True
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
        router, and a port's allowlist must be installed before the port opens. A step does
        nothing unless its inputs have changed.
        """
        await self._collect_changes(ingress)
        network = ingress.members.network
        now = asyncio.get_running_loop().time()
        is_poll_due = now >= self._next_poll
        if ingress.connected is not network:
            ingress.has_egress_hook = await self._dataplane.run_in(
                HOST, lambda _: has_egress_hook()
            )
            ingress.elements.replaced = None
        if ingress.has_stale_addresses or is_poll_due:  # a task can also change its own addresses
            await self._read_task_addresses(ingress)
        await self._update_router_tables(ingress)
        await self._update_host_table(ingress)
        is_new_link = await self._update_link(ingress)
        await self._update_nodes(ingress, ingress.members.nodes)
        if is_poll_due:
            self._next_poll = now + INTERVAL
        await self._ports.update(MeshPorts(network.id), poll=is_poll_due)
        if is_new_link:
            self._balancer.add_network(MeshPorts(network.id))

    async def _read_task_addresses(self, ingress: _Ingress) -> None:
        ingress.has_stale_addresses = False  # a repair may set it again meanwhile
        try:
            addresses = await self._dataplane.task_addresses(ingress.members.network.id)
        except SwarmError:
            ingress.has_stale_addresses = True
            raise
        ingress.elements.put(_OWN_ADDRESSES, mesh_rules.own_elements(addresses))

    async def _collect_changes(self, ingress: _Ingress) -> None:
        """Turn the changes of nodes, tasks and ports into the inputs of the other steps."""
        directory = self._clients.directory
        steps = ingress.members.changes(directory.services, needs_description=directory.is_required)
        for change in steps:
            for service_id, claims in change.claims.items():
                self._ports.set_claims(service_id, claims)
            for key, backends in change.backends.items():
                self._ports.set_backends(key, backends)
            for name, elements in change.elements.items():
                ingress.elements.put(name, elements)
            ingress.has_stale_addresses |= change.is_local
            if len(change.backends) == BATCH:
                await asyncio.sleep(0)

    async def _update_router_tables(self, ingress: _Ingress) -> None:
        parts = ingress.elements.parts
        changed = ingress.elements.replaced
        if changed == {}:
            return
        ingress.elements.replaced = None  # until the kernel has answered
        network_id = ingress.network.id
        if changed is None or NODES in changed:
            devices = ingress.devices.values() if ingress.has_egress_hook else ()
            egress_table = mesh_rules.egress_table(devices)
            macs = mesh_rules.egress_elements(ingress.members.nodes)
            await self._dataplane.tables(TableWriter.put, network_id, egress_table, macs)
        addresses = [address.ip for address in ingress.addresses]
        table = mesh_rules.router_table(
            ingress.subnets, addresses, egress_hook=ingress.has_egress_hook
        )
        elements = mesh_rules.merged(parts.get(name, {}) for name in changed or parts)
        replaced = None if changed is None else mesh_rules.merged(changed.values())
        await self._dataplane.tables(TableWriter.put, network_id, table, elements, replaced)
        ingress.elements.replaced = {}

    async def _update_link(self, ingress: _Ingress) -> bool:
        """Link the host to the ingress router if necessary, and return whether the link is new."""
        network = ingress.members.network
        is_new = ingress.connected is not network
        # Without the egress hook, each node needs its own route for replies.
        routed_nodes = None if ingress.has_egress_hook else ingress.members.nodes
        has_stale_routes = routed_nodes is not None and routed_nodes != ingress.nodes
        if is_new or has_stale_routes:
            await self._connect(ingress, routed_nodes)
        if is_new:
            addresses = [str(address) for address in ingress.addresses]
            log.info("mesh.joined", network=network.id, addresses=addresses)
        ingress.connected = network
        return is_new

    async def _update_host_table(self, ingress: _Ingress) -> None:
        if ingress.connected is not ingress.members.network:
            table = mesh_rules.host_table(ingress.subnets)
            await self._dataplane.tables(TableWriter.put, HOST, table, {})

    async def _update_nodes(self, ingress: _Ingress, nodes: frozenset[MeshNode]) -> None:
        """Record the current nodes, and delete the flows that came through departed ones.

        Their clients can then use another node. Established connections stay, because their node
        may return, and this one cannot tell their clients otherwise.
        """
        if nodes is ingress.nodes:
            return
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
        await self._dataplane.connect_mesh(
            network.id,
            ingress.addresses[0].ip,
            mesh_links.host_end(ingress.subnets, mtu, router),
            mesh_links.router_end(ingress.devices, mtu, versions, nodes),
        )
        await self._dataplane.change_vips(network.id, [own.ip for own in ingress.addresses], ())
        self._balancer.start_ports()

    async def _disconnect(self) -> None:
        await self._dataplane.disconnect_mesh()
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
