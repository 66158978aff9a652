"""The fabric of a bridged network, which is one Ethernet segment across nodes. Does no I/O.

The router's bridge joins three kinds of ports:

- a veth pair for each container;
- the VXLAN devices, which learn MAC addresses, and flood to every other node;
- the *responder*, which answers ARP and neighbour solicitations for the known addresses.

The last two kinds are isolated from each other, so a frame from a tunnel never enters another one,
and each node answers only its own containers.

The router translates a packet for a virtual address only if it is sent to the router's MAC. The
reply is bridged, and ``br_netfilter`` translates it back on the client's node.

The bridge's own features do not suffice. ``nf_conntrack_bridge`` has no NAT. Sending translated
packets through the bridge would need hairpin mode, which also returns a task's broadcasts to it.
``proxy_arp_wifi`` has no IPv6, and answers from learned entries, which go stale after a move. A
bridge limits its learned entries only since Linux 6.7, and a VXLAN device's limit also refuses the
entries from gossip.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv6Interface
from typing import ClassVar, Final

from agent.dataplane import names
from agent.dataplane.model import DataplaneSettings, LocalEndpoint, OverlayNetwork, RemoteEndpoint
from agent.dataplane.mtu import ETHERNET_MTU, overlay_mtu
from agent.dataplane.plan import bridge_rules
from agent.dataplane.plan.fabric import Fabric
from agent.dataplane.plan.multicast import link_local
from agent.dataplane.plan.objects import (
    Address,
    Bridge,
    BridgeEntry,
    BridgePort,
    FdbEntry,
    FloodEntry,
    KernelObject,
    ProxyNeighbour,
    Responder,
    Route,
    Sysctl,
)
from swarm.contract import LAYER2_OPTION
from swarm.errors import ExhaustedError
from swarm.settings.network_options import Scope
from swarm.util.ip import IPAddress, IPNetwork

MAX_PORTS: Final = 1023
"""Maximum number of ports of a Linux bridge."""

MAX_ENDPOINTS: Final = 1000
"""Maximum number of containers per bridged network and node.

