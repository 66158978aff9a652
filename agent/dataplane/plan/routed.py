"""The fabric of a routed network, in which the router forwards every packet. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import ClassVar

from agent.dataplane import names
from agent.dataplane.model import LocalEndpoint, OverlayNetwork, RemoteEndpoint
from agent.dataplane.plan import firewall
from agent.dataplane.plan.fabric import Fabric
from agent.dataplane.plan.multicast import Multicast, require_unused
from agent.dataplane.plan.objects import Address, KernelObject, Route
from swarm.util.ip import IPAddress, IPNetwork


class RoutedFabric(Fabric):
    """Answers ARP with the router's MAC, checks source addresses, and copies multicast.

    It keeps the TTL if ``can_rewrite`` says that nftables may write to packet headers.

    Raises:
        HostError: the network requests multicast, but not ``can_copy`` (the kernel lacks it).
    """

    routes_everything: ClassVar = True
    manages_interfaces: ClassVar = True
    has_one_mtu: ClassVar = False
    port_sysctls: ClassVar = {
        "ipv4/conf/{}/proxy_arp": "1",
        "ipv4/conf/{}/rp_filter": "1",  # Drop forged source addresses.
        "ipv4/neigh/{}/proxy_delay": "0",  # 0.8 s by default
    }

    def __init__(self, network: OverlayNetwork, *, can_copy: bool, can_rewrite: bool) -> None:
        if not can_copy:
            require_unused(network)
        self._network = network
        # The clients of the routing mesh are not neighbours, so its packets are spared those rules.
        self._keeps_ttl = can_rewrite and not network.ingress
        self._multicast = Multicast(network, supported=can_copy)
        self.scope = self._multicast.scope

    def check_capacity(self) -> None:
        """Do nothing, because a router has no limit on its ports."""

    def add(self, endpoint: LocalEndpoint) -> None:
        self._multicast.add(endpoint)

    def remove(self, endpoint: LocalEndpoint) -> None:
        self._multicast.remove(endpoint)

    def receivers(self, version: int) -> int:
        return self._multicast.receivers(version)

    def needs(self, subject: object) -> bool:
        return self._multicast.needs(subject)

    def router_objects(self) -> Iterator[KernelObject]:
        for subnet in self._network.subnets:
            yield firewall.local_address(subnet.gateway)
            # Packets to unknown addresses fail at once.
            yield Route(target=subnet.cidr, kind="unreachable")
        devices = self._network.devices
        versions = {subnet.cidr.version for subnet in self._network.subnets}
        yield from firewall.router_tables(devices, keep_ttl=versions if self._keeps_ttl else ())
        yield from self._multicast.router_objects()

    def endpoint_objects(self, endpoint: LocalEndpoint) -> Iterator[KernelObject]:
        if any(address.version == 6 for address in endpoint.addresses):
            yield Address(ifname=names.port_name(endpoint.id), address=names.ROUTER_LINK_LOCAL)
        yield firewall.accepted_mac(endpoint.mac)
        for address in endpoint.addresses:
            yield firewall.local_address(address.ip)
        yield from self._multicast.endpoint_objects(endpoint)

    def shared_objects(self, endpoint: LocalEndpoint) -> Iterator[KernelObject]:
        return self._multicast.links_around(endpoint)

    def container_routes(self, endpoint: LocalEndpoint) -> Iterator[tuple[IPNetwork, IPAddress]]:
        """Yield the routes of a container to the network's subnets.

        In IPv4 its own subnet is on the link, where the router answers ARP requests, and the others
        are behind the gateway. In IPv6 all are behind the router's link-local address.
        """
        subnets = (self._network.subnet_of(address.ip) for address in endpoint.addresses)
        own = {subnet.cidr: subnet for subnet in subnets if subnet is not None}
        hops = {cidr.version: subnet.gateway for cidr, subnet in own.items()}
        for cidr in (subnet.cidr for subnet in self._network.subnets):
            if cidr.version == 6 and 6 in hops:
                yield cidr, names.ROUTER_LINK_LOCAL.ip
            elif cidr.version == 4 and 4 in hops and cidr not in own:
                yield cidr, hops[4]

    def node_objects(self, endpoints: Iterable[RemoteEndpoint]) -> Iterator[KernelObject]:
        return self._multicast.flood_entries(endpoint.vtep for endpoint in endpoints)
