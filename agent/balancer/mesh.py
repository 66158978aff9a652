"""The routing mesh: ports of services that are published on every node ("ingress" in Docker).

Every node with an address on the ingress network takes part, whether it runs tasks or not. Nodes that run
this agent recognize each other by a peer record on that network: it has the node's ingress address, and
the MAC of its VXLAN device there.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import structlog

from agent.balancer import mesh_links, mesh_rules
from agent.balancer.backends import LINGER, Backend, PublishedPort
from agent.balancer.balancer import CHECK_INTERVAL, HOST, RETRY_DELAY, Balancer
from agent.balancer.host_listeners import HostListeners
from agent.balancer.mesh_rules import MACS, IngressTask, MeshNode
from agent.balancer.nft_tables import Elements, delete_commands, element_commands
from agent.balancer.rules import PUBLISHED_PORTS
from agent.dataplane import Dataplane, names
from agent.dataplane.model import OverlayNetwork, RemoteEndpoint
from agent.gossip.records import EndpointRecord, PeerRecord
from swarm.errors import HostError, NotFoundError, SwarmError
from swarm.ip import IPAddress
from swarm.linux import conntrack
from swarm.linux.nftables import Nftables
from swarm.linux.sockets import listeners

log = structlog.get_logger(component="mesh")


@dataclass(slots=True, kw_only=True)
class _Ingress:
    """The ingress network.

    Attributes:
        network: as the data plane has it.
        addresses: of this node, IPv4 first.
        peers: returns the remote endpoints.
        tasks: by key.
        published: the backends that the balancer has, by key.
        ignored: ports in records that have another use on this host.
        elements: what the tables in the router contain; None: they have to be created.
    """

    network: OverlayNetwork
    addresses: tuple[IPv4Interface | IPv6Interface, ...]
    peers: Callable[[], Iterable[RemoteEndpoint]]
    tasks: dict[str, IngressTask] = field(default_factory=dict)
    published: dict[str, Backend] = field(default_factory=dict)
    ignored: frozenset[tuple[str, int]] = frozenset()
    elements: Elements | None = None

    @property
    def vni(self) -> int:
        """The VNI of the subnet that has this node's address."""
        subnet = self.network.subnet_of(self.addresses[0].ip)
        if subnet is None:
            raise HostError(f"{self.addresses[0]} is in no subnet of the ingress network")
        return self.network.vni_of(subnet)

    @property
    def devices(self) -> dict[int, str]:
        """The VXLAN device of each subnet that has its own, by the subnet's position."""
        return {
            position: names.vxlan_name(subnet.vni)
            for position, subnet in enumerate(self.network.subnets)
            if subnet.vni is not None
        }

    def create_commands(self) -> list[str]:
        return mesh_rules.create(
            [subnet.cidr for subnet in self.network.subnets],
            [address.ip for address in self.addresses],
            self.devices.values(),
        )

    def nodes(self, peers: Iterable[RemoteEndpoint]) -> Iterator[MeshNode]:
        """Yield the other nodes that run this agent."""
        for peer in peers:
            subnet = self.network.subnet_of(peer.ip)
            if subnet is None or peer.mac != names.vxlan_mac(
                peer.vtep, self.network.vni_of(subnet)
            ):
                continue
            yield MeshNode(
                vtep=peer.vtep,
                number=mesh_rules.node_number(peer.ip, self.network.subnets.index(subnet)),
                mac=peer.mac,
                macs=tuple(names.vxlan_mac(peer.vtep, vni) for vni in sorted(self.network.vnis)),
            )