The remaining ports are for the responder and the VXLAN devices, of which each subnet needs one.
"""


class BridgedFabric(Fabric):
    """Switches frames by their MAC address, and floods those that have no known destination."""

    learns: ClassVar = True
    needs_bridge_filter: ClassVar = True
    routes_everything: ClassVar = False
    manages_interfaces: ClassVar = False
    has_one_mtu: ClassVar = True
    scope = Scope.SWARM

    def __init__(
        self, network: OverlayNetwork, settings: DataplaneSettings, mtu: int, *, can_rewrite: bool
    ) -> None:
        self._network = network
        self._settings = settings
        self._mtu = mtu
        engine_mtu = network.mtu or overlay_mtu(ETHERNET_MTU, 4, network.encrypted)
        self._lowered_mtu = mtu if can_rewrite and mtu < engine_mtu else None
        self._mac = names.router_mac(network.id)
        # Containers that act as routers often take fe80::1.
        self._link_local = IPv6Interface((link_local(self._mac), 64))
        self._first_vni = network.vni_of(network.subnets[0])
        self._endpoint_count = 0

    def check_capacity(self) -> None:
        limit = min(MAX_ENDPOINTS, MAX_PORTS - len(self._network.vnis) - 1)
        if self._endpoint_count >= limit:
            raise ExhaustedError(
                f"bridged network {self._network.name} is limited to {limit} containers on each "
                f"node: use another node, or a network without --opt {LAYER2_OPTION}"
            )

    def add(self, endpoint: LocalEndpoint) -> None:  # noqa: ARG002
        self._endpoint_count += 1

    def remove(self, endpoint: LocalEndpoint) -> None:  # noqa: ARG002
        self._endpoint_count -= 1

    def receivers(self, version: int) -> int:  # noqa: ARG002
        return self._endpoint_count

    def needs(self, subject: object) -> bool:
        devices = {names.BRIDGE, names.RESPONDER}
        return subject in {*devices, self._mac, names.DEFAULT_MAC, self._link_local.ip}

    def router_objects(self) -> Iterator[KernelObject]:
        yield from bridge_rules.tables(self._mac, self._network.options.rate, self._lowered_mtu)
        yield Sysctl(path="net/bridge/bridge-nf-call-arptables", value="0")
        yield Bridge(ifname=names.BRIDGE, mac=self._mac, mtu=self._mtu)
        # Clients of virtual addresses may have any address. Liveness probes use ARP.
        for key in ("rp_filter", "proxy_arp", "arp_ignore"):
            path = f"net/ipv4/conf/{names.BRIDGE}/{key}"
            yield Sysctl(path=path, value="0", ifname=names.BRIDGE)
        if self._network.has_ipv6:
            yield Address(ifname=names.BRIDGE, address=self._link_local)
        yield Responder(ifname=names.RESPONDER, mtu=self._mtu)
        yield BridgePort(ifname=names.RESPONDER, isolated=True, learns=False)
        for device in self._network.devices:
            yield BridgePort(ifname=device, isolated=True)
            # All routers have the same MAC. A device drops frames from a MAC that has a permanent
            # entry for another node than their sender.
            yield FdbEntry(ifname=device, mac=self._mac, vtep=self._settings.vtep)
        for subnet in self._network.subnets:
            yield Route(target=subnet.cidr, kind="unicast", ifname=names.BRIDGE)
            yield from _known_address(subnet.gateway, self._mac)

    def endpoint_objects(self, endpoint: LocalEndpoint) -> Iterator[KernelObject]:
        port = names.port_name(endpoint.id)
        yield BridgePort(ifname=port)
        yield from _known_mac(endpoint.mac, port)
        for address in endpoint.addresses:
            yield from _known_address(address.ip, endpoint.mac)
            yield bridge_rules.local_address(endpoint.mac, address.ip)

    def container_routes(self, endpoint: LocalEndpoint) -> Iterator[tuple[IPNetwork, None]]:
        """Yield on-link routes to the subnets in which the endpoint has no address."""
        versions = {address.version for address in endpoint.addresses}
        own = {address.network for address in endpoint.addresses}
        for subnet in self._network.subnets:
            if subnet.cidr.version in versions and subnet.cidr not in own:
                yield subnet.cidr, None

    def remote_objects(self, endpoint: RemoteEndpoint, device: str) -> Iterator[KernelObject]:
        yield from _known_address(endpoint.ip, endpoint.mac)
        if endpoint.ip.version == 4:  # its IPv6 address has the same MAC, but maybe another device
            yield from _known_mac(endpoint.mac, device)
            if not endpoint.mtu_limit:
                yield bridge_rules.own_mtu(endpoint.mac)

    def node_objects(self, endpoints: Iterable[RemoteEndpoint]) -> Iterator[KernelObject]:
        """Yield the flood entries, and the MACs from which other routers send balanced packets.

        One copy reaches all containers of our nodes. Docker engines have a bridge for each subnet.
        """
        routers = set()
        targets = set()
        for endpoint in endpoints:
            subnet = None if endpoint.answers_probes else self._network.subnet_of(endpoint.ip)
            vni = self._first_vni if subnet is None else self._network.vni_of(subnet)
            targets.add((vni, endpoint.vtep))
            routers.add((endpoint.vtep, endpoint.mtu_limit))
        for vni, vtep in targets:
            yield FloodEntry(ifname=self._network.device(vni), vtep=vtep, mac=names.DEFAULT_MAC)
        for vtep, mtu_limit in routers:
            for vni in self._network.vnis:
                mac = names.vxlan_mac(vtep, vni)
                yield bridge_rules.known_mac(mac)
                if not mtu_limit:
                    yield bridge_rules.own_mtu(mac)

    def service_objects(
        self, vips: Iterable[IPAddress], *, has_any: bool
    ) -> Iterator[KernelObject]:
        # Without services, bridged packets skip the IP hooks.
        for program, is_used in (("iptables", True), ("ip6tables", self._network.has_ipv6)):
            value = str(int(has_any and is_used))
            yield Sysctl(path=f"net/bridge/bridge-nf-call-{program}", value=value)
        for ip in vips:
            yield from _known_address(ip, self._mac)
            yield bridge_rules.virtual_address(ip)


def _known_address(ip: IPAddress, mac: str) -> Iterator[KernelObject]:
    """Yield the objects with which an address is resolved on this node."""
    yield ProxyNeighbour(ifname=names.RESPONDER, ip=ip, mac=mac)
    yield bridge_rules.known_address(ip)


def _known_mac(mac: str, port: str) -> Iterator[KernelObject]:
    """Yield the objects with which frames for a MAC need neither learning nor flooding."""
    yield BridgeEntry(ifname=port, mac=mac)
    yield bridge_rules.known_mac(mac)
