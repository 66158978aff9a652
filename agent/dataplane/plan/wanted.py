"""Tracks a network's endpoints and derives its kernel objects from them, without I/O.

IPv4 and IPv6 share all code paths; only the objects differ.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from agent.dataplane import names
from agent.dataplane.model import (
    DataplaneSettings,
    LocalEndpoint,
    OverlayNetwork,
    OverlaySubnet,
    ReconcileFailure,
    RemoteEndpoint,
)
from agent.dataplane.plan import gateways
from agent.dataplane.plan.bridged import BridgedFabric
from agent.dataplane.plan.fabric import Fabric
from agent.dataplane.plan.objects import (
    Address,
    ChecksumOffload,
    ContainerInterface,
    FdbEntry,
    KernelObject,
    Key,
    Neighbour,
    Route,
    ScopeState,
    Sysctl,
    VethPort,
    VxlanDevice,
    container_link,
    host_network,
    keyed,
)
from agent.dataplane.plan.peers import Peers
from agent.dataplane.plan.routed import RoutedFabric
from agent.dataplane.plan.timeouts import TCP_SYSCTLS, UDP_SYSCTLS
from swarm.errors import ConflictError, InvalidArgumentError, NotFoundError
from swarm.reports.mesh import HOST_ADDRESSES
from swarm.util.ip import IPAddress, IPNetwork

_SYSCTLS: Final = (
    ("net/ipv4/ip_forward", "1"),
    # Packets only pass through a router, so looking for a local socket first is wasted time.
    ("net/ipv4/ip_early_demux", "0"),
    # A redirect would tell a container that the other one is on its own link.
    ("net/ipv4/conf/all/send_redirects", "0"),
    ("net/ipv4/conf/default/send_redirects", "0"),
    ("net/ipv4/conf/all/accept_redirects", "0"),
    # The kernel uses the larger value of "all" and the interface: 0 here, 1 on each port.
    ("net/ipv4/conf/all/rp_filter", "0"),
    *((path, str(seconds)) for path, seconds in (*TCP_SYSCTLS, *UDP_SYSCTLS)),
    # A late or reordered segment would otherwise pass untranslated, and make its receiver reset the
    # connection.
    ("net/netfilter/nf_conntrack_tcp_be_liberal", "1"),
)
_ARP_RESTRICTIONS: Final = ("arp_ignore", "arp_filter")
"""Sysctls that a router inherits from a hardened host, and turns off.