class RoutingMesh:
    """Publishes ports of services on this node.

    Args:
        dataplane: has the router of the ingress network.
        balancer: distributes connections to the ports.
        routers: directory of the routers' network namespaces.
        vtep: this node's tunnel address.
        taken: returns whether a port (protocol, number) is published on this host only.
        check_interval: seconds between two checks for changes by others.
    """

    def __init__(
        self,
        dataplane: Dataplane,
        balancer: Balancer,
        *,
        routers: Path,
        vtep: IPAddress,
        taken: Callable[[str, int], bool] = lambda _, __: False,
        check_interval: float = CHECK_INTERVAL,
    ) -> None:
        self._dataplane = dataplane
        self._balancer = balancer
        self._routers = routers
        self._vtep = vtep
        self._taken = taken
        self._listeners = HostListeners()
        self._check_interval = check_interval
        self._ingress: _Ingress | None = None
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()  # held while the kernel is changed

    def join(
        self,
        network: OverlayNetwork,
        addresses: Sequence[IPv4Interface | IPv6Interface],
        peers: Callable[[], Iterable[RemoteEndpoint]],
    ) -> None:
        """Take part in the ingress network, whose router exists.

        Args:
            network: the ingress network.
            addresses: of this node, IPv4 first.
            peers: returns the remote endpoints.
        """
        self._ingress = _Ingress(network=network, addresses=tuple(addresses), peers=peers)
        self._wake.set()

    def network_changed(self, network: OverlayNetwork) -> None:
        """Adapt to further subnets of the ingress network."""
        if (ingress := self._edit(network.id)) is not None:
            ingress.network, ingress.elements = network, None

    async def leave(self) -> None:
        """Remove the services' ports from this host: it is no longer on the ingress network."""
        async with self._lock:
            ingress, self._ingress = self._ingress, None
            if ingress is None:
                return
            for key in ingress.published:
                self._balancer.remove_backend(HOST, key)
            await self._dataplane.run_in_router(HOST, lambda _: mesh_links.disconnect_host())
        log.info("mesh.left", network=ingress.network.id)

    def peer_record(self) -> tuple[str, str, bytes] | None:
        """Return network id, key and value of the peer record by which others recognize this node."""
        ingress = self._ingress
        if ingress is None:
            return None
        key = hashlib.sha256(f"ingress {self._vtep} {ingress.network.id}".encode()).hexdigest()
        record = PeerRecord(
            endpoint_ip=str(ingress.addresses[0]),
            endpoint_mac=names.vxlan_mac(self._vtep, ingress.vni),
            tunnel_endpoint_ip=str(self._vtep),
        )
        return ingress.network.id, key, record.encode()

    def put_endpoint(
        self,
        network_id: str,
        key: str,
        record: EndpointRecord,
        *,
        local: bool,
        silent: bool = False,
    ) -> None:
        """Add or replace an endpoint, if it is on the ingress network.

        It is on this node (``local``), or on one that may not respond (``silent``).
        """
        ingress = self._edit(network_id)
        if ingress is not None:
            before = ingress.tasks.get(key)
            # After a restart, this node's own records also return from gossip.
            local = local or (before is not None and before.local)
            ingress.tasks[key] = IngressTask(record=record, local=local, silent=silent)

    def remove_endpoint(self, network_id: str, key: str) -> None:
        """Remove an endpoint, if there is one with this key."""
        ingress = self._edit(network_id)
        if ingress is not None:
            ingress.tasks.pop(key, None)

    def peers_changed(self, network_id: str) -> None:
        """Look at the remote endpoints again, if this is the ingress network."""
        self._edit(network_id)

    def _edit(self, network_id: str) -> _Ingress | None:
        """Return the ingress network, which is about to change, if it has this id."""
        if self._ingress is None or self._ingress.network.id != network_id:
            return None
        self._wake.set()
        return self._ingress

    async def run(self) -> None:
        """Write changes into the kernel until cancelled; tables and links stay."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._check_interval):
                    await self._wake.wait()
            unchanged = not self._wake.is_set()
            self._wake.clear()
            try:
                async with self._lock:
                    if self._ingress is not None:
                        await self._update(self._ingress, check=unchanged)
            except NotFoundError:
                continue  # the network was removed
            except SwarmError as error:
                log.warning("mesh.failed", reason=str(error))
                if self._ingress is not None:
                    self._ingress.elements = None
                await asyncio.sleep(RETRY_DELAY)
                self._wake.set()

    async def _update(self, ingress: _Ingress, *, check: bool) -> None:
        """Write the tables of the router, and pass the backends of published ports to the balancer.

        With ``check``, tables that somebody else has changed are created again.
        """
        before = ingress.elements
        if check and before is not None:
            commands = ingress.create_commands()
            if await self._balancer.has_drifted(ingress.network.id, commands, before):
                before = None
        peers = list(ingress.peers())
        nodes = list(ingress.nodes(peers))
        vteps = {node.vtep for node in nodes}
        engines = {peer.ip for peer in peers if peer.vtep not in vteps}
        elements = {
            **mesh_rules.node_elements(nodes),
            **mesh_rules.task_elements(ingress.tasks.values(), engines),
        }
        commands = ingress.create_commands() if before is None else []
        commands += element_commands(before or {}, elements)
        if commands:
            text = "\n".join(commands)
            await self._dataplane.run_in_router(ingress.network.id, lambda nft: nft.run(text))
        if before is None:
            await self._connect(ingress)  # now that the rules protect the host
        else:
            await self._forget_nodes(ingress, before[MACS].keys() - elements[MACS].keys())
        ingress.elements = elements
        await self._publish(ingress, {peer.ip for peer in peers}, engines)

    async def _publish(
        self, ingress: _Ingress, reachable: set[IPAddress], engines: set[IPAddress]
    ) -> None:
        """Pass the backends of published ports to the balancer, except for ports with another use."""
        found = await self._dataplane.run_in_router(HOST, lambda _: tuple(listeners()))
        programs = [each for each in found if not self._taken(each.protocol, each.port)]
        self._listeners.update(programs, asyncio.get_running_loop().time())
        ignored = set[tuple[str, int]]()

        def taken(protocol: str, number: int) -> bool:
            if (protocol, number) not in self._listeners and not self._taken(protocol, number):
                return False
            ignored.add((protocol, number))
            return True

        backends = mesh_rules.port_backends(
            ingress.tasks, reachable=reachable, engines=engines, taken=taken
        )
        for protocol, number in ignored - ingress.ignored:
            log.warning("mesh.port.in_use", port=number, protocol=protocol)
        for key in ingress.published.keys() - backends.keys():
            port = ingress.published[key].frontend
            in_use = isinstance(port, PublishedPort) and (port.protocol, port.number) in ignored
            # The host's own program must not be refused.
            self._balancer.remove_backend(HOST, key, linger=0.0 if in_use else LINGER)
        for key, backend in backends.items():
            self._balancer.put_backend(HOST, key, backend)
        ingress.published, ingress.ignored = backends, frozenset(ignored)

    async def _forget_nodes(self, ingress: _Ingress, marks: Iterable[str]) -> None:
        """Delete connections through nodes that are gone: their clients may use another node."""
        numbers = set(map(int, marks))
        if numbers:
            count = await self._dataplane.run_in_router(
                ingress.network.id, lambda _: conntrack.delete_marked(numbers)
            )
            log.info("mesh.nodes.removed", nodes=len(numbers), connections=count)

    async def _connect(self, ingress: _Ingress) -> None:
        """Connect the host with the router of the ingress network."""
        network, mtu = ingress.network, ingress.network.mtu or 1450
        router = self._routers / names.router_name(network.id)
        subnets = [subnet.cidr for subnet in network.subnets]
        versions = sorted({subnet.version for subnet in subnets})

        await self._dataplane.enable_forwarding(versions)
        await self._dataplane.run_in_router(
            HOST, lambda _: mesh_links.connect_host(router, subnets, mtu)
        )
        await self._dataplane.run_in_router(
            network.id, lambda _: mesh_links.connect_router(ingress.devices, mtu, versions)
        )
        own = tuple(address.ip for address in ingress.addresses)
        await self._dataplane.change_vips(network.id, own, ())
        self._balancer.start_ports()
        log.info("mesh.joined", network=network.id, addresses=list(map(str, own)))

    async def destroy(self) -> None:
        """Remove everything from the host, because this node leaves the cluster."""
        self._ingress = None
        self._balancer.stop_ports()

        def destroy(nft: Nftables) -> None:
            mesh_links.disconnect_host()
            nft.run("\n".join(delete_commands(PUBLISHED_PORTS.table)))

        await self._dataplane.run_in_router(HOST, destroy)
        await self._dataplane.disable_forwarding()
