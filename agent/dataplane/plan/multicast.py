"""Builds the rules that copy multicast and broadcast packets in a router, without I/O.

A table for each IP version takes these packets before they are reassembled or routed, checks their
source, sends a copy to each other container, and drops the original. A copy is routed to the
receiver's own address, which selects its port and MAC address, while the IP header keeps the
group's. One more copy goes to all other nodes, which reassemble it and copy it for their
containers.

Nothing is attached to a port, and no rule names one: libnftables reads all chains before each
command, and all links before it parses a device, so attaching would get slower with every
container. The receivers are a linked list in the map ``next`` instead, with the packet mark as the
cursor. nftables has no loops, so the walk is unrolled into nested chains.

Source: Linux ``net/ipv4/netfilter/nf_dup_ipv4.c``, ``net/ipv6/netfilter/nf_dup_ipv6.c``.
"""

from __future__ import annotations

import bisect
import zlib
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from agent.dataplane import names
from agent.dataplane.model import LocalEndpoint, OverlayNetwork
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import IP
from agent.dataplane.plan.objects import (
    FloodEntry,
    KernelObject,
    Neighbour,
    PlannedTable,
    Route,
    SetElement,
    host_network,
)
from agent.dataplane.plan.ttl_rules import raise_by_one
from agent.nft import Chain
from swarm.errors import HostError
from swarm.linux.nftables import Listing
from swarm.settings.network_options import Scope
from swarm.util.ip import IPAddress

_UNROLLED: Final = 16
MAX_RECEIVERS: Final = _UNROLLED**3
"""Maximum number of multicast receivers per network and node.

The kernel's backlog queue cannot hold more copies.
"""

ALL_NODES: Final[dict[int, IPAddress]] = {4: IPv4Address("192.0.0.8"), 6: IPv6Address("100::1")}
"""Dummy next hops for the copy of a packet that goes to other nodes, by IP version.

The addresses are reserved, so no host has them (RFC 7600, RFC 6666).
"""

PROBE: Final = (
    "table ip t { chain c { "
    "@nh,64,8 set 1; dup to 192.0.2.1; fib saddr oif missing drop; limit rate 1/second; }; }\n"
    "table ip6 t { chain c { dup to 2001:db8::1; }; }"
)
"""nftables commands that test whether the kernel can copy packets and restore their TTL."""

KERNEL_OPTIONS: Final = "NFT_DUP_IPV4, NFT_DUP_IPV6, NFT_FIB_IPV4, NFT_LIMIT"

COUNTING_CHAINS: Final = ("local", "copy")
"""The chains that count packets that exceeded the rate limit or missed some receivers."""

_PORT = f'iifname "{names.PORT_PREFIX}*"'
_VXLAN = f'iifname "{names.VXLAN_PREFIX}*"'


