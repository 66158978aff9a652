"""The fabric of a bridged network, which is one Ethernet segment across nodes. Does no I/O.

The router's bridge joins three kinds of ports:

- a veth pair for each container;
- the VXLAN devices, which learn MAC addresses, and flood to every other node;
- the *responder*, which answers ARP and neighbour solicitations for the known addresses.

The last two kinds are isolated from each other, so a frame from a tunnel never enters another one,
and each node answers only its own containers.

The router itself forwards only packets for virtual addresses. Their replies are bridged, and
``br_netfilter`` translates them back on the client's node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar, Final

from agent.dataplane import names
from agent.dataplane.model import DataplaneSettings, LocalEndpoint, OverlayNetwork, RemoteEndpoint
from agent.dataplane.plan import bridge_rules
from agent.dataplane.plan.fabric import Fabric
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
    scope = Scope.SWARM

    def __init__(self, network: OverlayNetwork, settings: DataplaneSettings, mtu: int) -> None:
        self._network = network
        self._settings = settings
        self._mtu = mtu
        self._mac = names.router_mac(network.id)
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
        return subject in {*devices, self._mac, names.DEFAULT_MAC, names.ROUTER_LINK_LOCAL.ip}

    def router_objects(self) -> Iterator[KernelObject]:
        yield from bridge_rules.tables(self._mac, self._network.options.rate)
        yield Sysctl(path="net/bridge/bridge-nf-call-arptables", value="0")
        yield Bridge(ifname=names.BRIDGE, mac=self._mac, mtu=self._mtu)
        # Clients of virtual addresses may have any address. Liveness probes use ARP.
        for key in ("rp_filter", "proxy_arp", "arp_ignore"):
            path = f"net/ipv4/conf/{names.BRIDGE}/{key}"
            yield Sysctl(path=path, value="0", ifname=names.BRIDGE)
        if self._network.has_ipv6:
            yield Address(ifname=names.BRIDGE, address=names.ROUTER_LINK_LOCAL)
        yield Responder(ifname=names.RESPONDER, mtu=self._mtu)
        yield BridgePort(ifname=names.RESPONDER, isolated=True, learns=False)
        for device in map(names.vxlan_name, self._network.vnis):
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

    def container_routes(self, endpoint: LocalEndpoint) -> Iterator[tuple[IPNetwork, None]]:
        """Yield routes that put all subnets on the link. The kernel adds the own IPv4 subnet's."""
        versions = {address.version for address in endpoint.addresses}
        own = {address.network for address in endpoint.addresses if address.version == 4}
        for subnet in self._network.subnets:
            if subnet.cidr.version in versions and subnet.cidr not in own:
                yield subnet.cidr, None

    def remote_objects(self, endpoint: RemoteEndpoint, device: str) -> Iterator[KernelObject]:
        yield from _known_address(endpoint.ip, endpoint.mac)
        if endpoint.ip.version == 4:  # its IPv6 address has the same MAC, but maybe another device
            yield from _known_mac(endpoint.mac, device)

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
            routers.add(endpoint.vtep)
        for vni, vtep in targets:
            yield FloodEntry(ifname=names.vxlan_name(vni), vtep=vtep, mac=names.DEFAULT_MAC)
        for vtep in routers:
            for vni in self._network.vnis:
                yield bridge_rules.known_mac(names.vxlan_mac(vtep, vni))

    def service_objects(
        self, vips: Iterable[IPAddress], *, has_any: bool
    ) -> Iterator[KernelObject]:
        # Without services, bridged packets skip the IP hooks.
        for program, is_used in (("iptables", True), ("ip6tables", self._network.has_ipv6)):
            value = str(int(has_any and is_used))
            yield Sysctl(path=f"net/bridge/bridge-nf-call-{program}", value=value)
        for ip in vips:
            yield from _known_address(ip, self._mac)


def _known_address(ip: IPAddress, mac: str) -> Iterator[KernelObject]:
    """Yield the objects with which an address is resolved on this node."""
    yield ProxyNeighbour(ifname=names.RESPONDER, ip=ip, mac=mac)
    yield bridge_rules.known_address(ip)


def _known_mac(mac: str, port: str) -> Iterator[KernelObject]:
    """Yield the objects with which frames for a MAC need neither learning nor flooding."""
    yield BridgeEntry(ifname=port, mac=mac)
    yield bridge_rules.known_mac(mac)