It must answer ARP for the gateway and for virtual addresses on links that have no address.
"""
_SYSCTLS_IPV6: Final = (
    ("net/ipv6/conf/lo/disable_ipv6", "0"),
    ("net/ipv6/conf/default/disable_ipv6", "0"),
    ("net/ipv6/conf/all/forwarding", "1"),
    ("net/ipv6/conf/default/forwarding", "1"),
    # Ports get the link-local address fe80::1, and VXLAN devices need none.
    ("net/ipv6/conf/default/addr_gen_mode", "1"),
    ("net/ipv6/conf/default/accept_dad", "0"),
    ("net/ipv6/conf/default/accept_ra", "0"),
)
_SYSCTLS_WITHOUT_IPV6: Final = (("net/ipv6/conf/default/disable_ipv6", "1"),)


def fabric_of(network: OverlayNetwork) -> type[Fabric]:
    """Return the kind of fabric that a network has."""
    return BridgedFabric if network.l2 else RoutedFabric


@dataclass(slots=True)
class WantedNetwork:
    """The wanted state of one network on this node, including its endpoints.

    Attributes:
        requested: the network as requested.
        mtu: the requested MTU in bytes, capped at what the underlay allows.
        settings: the node's settings.
        checksum_offload: whether the hardware may compute checksums. None leaves the devices
            unchanged until a path has been probed.
        can_copy: whether the kernel can copy packets, for multicast on a routed network.
        can_rewrite: whether nftables may write to packet headers.
        mtu_limit: the largest MTU that this node could carry, whatever the other nodes' limits.
        fabric: derives the objects in which routed and bridged networks differ.
        endpoints: the local endpoints, by id.
        owners: id of the local endpoint that has an address, a MAC or a port's name.
        remote: remote endpoints by address; those with the address of a local one are not used.
        peers: the nodes of the remote endpoints.
        vips: service addresses that the router answers for.
        routes: for each floating address and gateway's prefix that has a holder, the holder's own
            address.
    """

    requested: OverlayNetwork
    mtu: int
    settings: DataplaneSettings
    checksum_offload: bool | None = None
    can_copy: bool = True
    can_rewrite: bool = True
    mtu_limit: int = 0
    fabric: Fabric = field(init=False)
    endpoints: dict[str, LocalEndpoint] = field(default_factory=dict)
    owners: dict[IPAddress | str, str] = field(default_factory=dict)
    remote: dict[IPAddress, RemoteEndpoint] = field(default_factory=dict)
    peers: Peers = field(default_factory=Peers, compare=False)
    vips: set[IPAddress] = field(default_factory=set)
    routes: dict[IPNetwork, IPAddress] = field(default_factory=dict)
    _sharing: dict[tuple[str, str], set[IPAddress]] = field(default_factory=dict)
    """Remote addresses grouped by (device, MAC). Each group shares one forwarding entry."""
    _fdb_keys: dict[IPAddress, tuple[str, str]] = field(default_factory=dict)
    """The device and MAC of each remote address."""

    def __post_init__(self) -> None:
        if fabric_of(self.requested) is BridgedFabric:
            self.fabric = BridgedFabric(
                self.requested, self.settings, self.mtu, can_rewrite=self.can_rewrite
            )
        else:
            self.fabric = RoutedFabric(
                self.requested, can_copy=self.can_copy, can_rewrite=self.can_rewrite
            )

    # --- local endpoints ---------------------------------------------------------------------

    @property
    def router(self) -> str:
        return names.router_name(self.requested.id)

    def needs_outbound_access(self, endpoint: LocalEndpoint) -> bool:
        return endpoint.default_route and not self.requested.internal

    def validate_remote(
        self, endpoints: Iterable[RemoteEndpoint]
    ) -> tuple[list[RemoteEndpoint], list[ReconcileFailure]]:
        """Return the valid remote endpoints, and a failure for each invalid one."""
        valid = []
        failures = []
        for endpoint in endpoints:
            try:
                endpoint.check(self.requested, self.settings.vtep)
                valid.append(endpoint)
            except InvalidArgumentError as error:
                failures.append(ReconcileFailure("peer", str(endpoint.ip), str(error)))
        return valid, failures

    def remove_missing_endpoints(self, observed: ScopeState) -> list[LocalEndpoint]:
        """Remove the endpoints that have no port in the router, and return them."""
        existing = {item.endpoint_id for item in observed.values() if isinstance(item, VethPort)}
        missing = [endpoint for endpoint in self.endpoints.values() if endpoint.id not in existing]
        for endpoint in missing:
            self.remove_endpoint(endpoint.id)
        return missing

    def check_endpoint(self, endpoint: LocalEndpoint) -> None:
        """Check that an endpoint can be attached.

        Raises:
            InvalidArgumentError: an address does not belong to this network.
            ConflictError: another container has the same address, MAC or id prefix.
            ExhaustedError: the network has no room for it on this node.
        """
        self.fabric.check_capacity()
        for address in endpoint.addresses:
            self.requested.check_address(address.ip, address.network.prefixlen)
        for value in _unique_values(endpoint):
            owner = self.owners.get(value)
            if owner is not None:
                raise ConflictError(
                    f"{value} belongs to container {self.endpoints[owner].container}"
                )

    def add_endpoint(self, endpoint: LocalEndpoint) -> None:
        self.endpoints[endpoint.id] = endpoint
        self.owners.update(dict.fromkeys(_unique_values(endpoint), endpoint.id))
        self.fabric.add(endpoint)

    def remove_endpoint(self, endpoint_id: str) -> None:
        endpoint = self.endpoints.pop(endpoint_id)
        for value in _unique_values(endpoint):
            del self.owners[value]
        self.fabric.remove(endpoint)

    def replace_endpoint(self, endpoint: LocalEndpoint) -> None:
        """Replace an endpoint by a version with the same addresses."""
        del self.owners[self.endpoints[endpoint.id].mac]
        self.owners[endpoint.mac] = endpoint.id
        self.endpoints[endpoint.id] = endpoint

    def add_with_objects(self, endpoint: LocalEndpoint) -> tuple[ScopeState, ScopeState]:
        """Add an endpoint; return the affected part of the router's state before and after that.

        Remote endpoints with one of its addresses are affected, too, because the local one takes
        precedence.
        """
        ips = self.affected(address.ip for address in endpoint.addresses)
        before = keyed((*self.remote_objects(ips), *self.fabric.shared_objects(endpoint)))
        before |= keyed(self.route_objects(ips))
        self.add_endpoint(endpoint)
        after = keyed((*self.remote_objects(ips), *self.fabric.shared_objects(endpoint)))
        return before, after | keyed((*self.route_objects(ips), *self.endpoint_objects(endpoint)))

    # --- remote endpoints --------------------------------------------------------------------

    @property
    def vteps(self) -> frozenset[IPAddress]:
        """The tunnel endpoints of all other nodes with endpoints on this network."""
        return frozenset(self.peers.vteps)

    def add_remote_endpoint(self, endpoint: RemoteEndpoint) -> None:
        self.remove_remote_endpoint(endpoint.ip)
        self.remote[endpoint.ip] = endpoint
        key = self._fdb_keys[endpoint.ip] = self._fdb_key(endpoint)
        self._sharing.setdefault(key, set()).add(endpoint.ip)
        self.peers.add(endpoint, self.requested.vni_of(self._subnet(endpoint.ip)))

    def remove_remote_endpoint(self, ip: IPAddress) -> None:
        if endpoint := self.remote.pop(ip, None):
            self.peers.remove(endpoint, self.requested.vni_of(self._subnet(ip)))
            key = self._fdb_keys.pop(ip)
            self._sharing[key].discard(ip)
            if not self._sharing[key]:
                del self._sharing[key]

    def affected(
        self, ips: Iterable[IPAddress], added: Iterable[RemoteEndpoint] = ()
    ) -> list[IPAddress]:
        """Return ``ips`` and all addresses sharing a forwarding entry with them or ``added``."""
        addresses = dict.fromkeys(ips)
        keys = {self._fdb_keys[ip] for ip in addresses if ip in self._fdb_keys}
        for key in keys.union(map(self._fdb_key, added)):
            addresses |= dict.fromkeys(self._sharing.get(key, ()))
        return list(addresses)

    def _fdb_key(self, endpoint: RemoteEndpoint) -> tuple[str, str]:
        return self._device(endpoint.ip), endpoint.mac

    def _device(self, ip: IPAddress) -> str:
        return self.requested.device(self.requested.vni_of(self._subnet(ip)))

    def _subnet(self, ip: IPAddress) -> OverlaySubnet:
        subnet = self.requested.subnet_of(ip)
        if subnet is None:
            raise InvalidArgumentError(f"{ip} is not in a subnet of network {self.requested.name}")
        return subnet

    # --- kernel objects ----------------------------------------------------------------------

    def needs(self, subject: object) -> bool:
        """Return whether the router uses the IP address, MAC or interface name ``subject``."""
        if subject in self.owners or subject in self.remote or subject in self.vips:
            return True
        if self.fabric.needs(subject):
            return True
        targets = gateways.targets(self.requested.options)
        if any(subject == target.network_address for target in targets):
            return True
        devices = self.requested.devices
        own = (subnet.gateway for subnet in self.requested.subnets)
        if subject in {"lo", *devices, *own}:
            return True
        return any((device, subject) in self._sharing for device in devices)

    def objects(self) -> dict[Key, KernelObject]:
        """Return all kernel objects that the network's router needs."""
        wanted = [
            *self._router_objects(),
            *self.remote_objects(self.remote),
            *self.service_objects(self.vips),
        ]
        wanted += (*self.route_objects(), *self.fabric.node_objects(self.peers.examples()))
        for endpoint in self.endpoints.values():
            wanted += self.endpoint_objects(endpoint)
        return keyed(wanted)

    def _router_objects(self) -> Iterator[KernelObject]:
        ipv6 = _SYSCTLS_IPV6 if self.requested.has_ipv6 else _SYSCTLS_WITHOUT_IPV6
        for path, value in _SYSCTLS + ipv6:
            yield Sysctl(path=path, value=value)
        for key in _ARP_RESTRICTIONS:
            yield Sysctl(path=f"net/ipv4/conf/all/{key}", value="0")
            yield Sysctl(path=f"net/ipv4/conf/default/{key}", value="0", is_retroactive=True)
        for subnet in self.requested.subnets:
            yield Address(ifname="lo", address=ipaddress.ip_interface(subnet.gateway))
        for vni in self.requested.vnis:
            yield from self._vxlan_objects(vni)
        yield from self.fabric.router_objects()

    def _vxlan_objects(self, vni: int) -> Iterator[KernelObject]:
        name = self.requested.device(vni)
        encrypted = self.requested.encrypted
        learns = self.fabric.learns
        yield VxlanDevice.create(self.settings, vni, self.mtu, encrypted=encrypted, learns=learns)
        # Docker's engines route between the subnets of a network before they send, so a frame of
        # one subnet may have a source address of another. A strict reverse path filter would drop
        # it.
        for key in ("rp_filter", "proxy_arp", "arp_ignore"):
            yield Sysctl(path=f"net/ipv4/conf/{name}/{key}", value="0", ifname=name)
        # Other routers report a smaller MTU from the gateway's address, which this one has, too.
        yield Sysctl(path=f"net/ipv4/conf/{name}/accept_local", value="1", ifname=name)
        if self.checksum_offload is not None:
            yield ChecksumOffload(ifname=name, enabled=self.checksum_offload)

    def endpoint_objects(self, endpoint: LocalEndpoint) -> Iterator[KernelObject]:
        """Yield the kernel objects for a local endpoint."""
        name = names.port_name(endpoint.id)
        interface = ContainerInterface(
            ifname=name,
            netns=endpoint.netns,
            name=endpoint.ifname,
            mac=endpoint.mac,
            mtu=self.mtu,
            addresses=frozenset(endpoint.addresses),
            routes=frozenset(self._container_routes(endpoint)),
            option_routes=frozenset(gateways.container_routes(self.requested, endpoint)),
            ipv6=any(address.version == 6 for address in endpoint.addresses),
            reply_routes=frozenset(self._reply_routes(endpoint) if endpoint.mesh_protocols else ()),
            mesh_protocols=endpoint.mesh_protocols,
            may_route=endpoint.may_route,
            gateway_mac=names.router_mac(self.requested.id),
            is_routed=self.fabric.routes_everything,
            is_managed=self.fabric.manages_interfaces,
            user_sysctls=endpoint.user_sysctls,
        )
        yield from container_link(interface, endpoint.id, self.fabric.port_sysctls)
        yield from self.fabric.endpoint_objects(endpoint)

    def _container_routes(
        self, endpoint: LocalEndpoint
    ) -> Iterator[tuple[IPNetwork, IPAddress | None]]:
        yield from self.fabric.container_routes(endpoint)
        if "sctp" in endpoint.mesh_protocols:
            # SCTP takes its MTU from the route to the client, and a wrong one costs it a timeout.
            # Only the clients on a node's loopback have an address that is known in advance.
            for source, via in self._reply_routes(endpoint):
                yield ipaddress.ip_network(HOST_ADDRESSES[source.version]), via

    def _reply_routes(self, endpoint: LocalEndpoint) -> Iterator[tuple[IPAddress, IPAddress]]:
        for address in endpoint.addresses:
            if address.version == 4:
                yield address.ip, self._subnet(address.ip).gateway
            else:
                yield address.ip, names.ROUTER_LINK_LOCAL.ip

    def remote_objects(self, ips: Collection[IPAddress]) -> Iterator[KernelObject]:
        """Yield the kernel objects for the remote endpoints at ``ips``, skipping unknown ones."""
        for ip in ips:
            endpoint = self.remote.get(ip)
            if endpoint is None or ip in self.owners:
                continue
            key = self._fdb_keys[ip]
            device, mac = key
            # If records place a MAC behind different nodes, the result must not depend on their
            # order.
            last = max(self._sharing[key], key=lambda other: (other.version, other))
            yield Neighbour(ifname=device, ip=ip, mac=mac)
            yield FdbEntry(ifname=device, mac=mac, vtep=self.remote[last].vtep)
            yield Route(target=host_network(ip), kind="unicast", ifname=device)
            yield from self.fabric.remote_objects(endpoint, device)

    def remote_state(self, ips: Collection[IPAddress], vteps: Iterable[IPAddress]) -> ScopeState:
        """Return the kernel objects that a change to the remote endpoints ``ips`` can affect.

        ``vteps`` are the nodes that have these endpoints before or after the change.
        """
        of_nodes = self.fabric.node_objects(self.peers.examples(vteps))
        return keyed((*self.remote_objects(ips), *self.route_objects(ips), *of_nodes))

    def service_objects(self, ips: Iterable[IPAddress]) -> Iterator[KernelObject]:
        """Yield the objects that make the router accept packets for the virtual addresses ``ips``.

        Addresses that are not in ``vips`` are skipped.
        """
        vips = self.vips.intersection(ips)
        yield from (Route(target=host_network(ip), kind="local") for ip in vips)
        yield from self.fabric.service_objects(vips, has_any=bool(self.vips))

    def route_objects(self, holders: Collection[IPAddress] | None = None) -> Iterator[Route]:
        """Yield the routes to floating addresses and to prefixes behind gateways.

        If ``holders`` is given, yield only the routes through these addresses.
        """
        for target in gateways.targets(self.requested.options):
            via = self.routes.get(target)
            if holders is not None and via not in holders:
                continue
            if via is not None and via in self.owners:
                port = names.port_name(self.owners[via])
                yield Route(target=target, kind="unicast", ifname=port, via=via)
            elif via is not None and via in self.remote:
                yield Route(target=target, kind="unicast", ifname=self._device(via), via=via)
            else:
                yield Route(target=target, kind="unreachable")


def _unique_values(endpoint: LocalEndpoint) -> list[IPAddress | str]:
    """Return an endpoint's addresses, MAC and port name, which must be unique in a network."""
    addresses = [address.ip for address in endpoint.addresses]
    return [*addresses, endpoint.mac, names.port_name(endpoint.id)]


class WantedNetworks(dict[str, WantedNetwork]):
    """The networks of this node, by id. An unknown id raises NotFoundError."""

    def __missing__(self, network_id: str) -> WantedNetwork:
        raise NotFoundError(f"network {network_id} is not on this node")

    def of_endpoint(self, endpoint_id: str) -> WantedNetwork | None:
        return next((net for net in self.values() if endpoint_id in net.endpoints), None)

    def unmanaged_containers(self) -> set[str]:
        """Return the namespaces of the containers that may rearrange their interfaces."""
        networks = (network for network in self.values() if not network.fabric.manages_interfaces)
        return {endpoint.netns for network in networks for endpoint in network.endpoints.values()}

    def vteps(self) -> frozenset[IPAddress]:
        """Return the tunnel endpoints of all other nodes with endpoints on these networks."""
        return frozenset[IPAddress]().union(*(network.vteps for network in self.values()))