class Multicast:
    """The kernel objects for multicast and broadcast on one network."""

    def __init__(self, network: OverlayNetwork, *, supported: bool = True) -> None:
        self._network = network
        self.scope = network.options.scope if supported else Scope.OFF
        versions = {subnet.cidr.version for subnet in network.subnets}
        self._lists: dict[int, list[int]] = {
            version: [0] for version in sorted(versions) if self.scope is not Scope.OFF
        }
        """The sorted receiver numbers for each IP version, preceded by 0 as the list head."""
        # Every node has the device of the first subnet, so one copy reaches all its containers.
        self._device = network.device(network.vni_of(network.subnets[0]))

    def add(self, endpoint: LocalEndpoint) -> None:
        for numbers in self._lists_of(endpoint).values():
            bisect.insort(numbers, _number(endpoint))

    def remove(self, endpoint: LocalEndpoint) -> None:
        for numbers in self._lists_of(endpoint).values():
            del numbers[bisect.bisect_left(numbers, _number(endpoint), 1)]

    def _lists_of(self, endpoint: LocalEndpoint) -> dict[int, list[int]]:
        versions = (address.version for address in endpoint.addresses)
        return {version: self._lists[version] for version in versions if version in self._lists}

    def receivers(self, version: int) -> int:
        """Return the number of local containers that receive multicast of an IP version."""
        return len(self._lists.get(version, (0,))) - 1

    def needs(self, subject: object) -> bool:
        """Return whether a multicast kernel object uses the IP or MAC address ``subject``."""
        return self.scope is Scope.SWARM and subject in {names.BROADCAST_MAC, *ALL_NODES.values()}

    def router_objects(self) -> Iterator[KernelObject]:
        """Yield the multicast tables, their receiver lists, and the routes to other nodes."""
        for version, numbers in self._lists.items():
            yield _table(self._network, version)
            yield from self._links(version, range(1, len(numbers)))
            if self.scope is Scope.SWARM:
                hop = ALL_NODES[version]
                yield Neighbour(ifname=self._device, ip=hop, mac=names.BROADCAST_MAC)
                yield Route(target=host_network(hop), kind="unicast", ifname=self._device)

    def flood_entries(self, vteps: Iterable[IPAddress]) -> Iterator[FloodEntry]:
        """Yield the forwarding entries that flood a packet to each of ``vteps``."""
        if self.scope is Scope.SWARM:
            yield from (FloodEntry(ifname=self._device, vtep=vtep) for vtep in set(vteps))

    def endpoint_objects(self, endpoint: LocalEndpoint) -> Iterator[SetElement]:
        """Yield the nftables set elements that make a local endpoint a receiver."""
        number = _number(endpoint)
        port = names.port_name(endpoint.id)
        for version in self._lists_of(endpoint):
            ip = next(address.ip for address in endpoint.addresses if address.version == version)
            yield _element(version, "receivers", number, str(ip))
            yield _element(version, "ports", f"{port} . {number}")
            if version == 6:
                yield _element(version, "link_local", f"{port} . {link_local(endpoint.mac)}")

    def links_around(self, endpoint: LocalEndpoint) -> Iterator[SetElement]:
        """Yield the entries of the linked list of receivers that lead to and from an endpoint.

        If the endpoint is not in the list, yield the entry that skips its position.
        """
        number = _number(endpoint)
        for version, numbers in self._lists_of(endpoint).items():
            first = bisect.bisect_left(numbers, number)
            last = bisect.bisect(numbers, number)
            yield from self._links(version, range(max(first, 1), min(last + 1, len(numbers))))

    def _links(self, version: int, positions: Iterable[int]) -> Iterator[SetElement]:
        numbers = self._lists[version]
        return (_element(version, "next", numbers[i - 1], str(numbers[i])) for i in positions)


def require_unused(network: OverlayNetwork) -> None:
    """Raise HostError if a network requests multicast.

    This is called when the kernel cannot copy packets.
    """
    if network.options.explicit and network.options.scope is not Scope.OFF:
        needed = ", ".join(f"CONFIG_{option}" for option in KERNEL_OPTIONS.split(", "))
        raise HostError(
            f"network {network.name} needs multicast: use a kernel built with {needed}, "
            "outside a user namespace ('swarm doctor' on this node shows the cause)"
        )


def _number(endpoint: LocalEndpoint) -> int:
    """Return the number that identifies a multicast receiver. It is stable across restarts."""
    for address in endpoint.addresses:
        if address.version == 4:
            return int(address)
    return zlib.crc32(endpoint.addresses[0].packed)


def link_local(mac: str) -> IPv6Address:
    """Return the IPv6 link-local address derived from a MAC address (RFC 4291, appendix A)."""
    raw = bytes.fromhex(mac.replace(":", ""))
    interface_id = bytes([raw[0] ^ 2]) + raw[1:3] + b"\xff\xfe" + raw[3:]
    return IPv6Address(b"\xfe\x80" + bytes(6) + interface_id)


def _element(version: int, name: str, value: object, data: str = "") -> SetElement:
    return SetElement(
        family=IP[version],
        table=names.MULTICAST_TABLE,
        set=name,
        value=str(value),
        data=data,
        types=_sets(version)[name],
    )


