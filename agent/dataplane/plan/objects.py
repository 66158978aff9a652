"""Immutable descriptions of kernel objects, and the Put and Delete operations on them.

Objects that are planned together form a *scope*: the router of one network, or one of the scopes
below, which are in the host's network namespace. The state of a scope, wanted or observed, maps
keys to objects.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network, IPv6Network
from typing import ClassVar, Final, Literal

from agent import nft
from agent.dataplane import names
from agent.dataplane.model import DataplaneSettings
from agent.linux.rtnetlink import RT_TABLE_MAIN, Rule
from swarm.util.ip import IPAddress, IPInterface, IPNetwork

TUNNEL: Final = "/tunnel"
"""The scope of the nftables rules for the VXLAN packets of all networks."""

OUTBOUND: Final = "/outbound"
"""The scope of the interfaces and rules that connect containers to the outside."""

FORWARDING: Final = "/forwarding"
"""The scope of the host's forwarding, and the rules that limit it to our packets."""

ISOLATION: Final = "/isolation"
"""The scope of the rules that keep outbound interfaces away from Docker's bridges."""

ENCRYPTION: Final = "/encryption"
"""The scope of the IPsec namespace's policies and associations, and the host's rules for them."""

MESH: Final = "/mesh"
"""The scope of the host's end of the routing mesh's link.

Appended to a router's name, it gives the scope of the router's end.
"""

Key = tuple[Hashable, ...]
ContainerRoutes = frozenset[tuple[IPNetwork, IPAddress | None]]
"""A container's routes as (target, next hop) pairs. On-link routes have no next hop."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KernelObject:
    """Base class of all kernel objects.

    Attributes:
        identifiers: attributes that the key consists of. Two objects with the same key replace each
            other.
        ifname: the interface that the object disappears with, if any.
    """

    identifiers: ClassVar[tuple[str, ...]] = ("ifname",)
    ifname: str | None = None

    @property
    def key(self) -> Key:
        return (type(self), *(getattr(self, name) for name in self.identifiers))

    @property
    def order(self) -> int:
        """The object's rank in a plan. Lower ranks are created first and deleted last."""
        raise NotImplementedError

    def matches(self, observed: KernelObject) -> bool:
        """Return whether an observed object with the same key is in this wanted state."""
        return self == observed


@dataclass(frozen=True, slots=True, kw_only=True)
class Sysctl(KernelObject):
    """A sysctl of a network namespace, or of an interface in it."""

    identifiers: ClassVar = ("path",)
    path: str
    value: str
    is_retroactive: bool = field(default=False, compare=False)
    """Whether this default for new interfaces is also written to the existing ones."""

    @property
    def order(self) -> int:
        # New interfaces copy the defaults, so those come first.
        return 1 if self.ifname is None else 4


@dataclass(frozen=True, slots=True, kw_only=True)
class VxlanDevice(KernelObject):
    """A VXLAN device.

    Attributes:
        source_ports: first and last UDP source port; IPsec recognises encrypted networks by it.
        checksum: whether packets have a UDP checksum. NAT cannot correct one that is encrypted.
        learns: whether it learns forwarding entries from the packets that it receives.
    """

    ifname: str
    vni: int
    port: int
    local: IPAddress
    mac: str
    mtu: int
    source_ports: tuple[int, int]
    checksum: bool = field(default=True, compare=False)  # Follows `local` and `mac`.
    learns: bool = False
    order: ClassVar[int] = 2

    @classmethod
    def create(
        cls,
        settings: DataplaneSettings,
        vni: int,
        mtu: int,
        *,
        encrypted: bool = False,
        learns: bool = False,
    ) -> VxlanDevice:
        """Return this node's VXLAN device for a VNI."""
        return cls(
            ifname=names.vxlan_name(vni, encrypted=encrypted),
            vni=vni,
            port=settings.port,
            local=settings.source,
            mac=names.vxlan_mac(settings.vtep, vni),
            mtu=mtu,
            source_ports=names.source_ports(encrypted=encrypted),
            checksum=not (encrypted and settings.behind_nat),
            learns=learns,
        )

    @property
    def is_encrypted(self) -> bool:
        """Whether its socket belongs in the IPsec namespace."""
        return self.source_ports[0] == names.ENCRYPTED_SOURCE_PORTS[0]

    @property
    def fixed(self) -> tuple[object, ...]:
        """The attributes that cannot change without recreating the device."""
        return (self.vni, self.port, self.local, self.mac, self.source_ports, self.learns)


