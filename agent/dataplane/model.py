"""The data plane's inputs and results.

All values are validated when they are created, so a plan never contains an address outside its
subnet or an interface name that the kernel would truncate.
"""

from __future__ import annotations

import functools
import re
from dataclasses import dataclass, field
from enum import Enum, auto
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from pathlib import Path
from typing import Final, Literal

from agent.dataplane import names
from swarm.contract import MAX_MTU, MAX_SUBNETS, MAX_VNI
from swarm.errors import InvalidArgumentError
from swarm.settings.network_options import NetworkOptions
from swarm.util.ip import IPAddress, IPInterface, IPNetwork

MIN_MTU: Final = 576
MIN_MTU_IPV6: Final = 1280
MAX_KEYS: Final = 3
"""Maximum number of IPsec keys in use at the same time."""

_BROADCAST: Final = IPv4Address("255.255.255.255")
_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")
_ENDPOINT_ID = re.compile(r"[0-9a-f]{64}")
_MAC = re.compile(r"[0-9a-f]{2}(:[0-9a-f]{2}){5}")
_IFNAME = re.compile(r"[^\s/:\"*\\]{1,15}")


def _require(condition: bool, text: str) -> None:
    if not condition:
        raise InvalidArgumentError(text)


def check_outbound_pools(pool: IPv4Network | None, pool6: IPv6Network | None) -> None:
    """Raise InvalidArgumentError if an outbound pool is too small or has no usable addresses."""
    for network, max_prefixlen in ((pool, 24), (pool6, 112)):
        if network is not None:
            _require(
                network.prefixlen <= max_prefixlen,
                f"the outbound pool {network} is too small: use a /{max_prefixlen} or a larger one",
            )
            first = network[1]
            _require(
                not (first.is_loopback or first.is_multicast or network[0].is_unspecified)
                and not (network.version == 6 and first.is_link_local),
                f"the outbound pool {network} has no usable addresses: use a private range",
            )


@functools.lru_cache(maxsize=1 << 14)
def _is_unicast(ip: IPAddress) -> bool:
    return not (ip.is_multicast or ip.is_unspecified or ip.is_loopback or ip == _BROADCAST)


def _check_mac(mac: str) -> None:
    message = f"{mac!r} is not a unicast MAC address in lower case with colons"
    _require(_MAC.fullmatch(mac) is not None, message)
    is_multicast = int(mac[:2], 16) & 1
    _require(not is_multicast and mac != "00:00:00:00:00:00", message)