def _sets(version: int) -> dict[str, str]:
    """Return the types of the table's sets, by name."""
    sets = {
        "next": "mark : mark",
        "receivers": f"mark : ipv{version}_addr",
        "ports": "ifname . mark",
        "rates": "ifname; size 65535; flags dynamic,timeout; timeout 10s",
    }
    if version == 6:
        sets["link_local"] = "ifname . ipv6_addr"
    return sets


def _table(network: OverlayNetwork, version: int) -> PlannedTable:
    ip = IP[version]
    rate = network.options.rate
    hop = ALL_NODES[version]
    across_nodes = network.options.scope is Scope.SWARM
    sets = _sets(version)
    if version == 4:
        cidrs = (subnet.cidr for subnet in network.subnets if subnet.cidr.version == 4)
        broadcasts = "".join(f", {cidr.broadcast_address}" for cidr in cidrs)
        ignored: tuple[str, ...] = (
            f"ip daddr != 224.0.0.0/4 ip daddr != {{ 255.255.255.255{broadcasts} }} accept",
            "ip protocol igmp accept",
        )
        # The fib lookup accepts 0.0.0.0/8 for the sake of DHCP, so drop it explicitly.
        forged: tuple[str, ...] = ("ip saddr 0.0.0.0/8 drop", "fib saddr . iif oif missing drop")
    else:
        # Listener and neighbour discovery are for the router. No container may be another one's
        # router.
        ignored = (
            "ip6 daddr != ff00::/8 accept",
            "icmpv6 type 130-137 accept",
            "icmpv6 type 143 accept",
        )
        forged = (
            "ip6 saddr :: drop",
            "ip6 saddr fe80::/10 iifname . ip6 saddr != @link_local drop",
            "ip6 saddr != fe80::/10 fib saddr . iif oif missing drop",
        )
    limit = f"limit rate over {rate}/second burst {rate} packets"
    chains = {
        "send": Chain("", ("iifname . meta mark != @ports dup to meta mark map @receivers",)),
        "step": Chain("", ("meta mark set meta mark map @next goto send", "drop")),
        "steps": Chain("", ("jump step",) * _UNROLLED),
        "rounds": Chain("", ("jump steps",) * _UNROLLED),
        "copy": Chain(
            "",
            (
                # "dup" lowers the TTL. Discovery protocols send with 1, and VRRP accepts only 255.
                raise_by_one(version),
                # Never back into the tunnel, so there are no loops.
                *([f"{_PORT} dup to {hop}"] if across_nodes else []),
                *("jump rounds",) * _UNROLLED,
                "meta mark set meta mark map @next counter",  # There are over MAX_RECEIVERS.
                "drop",
            ),
        ),
        "local": Chain(
            "", (*forged, f"update @rates {{ iifname {limit} }} counter drop", "goto copy")
        ),
        "groups": Chain(
            "",
            (
                "meta mark != 0 drop",  # our own copy, for a group that the router is in
                *ignored,
                f"{_PORT} goto local",
            ),
        ),
        "prerouting": Chain(
            "prerouting priority -450",
            (
                "meta pkttype != host goto groups",
                *([f"{ip} daddr {hop} drop"] if across_nodes else []),
            ),
        ),
    }
    if across_nodes:
        # A packet out of the tunnel may carry a sum of its bytes (CHECKSUM_COMPLETE), which "dup"
        # leaves stale, so receivers would discard it. Connection tracking verifies the checksum and
        # drops that sum.
        tracked = f"meta pkttype broadcast {_VXLAN} ct state != untracked goto remote"
        chains["remote"] = Chain("", (*ignored, "goto copy"))
        chains["tracked"] = Chain("prerouting priority -150", (tracked,))
    return build_table(ip, names.MULTICAST_TABLE, chains, sets=sets)


def dropped_packets(listing: Listing) -> int:
    """Return how many packets the rules of a listing have counted as dropped."""
    rules = (item["rule"] for item in listing if "rule" in item)
    dropped = 0
    for rule in rules:
        for expression in rule["expr"]:
            if "counter" in expression:
                dropped += expression["counter"]["packets"]
    return dropped