@dataclass(frozen=True, slots=True, kw_only=True)
class VethPort(KernelObject):
    """The router's or host's end of a veth pair that leads to a container.

    Attributes:
        endpoint_id: read from the interface's alias, which is set last: a port without it was left
            incomplete by a crash, and is created anew.
        netns, peer_name, peer_mac: describe the container's end, for creating it; without ``netns``
            it is in the host's namespace.
        shares_mtu: whether a change of the MTU is passed on to the container's end.
    """

    ifname: str
    endpoint_id: str
    mac: str
    mtu: int
    netns: str = field(default="", compare=False)
    peer_name: str = field(default="", compare=False)
    peer_mac: str = field(default="", compare=False)
    shares_mtu: bool = field(default=False, compare=False)
    order: ClassVar[int] = 3

    @property
    def fixed(self) -> tuple[object, ...]:
        """The attributes that cannot change without recreating the port."""
        return (self.endpoint_id, self.mac)


@dataclass(frozen=True, slots=True, kw_only=True)
class Bridge(KernelObject):
    """A bridge without spanning tree and multicast snooping."""

    ifname: str
    mac: str
    mtu: int
    fixed: ClassVar[tuple[object, ...]] = ()
    order: ClassVar[int] = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Responder(KernelObject):
    """A VXLAN device without peers, which answers requests for its :class:`ProxyNeighbour` entries.

    A bridge's own ARP suppression would swallow the announcements of addresses that move.
    """

    ifname: str
    mtu: int
    fixed: ClassVar[tuple[object, ...]] = ()
    order: ClassVar[int] = 2