class PathState(Enum):
    """Whether a peer answers this node's liveness probes."""

    REACHABLE = auto()
    UNREACHABLE = auto()
    """The peer has stopped answering, or only just resumed. New connections avoid it."""
    LOST = auto()
    """The peer has not answered for so long that clients which wait for it are reset."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OverlaySubnet:
    """A subnet of a network.

    Attributes:
        cidr: the address range.
        gateway: the router's address in it.
        vni: VXLAN network identifier, 1 to 2^24-1. None for an IPv6 subnet that shares the VNI of
            the network's first subnet that has one.
    """

    cidr: IPNetwork
    gateway: IPAddress
    vni: int | None = None

    def __post_init__(self) -> None:
        _require(self.gateway in self.cidr, f"gateway {self.gateway} is outside {self.cidr}")
        _require(
            self.vni is None or 0 < self.vni <= MAX_VNI, f"VNI {self.vni} is not in 1..{MAX_VNI}"
        )

    def is_assignable(self, ip: IPAddress) -> bool:
        """Return whether ``ip`` is neither the gateway, the network nor the broadcast address."""
        cidr = self.cidr
        if ip == self.gateway:
            return False
        if cidr.num_addresses <= 2:
            return True
        return ip != cidr.network_address and (cidr.version == 6 or ip != cidr.broadcast_address)


@dataclass(frozen=True, slots=True, kw_only=True)
class OverlayNetwork:
    """A network that this node takes part in.

    Attributes:
        id: cluster-wide id.
        name: for errors and logs.
        subnets: at least one of them has a VNI.
        mtu: MTU of the containers' interfaces in bytes; 0 for the default. It is capped at what the
            underlay allows.
        encrypted: whether packets leave the node only inside IPsec.
        internal: whether containers have no outbound access through it.
        ingress: whether it is the routing mesh's network.
        l2: whether it is bridged instead of routed.
        options: multicast, floating addresses and gateways.
    """

    id: str
    name: str
    subnets: tuple[OverlaySubnet, ...]
    mtu: int = 0
    encrypted: bool = False
    internal: bool = False
    ingress: bool = False
    l2: bool = False
    options: NetworkOptions = field(default_factory=NetworkOptions)

    def __post_init__(self) -> None:
        _require(_ID.fullmatch(self.id) is not None, f"network id {self.id!r} is malformed")
        count = len(self.subnets)
        _require(0 < count <= MAX_SUBNETS, f"network {self.name} has {count} subnets")
        with_vni = [subnet for subnet in self.subnets if subnet.vni is not None]
        _require(bool(with_vni), f"network {self.name} has no VNI")
        _require(len(self.vnis) == len(with_vni), f"network {self.name} uses a VNI twice")
        for i, one in enumerate(self.subnets):
            for other in self.subnets[:i]:
                _require(
                    one.cidr.version != other.cidr.version or not one.cidr.overlaps(other.cidr),
                    f"subnets {one.cidr} and {other.cidr} of network {self.name} overlap",
                )
        _require(
            self.mtu == 0 or self.min_mtu <= self.mtu <= MAX_MTU,
            f"MTU {self.mtu} of network {self.name} is not in {self.min_mtu}..{MAX_MTU}",
        )

    @property
    def has_ipv6(self) -> bool:
        return any(subnet.cidr.version == 6 for subnet in self.subnets)

    @property
    def min_mtu(self) -> int:
        """The smallest MTU that the network's IP versions allow, in bytes."""
        return MIN_MTU_IPV6 if self.has_ipv6 else MIN_MTU

    @property
    def vnis(self) -> frozenset[int]:
        return frozenset(subnet.vni for subnet in self.subnets if subnet.vni is not None)

    def device(self, vni: int) -> str:
        """Return the name of the VXLAN device for one of its VNIs."""
        return names.vxlan_name(vni, encrypted=self.encrypted)

    @property
    def devices(self) -> list[str]:
        """The names of its VXLAN devices."""
        return list(map(self.device, self.vnis))

    def subnet_of(self, ip: IPAddress) -> OverlaySubnet | None:
        """Return the subnet that contains an address, None if there is none."""
        return next((subnet for subnet in self.subnets if ip in subnet.cidr), None)

    def check_address(self, ip: IPAddress, prefixlen: int) -> None:
        """Raise InvalidArgumentError unless the address is valid for a container here."""
        subnet = self.subnet_of(ip)
        if subnet is None:
            raise InvalidArgumentError(f"{ip} is not in a subnet of network {self.name}")
        if subnet.cidr.prefixlen != prefixlen:
            raise InvalidArgumentError(
                f"{ip}/{prefixlen} does not have the prefix length of subnet {subnet.cidr}"
            )
        if not subnet.is_assignable(ip):
            raise InvalidArgumentError(
                f"{ip}/{prefixlen} is the gateway or not a host address of network {self.name}"
            )

    def vni_of(self, subnet: OverlaySubnet) -> int:
        """Return the VNI that carries a subnet's packets."""
        return next(
            candidate.vni for candidate in (subnet, *self.subnets) if candidate.vni is not None
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class IpsecKey:
    """A key for encrypted networks, as the managers distribute it.

    Attributes:
        lamport: the Lamport time, which orders the keys.
        key: AES-128, 16 bytes.
    """

    lamport: int
    key: bytes = field(repr=False)

    def __post_init__(self) -> None:
        _require(len(self.key) == 16, "an IPsec key must be 16 bytes long")
        _require(0 <= self.lamport < 1 << 64, f"{self.lamport} is not a lamport time")

    @property
    def tag(self) -> int:
        """The part of the Lamport time that SPIs are derived from."""
        return self.lamport & 0xFFFFFFFF


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalEndpoint:
    """An interface of a container on this node.

    Attributes:
        id: 64 hex digits; the same after a restart of the agent.
        network_id: the network that it is attached to.
        container: name, for errors and logs.
        netns: path of the container's network namespace. If empty, the interface is created in the
            host's namespace, and the engine moves it into the container.
        ifname: name of the interface in that namespace, at most 15 bytes.
        mac: unicast address, unique in the network.
        addresses: the IP addresses, each with the prefix length of its subnet.
        default_route: whether the container has outbound access through this endpoint.
        outbound_ifname: name of the interface for that in the container. Empty: ``gw0``.
        yields_route: whether an engine may add a default route, which then takes precedence.
        mesh_protocols: protocols of the ports that the routing mesh sends to this endpoint, such as
            ``tcp``.
        may_route: whether the container is a task that can change its routes and firewall.
        names: the lower-case names by which the network's options may refer to the endpoint.
        user_sysctls: the interface's sysctls that the user has set through the engine, such as
            ``ipv6.conf.accept_dad``.
    """

    id: str
    network_id: str
    container: str
    netns: str
    ifname: str
    mac: str
    addresses: tuple[IPInterface, ...]
    default_route: bool = False
    outbound_ifname: str = ""
    yields_route: bool = False
    mesh_protocols: frozenset[str] = frozenset()
    may_route: bool = False
    names: frozenset[str] = frozenset()
    user_sysctls: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        _require(
            _ENDPOINT_ID.fullmatch(self.id) is not None, f"endpoint id {self.id!r} is malformed"
        )
        _require(
            _IFNAME.fullmatch(self.ifname) is not None and self.ifname not in {".", "..", "lo"},
            f"{self.ifname!r} is not a valid interface name",
        )
        _check_mac(self.mac)
        _require(bool(self.addresses), f"endpoint {self.id[:12]} has no address")
        _require(
            len({address.ip for address in self.addresses}) == len(self.addresses),
            f"endpoint {self.id[:12]} has the same address twice",
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoteEndpoint:
    """An address of a container on another node, as gossip announces it.

    Attributes:
        network_id: its network.
        ip: its overlay address.
        prefixlen: prefix length of its subnet.
        mac: MAC of the container's interface.
        vtep: the node's tunnel address.
        esp_in_udp: whether that node announces ESP inside UDP.
        stale: on encrypted networks, whether gossip has lost the agent that announced it.
        answers_probes: whether that node answers liveness probes. Docker engines do not.
        mtu_limit: the largest MTU that its node can carry on a bridged network; 0 if unknown.
    """

    network_id: str
    ip: IPAddress
    prefixlen: int
    mac: str
    vtep: IPAddress
    esp_in_udp: bool = False
    stale: bool = False
    answers_probes: bool = False
    mtu_limit: int = 0

    def __post_init__(self) -> None:
        _check_mac(self.mac)

    def check(self, network: OverlayNetwork, own_vtep: IPAddress) -> None:
        """Raise InvalidArgumentError unless this is a valid remote endpoint of ``network``."""
        if self.network_id != network.id:
            raise InvalidArgumentError(f"{self.ip} is on network {self.network_id}")
        network.check_address(self.ip, self.prefixlen)
        _require(self.vtep != own_vtep, "the tunnel address is this node's own")
        if self.vtep.version != own_vtep.version or not _is_unicast(self.vtep):
            raise InvalidArgumentError(f"{self.vtep} cannot be another node's tunnel address")


@dataclass(frozen=True, slots=True, kw_only=True)
class DataplaneSettings:
    """Settings of a node's data plane.

    Attributes:
        vtep: this node's advertised tunnel address. VXLAN packets must arrive with this source
            address, or Docker engines drop them.
        local: the address on this host's interface, if 1:1 NAT translates it to ``vtep``.
        port: UDP port of VXLAN in this cluster.
        run_dir: directory for the routers' namespaces.
        state_dir: directory for state that must survive a reboot.
        check_interval: seconds between two comparisons of the kernel with the wanted state. Each
            takes about 1 ms per endpoint.
        repair_delay: seconds between a notification of the kernel and the repair, so that another
            program can finish what it is doing.
        raise_limits: whether :meth:`Dataplane.preflight` raises limits of the host, or only reports
            them.
        outbound_pool: IPv4 addresses for containers' outbound interfaces, which no other host sees.
            None: a range that this host has no route to.
        outbound_pool6: the same for IPv6. None: a unique local /64.
        fast_path: whether established connections may take the fast path (:mod:`agent.fastpath`).
        esp_in_udp: whether to use ESP inside UDP with nodes that announce it, or only Docker's
            format.
    """

    vtep: IPAddress
    run_dir: Path
    local: IPAddress | None = None
    port: int = 4789
    check_interval: float = 30.0
    repair_delay: float = 0.1
    raise_limits: bool = True
    outbound_pool: IPv4Network | None = None
    outbound_pool6: IPv6Network | None = None
    fast_path: bool = False
    esp_in_udp: bool = True
    state_dir: Path | None = None

    def __post_init__(self) -> None:
        _require(
            self.source.version == self.vtep.version,
            f"{self.local} and {self.vtep} are not of the same IP version",
        )
        _require(0 < self.port < 65536, f"{self.port} is not a UDP port")
        _require(self.check_interval > 0, "check_interval must be above 0 seconds")
        check_outbound_pools(self.outbound_pool, self.outbound_pool6)

    @property
    def source(self) -> IPAddress:
        """The source address of VXLAN packets as they leave this host."""
        return self.local or self.vtep

    @property
    def behind_nat(self) -> bool:
        return self.source != self.vtep


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedState:
    """The complete wanted state of a node.

    Attributes:
        vips: service addresses, each with its network's id.
        routes: floating addresses and gateways' prefixes, as (network's id, prefix, address of its
            holder).
    """

    networks: tuple[OverlayNetwork, ...] = ()
    endpoints: tuple[LocalEndpoint, ...] = ()
    peers: tuple[RemoteEndpoint, ...] = ()
    vips: tuple[tuple[str, IPAddress], ...] = ()
    routes: tuple[tuple[str, IPNetwork, IPAddress], ...] = ()


@dataclass(frozen=True, slots=True)
class ReconcileFailure:
    """An object that could not be reconciled, with the reason."""

    kind: Literal["network", "endpoint", "peer"]
    id: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconcileReport:
    """The outcome of reconciling a whole node with its wanted state.

    Attributes:
        adopted: ids of endpoints that existed already.
        attached: ids of endpoints that were attached.
        gone: ids of endpoints whose container no longer exists; they are forgotten.
        removed: names of routers that were not wanted.
        failed: the objects that could not be brought into their wanted state.
        pending: ids of networks whose router or containers have not been checked yet.
        operations: number of kernel operations.
    """

    adopted: tuple[str, ...] = ()
    attached: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    failed: tuple[ReconcileFailure, ...] = ()
    pending: tuple[str, ...] = ()
    operations: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class VxlanCounters:
    """Traffic of a network between this node and others, since its VXLAN devices were created.

    Attributes:
        multicast_dropped: multicast and broadcast packets that exceeded a limit on this node.
        macs_dropped: frames that exceeded a bridge's limits on MAC addresses.
    """

    rx_packets: int = 0
    rx_bytes: int = 0
    tx_packets: int = 0
    tx_bytes: int = 0
    multicast_dropped: int = 0
    macs_dropped: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class DataplaneStats:
    """Counters of a data plane since its start.

    Attributes:
        networks, endpoints, peers: current numbers.
        operations: kernel operations.
        checks: comparisons of the kernel with the wanted state.
        drift: operations that were needed to revert changes by other programs.
        failures: calls that ended with an error.
        attach_seconds: duration of the latest attach.
        path_mtu: smallest path MTU in bytes; 0 if all paths support the device's MTU.
        software_checksums: whether checksums are computed in software, because the hardware's are
            wrong.
    """

    networks: int = 0
    endpoints: int = 0
    peers: int = 0
    operations: int = 0
    checks: int = 0
    drift: int = 0
    failures: int = 0
    attach_seconds: float = 0.0
    path_mtu: int = 0
    software_checksums: bool = False