Device = VxlanDevice | VethPort | Bridge | Responder
"""The links whose other objects disappear with them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgePort(KernelObject):
    """A link's membership in its router's bridge.

    Attributes:
        isolated: no frames pass between this port and other isolated ones.
        learns: whether the bridge learns the MAC addresses behind it.
    """

    ifname: str
    isolated: bool = False
    learns: bool = True
    order: ClassVar[int] = 7  # after the announcement of its container's addresses


@dataclass(frozen=True, slots=True, kw_only=True)
class BridgeEntry(KernelObject):
    """A bridge's forwarding entry that neither expires nor moves to another port."""

    identifiers: ClassVar = ("mac",)
    ifname: str
    mac: str
    order: ClassVar[int] = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class MeshLink(KernelObject):
    """One end of the veth pair between the host and the ingress router.

    For the host's end, ``netns`` is the path of the router's namespace.
    """

    ifname: str
    mtu: int
    netns: str = field(default="", compare=False)
    order: ClassVar[int] = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerInterface(KernelObject):
    """The container's end of a veth pair, with its configuration.

    Attributes:
        ifname: name of the other end.
        netns: path of the container's network namespace.
        name, mac, mtu: the interface's name, MAC and MTU.
        addresses: the wanted ones, or all that were observed: users may add their own.
        routes, option_routes: the standard routes, and those added by the network's options.
        metric: the metric of ``routes``; 0 for the kernel's default.
        ipv6: whether it has an assigned IPv6 address.
        reply_routes: (source, next hop) of replies to clients of the routing mesh.
        mesh_protocols: the protocols of the container's ports in the routing mesh.
        may_route: whether the container is a task that can change its routes and firewall.
        gateway_mac: MAC of the other end, for the :attr:`permanent_neighbours`.
        is_routed: whether its only neighbour is a router, for which it is tuned.
        is_managed: whether changes to it are repaired. An unmanaged interface is set up once, and
            then belongs to the container (:mod:`agent.dataplane.drivers.unmanaged`).
        user_sysctls: see :class:`~agent.dataplane.model.LocalEndpoint`.
        is_complete: false if it was observed to be down, or to lack a basic route or rule.
    """

    ifname: str
    netns: str
    name: str
    mac: str
    mtu: int
    addresses: frozenset[IPInterface]
    routes: ContainerRoutes
    ipv6: bool
    metric: int = 0
    option_routes: ContainerRoutes = frozenset()
    reply_routes: frozenset[tuple[IPAddress, IPAddress]] = frozenset()
    mesh_protocols: frozenset[str] = frozenset()
    may_route: bool = False
    gateway_mac: str = field(default="", compare=False)
    is_routed: bool = True
    is_managed: bool = True
    user_sysctls: frozenset[str] = frozenset()
    is_complete: bool = True
    order: ClassVar[int] = 4

    def matches(self, observed: KernelObject) -> bool:
        if not isinstance(observed, ContainerInterface):
            return False
        if not self.is_managed:
            return self.routes == observed.routes
        return (
            observed.is_complete
            and self.name == observed.name
            and self.mac == observed.mac
            and self.mtu == observed.mtu
            and self.ipv6 == observed.ipv6
            and self.addresses <= observed.addresses
            and not self.outdated(observed.addresses)
            and self.routes == observed.routes
            and self.option_routes == observed.option_routes
            and self.reply_routes == observed.reply_routes
            and self.mesh_protocols == observed.mesh_protocols
        )

    @property
    def permanent_neighbours(self) -> set[IPAddress]:
        """The next hops that the container does not have to resolve.

        In IPv6, this saves the wait for neighbour discovery. An IPv4 next hop outside the
        interface's subnets would not answer ARP on a host with ``arp_ignore=2``.
        """
        if not self.is_routed:
            return set()
        hops: set[IPAddress] = {names.ROUTER_LINK_LOCAL.ip} if self.ipv6 else set()
        for _, via in self.routes:
            if via is not None and not any(via in own.network for own in self.addresses):
                hops.add(via)
        return hops

    def without_ipv6(self) -> ContainerInterface:
        """Return what remains of this configuration if IPv6 is disabled."""
        return replace(
            self,
            ipv6=False,
            addresses=frozenset(address for address in self.addresses if address.version == 4),
            routes=frozenset(route for route in self.routes if route[0].version == 4),
            option_routes=frozenset(route for route in self.option_routes if route[0].version == 4),
            reply_routes=frozenset(route for route in self.reply_routes if route[0].version == 4),
        )

    def outdated(self, addresses: Iterable[IPInterface]) -> list[IPInterface]:
        """Return the ``addresses`` that have a wanted IP but the wrong prefix length."""
        own = {address.ip for address in self.addresses}
        return [
            address for address in addresses if address.ip in own and address not in self.addresses
        ]


@dataclass(frozen=True, slots=True, kw_only=True)
class ChecksumOffload(KernelObject):
    """A device's checksum offload setting, which is turned off if the hardware is faulty."""

    ifname: str
    enabled: bool
    order: ClassVar[int] = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Address(KernelObject):
    """An address of an interface."""

    identifiers: ClassVar = ("ifname", "address")
    ifname: str
    address: IPInterface
    prefix_route: bool = field(default=True, compare=False)
    order: ClassVar[int] = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class Neighbour(KernelObject):
    """A static neighbour entry.

    The routing mesh's entries are not ``permanent``, which distinguishes them from the router's.
    """

    identifiers: ClassVar = ("ifname", "ip")
    ifname: str
    ip: IPAddress
    mac: str
    permanent: bool = True
    order: ClassVar[int] = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyNeighbour(Neighbour):
    """An address that a :class:`Responder` answers for. Creating it announces it on the bridge."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FdbEntry(KernelObject):
    """A forwarding entry of a VXLAN device: the tunnel endpoint that a MAC address is behind."""

    identifiers: ClassVar = ("ifname", "mac")
    ifname: str
    mac: str
    vtep: IPAddress
    order: ClassVar[int] = 7


@dataclass(frozen=True, slots=True, kw_only=True)
class FloodEntry(KernelObject):
    """One of the tunnel endpoints to which a VXLAN device sends each frame for ``mac``."""

    identifiers: ClassVar = ("ifname", "mac", "vtep")
    ifname: str
    vtep: IPAddress
    mac: str = names.BROADCAST_MAC
    order: ClassVar[int] = 7


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedTable(KernelObject):
    """An nftables table; see :mod:`agent.dataplane.plan.firewall`.

    Attributes:
        definition: the chains and sets. An observed table that differs from the wanted one has only
            the names of its chains.
        devices: interfaces of the same scope that its chains are attached to.
        previous: the kernel's current table, if it is to be updated rather than replaced.
    """

    identifiers: ClassVar = ("family", "name")
    family: str
    name: str
    definition: nft.Table = field(repr=False)
    devices: frozenset[str] = field(default=frozenset(), compare=False)
    previous: nft.Table | None = field(default=None, compare=False, repr=False)

    @property
    def order(self) -> int:
        return 8 if self.devices else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SetElement(KernelObject):
    """An element of a set in an nftables table; in a map, ``value`` is the key of ``data``.

    If ``types`` gives the set's type, the element is written without libnftables, which is quicker.
    With ``is_last``, it is added after all other objects, because it sends packets to them.
    """

    identifiers: ClassVar = ("family", "table", "set", "value")
    family: str
    table: str
    set: str
    value: str
    data: str = ""
    types: str = field(default="", compare=False)
    is_last: bool = field(default=False, compare=False)

    @property
    def order(self) -> int:
        return 14 if self.is_last else 9


@dataclass(frozen=True, slots=True, kw_only=True)
class Route(KernelObject):
    """A unicast, local or unreachable route. ``via`` is the next hop, if any."""

    identifiers: ClassVar = ("local", "target", "table")
    target: IPNetwork
    kind: Literal["unicast", "local", "unreachable"]
    via: IPAddress | None = None
    table: int = RT_TABLE_MAIN
    protocol: int = names.ROUTE_PROTOCOL

    @property
    def order(self) -> int:
        return 10 if self.via is None else 11  # after the route to the next hop

    @property
    def local(self) -> bool:
        return self.kind == "local"


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutingRule(KernelObject):
    """A rule that selects a routing table."""

    identifiers: ClassVar = ("rule",)
    rule: Rule
    order: ClassVar[int] = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class Alias(KernelObject):
    """A port's interface alias, which holds the endpoint id and marks the port as complete."""

    ifname: str
    text: str
    order: ClassVar[int] = 11


@dataclass(frozen=True, slots=True, kw_only=True)
class HostForwarding(KernelObject):
    """The host setting that enables forwarding for one IP version.

    It ``is_restricted`` if only the agent needs it.
    """

    identifiers: ClassVar = ("version",)
    version: int
    is_restricted: bool = field(default=False, compare=False)
    order: ClassVar[int] = 12


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptRule(KernelObject):
    """A rule in iptables' FORWARD chain that accepts packets of one of our interfaces."""

    identifiers: ClassVar = ("program", "match")
    program: str
    """The iptables program, such as ``ip6tables-nft``, which selects IP version and backend."""
    match: str
    order: ClassVar[int] = 11


@dataclass(frozen=True, slots=True, kw_only=True)
class IsolationRule(KernelObject):
    """An iptables rule that applies the isolation of Docker's bridges to our interfaces."""

    identifiers: ClassVar = ("program", "chain", "match")
    program: str
    chain: str
    match: str
    order: ClassVar[int] = 11


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustedInterface(KernelObject):
    """An interface that firewalld trusts. A trailing ``+`` makes ``interface`` a prefix."""

    identifiers: ClassVar = ("interface",)
    interface: str
    order: ClassVar[int] = 11


@dataclass(frozen=True, slots=True, kw_only=True)
class IpsecPolicy(KernelObject):
    """An outbound IPsec policy for the VXLAN packets of encrypted networks.

    Attributes:
        local, remote: tunnel endpoints; None for the policy that applies to all others.
        port: UDP destination port of the VXLAN packets.
        version: IP version.
        spi: SPI of the association that encrypts the packets; None if they are dropped.
    """

    identifiers: ClassVar = ("local", "remote", "port", "version")
    local: IPAddress | None
    remote: IPAddress | None
    port: int
    version: int
    spi: int | None

    @property
    def order(self) -> int:
        return 10 if self.spi is None else 13


@dataclass(frozen=True, slots=True, kw_only=True)
class SecurityAssociation(KernelObject):
    """An ESP security association (SA).

    Attributes:
        source, destination: tunnel endpoints.
        spi: identifies it together with the destination.
        key_material: AES key and salt; None if the kernel does not reveal keys. With ``udp_port``,
            only the operation that creates the association has them, so no plan can repeat that.
        outbound: whether this node is the source.
        udp_port: for ESP inside UDP, with a replay window and a long tag; 0 for Docker's format.
        key_id: with ``udp_port``, names the cluster key that it derives from.
        packets, size: the packets and bytes that it has carried so far; only observed.
    """

    identifiers: ClassVar = ("destination", "spi")
    source: IPAddress
    destination: IPAddress
    spi: int
    key_material: bytes | None = field(repr=False)
    outbound: bool = field(compare=False)
    udp_port: int = 0
    key_id: int = 0
    packets: int = field(default=0, compare=False)
    size: int = field(default=0, compare=False)

    @property
    def order(self) -> int:
        return 12 if self.outbound else 11

    def matches(self, observed: KernelObject) -> bool:
        return self == observed or (
            isinstance(observed, SecurityAssociation)
            and observed.key_material is None  # A key that the kernel hides counts as right.
            and (self.source, self.udp_port) == (observed.source, observed.udp_port)
        )


ScopeState = Mapping[Key, KernelObject]


@dataclass(frozen=True, slots=True)
class Put:
    """Create the object, or replace the one with the same key. Repeating it changes nothing.

    Attributes:
        replaces: there is an object with that key. nftables cannot overwrite an element of a map.
    """

    object: KernelObject
    replaces: bool = field(default=False, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete the object if it exists."""

    object: KernelObject


Operation = Put | Delete


def host_network(ip: IPAddress) -> IPNetwork:
    """Return the /32 or /128 network of ``ip``.

    This is faster than ``ip_network(ip)``, which formats and parses a string.
    """
    kind = IPv4Network if ip.version == 4 else IPv6Network
    return kind((int(ip), ip.max_prefixlen))


def keyed(objects: Iterable[KernelObject]) -> dict[Key, KernelObject]:
    """Return a dictionary of the objects, indexed by their keys."""
    return {item.key: item for item in objects}


def container_link(
    interface: ContainerInterface, endpoint_id: str, sysctls: Mapping[str, str]
) -> Iterator[KernelObject]:
    """Yield the kernel objects for both ends of a container's veth pair.

    Args:
        interface: the container's end.
        endpoint_id: the endpoint that the interface belongs to.
        sysctls: settings for the other end. ``{}`` in a path is replaced by its name.
    """
    ifname = interface.ifname
    addresses = [address.ip for address in interface.addresses]
    yield VethPort(
        ifname=ifname,
        endpoint_id=endpoint_id,
        mac=interface.gateway_mac,
        mtu=interface.mtu,
        netns=interface.netns,
        peer_name=interface.name,
        peer_mac=interface.mac,
        shares_mtu=bool(interface.netns) and not interface.is_managed,
    )
    if interface.netns:
        yield interface
    for path, value in sysctls.items():
        yield Sysctl(path=f"net/{path.format(ifname)}", value=value, ifname=ifname)
    for ip in addresses:
        yield Neighbour(ifname=ifname, ip=ip, mac=interface.mac)
        yield Route(target=host_network(ip), kind="unicast", ifname=ifname)
    yield Alias(ifname=ifname, text=endpoint_id)
