"""The nftables rules of a bridge, which mainly limit flooding and learning. Does no I/O.

A bridge does not tell nftables which MAC addresses it knows. So the set ``macs`` repeats its static
entries, and the set ``learned`` follows its dynamic ones, with the same lifetime. A frame for any
other MAC is going to be flooded. A frame from a MAC that cannot be recorded is dropped, before the
bridge learns it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from agent.dataplane import names
from agent.dataplane.plan.firewall import build_table
from agent.dataplane.plan.matches import IP
from agent.dataplane.plan.objects import PlannedTable, SetElement
from agent.nft import Chain
from swarm.util.ip import IPAddress

MAX_LEARNED: Final = 8192
"""Maximum number of MAC addresses that a node learns on one network."""

NEW_MACS_BURST: Final = 256
"""Number of new MAC addresses that one container can use at once."""

NEW_MACS_PER_MINUTE: Final = 60
"""Rate at which a container can use more new MAC addresses after that."""

AGEING_SECONDS: Final = 300
"""Time after which bridges and VXLAN devices forget a silent MAC. This is the kernel's default."""

COUNTING_CHAINS: Final = ("flood", "resolve")
"""The chains that count the frames over the flooding limit."""

LEARNING_CHAIN: Final = "learn"
"""The chain that counts the frames over the limits on MAC addresses."""

KERNEL_OPTIONS: Final = "BRIDGE, NF_TABLES_BRIDGE, NFT_LIMIT"

_RESPONDER: Final = f'"{names.RESPONDER}"'
_FROM_CONTAINER: Final = f'iifname "{names.PORT_PREFIX}*"'
_PER_PORT: Final = f"ifname; size 65535; flags dynamic,timeout; timeout {AGEING_SECONDS}s"
_TARGET6: Final = "@th,64,128"
"""The target address of a neighbour solicitation. Before 1.0.9, nft has no name for it."""

_FOR_KNOWN_ADDRESS: Final = (
    (
        "ether type arp arp operation request arp daddr ip @known4"
        " arp saddr ip != 0.0.0.0 arp saddr ether . arp daddr ip != @local4"
    ),
    f"ether type ip6 icmpv6 type nd-neighbor-solicit ip6 saddr != :: {_TARGET6} @known6",
)
"""Matches for the requests that the responder answers.

Announcements, duplicate address detection and requests in a VLAN are left to the containers.
"""


def tables(router_mac: str, rate: int, lowered_mtu: int | None = None) -> Iterator[PlannedTable]:
    """Yield a bridged network's tables.

    Args:
        router_mac: the bridge's own MAC.
        rate: the number of frames that a container may flood per second.
        lowered_mtu: the network's MTU, if some nodes may send larger packets.
    """
    over_rate = f"iifname limit rate over {rate}/second burst {rate} packets"
    too_many = (
        f"iifname limit rate over {NEW_MACS_PER_MINUTE}/minute burst {NEW_MACS_BURST} packets"
    )
    # Packets on their way to or from a gateway container must not be translated.
    in_transit = []
    for version, ip in IP.items():
        in_transit += [
            f"{ip} daddr @vips{version} ether daddr != {router_mac} notrack",
            f"{ip} saddr @vips{version} notrack",
        ]
    prerouting = (
        *in_transit,
        *(["ether saddr @own_mtu jump oversized"] if lowered_mtu else []),
        "ether saddr @macs ether daddr @macs accept",
        f"iifname {_RESPONDER} notrack accept",
        "ether saddr != @macs jump learn",
        f"ether daddr {router_mac} accept",
        "ether daddr @macs accept",
        "ether daddr @learned accept",
        # Nothing translates group addresses, and their copies would race for one conntrack entry.
        "ether daddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 notrack",
        *(f"{_FROM_CONTAINER} {match} goto resolve" for match in _FOR_KNOWN_ADDRESS),
        f"{_FROM_CONTAINER} goto flood",
    )
    learn = (
        f"ether saddr {router_mac} drop",
        f"ether saddr != @learned {_FROM_CONTAINER} update @arrivals {{ {too_many} }} counter drop",
        "update @learned { ether saddr } return",
        "counter drop",  # the set is full
    )
    suppress = (
        *(f"{_FROM_CONTAINER} {match} goto answer" for match in _FOR_KNOWN_ADDRESS),
        f"oifname {_RESPONDER} drop",
    )
    chains = {
        "oversized": Chain(rules=_oversized(router_mac, lowered_mtu) if lowered_mtu else ()),
        "learn": Chain(rules=learn),
        "flood": Chain(rules=(f"update @floods {{ {over_rate} }} counter drop",)),
        # This has its own limit, so that a container that floods still resolves its peers.
        "resolve": Chain(rules=(f"update @requests {{ {over_rate} }} counter drop",)),
        "prerouting": Chain("prerouting priority -200", prerouting),
        "answer": Chain(rules=(f"oifname != {_RESPONDER} drop",)),
        "suppress": Chain(rules=suppress),
        "forward": Chain("forward priority -200", ("meta pkttype != other goto suppress",)),
    }
    sets = {
        "macs": "ether_addr",
        "known4": "ipv4_addr",
        "known6": f"typeof {_TARGET6}",
        "local4": "ether_addr . ipv4_addr",
        "local6": "ether_addr . ipv6_addr",
        "own_mtu": "ether_addr",
        "vips4": "ipv4_addr",
        "vips6": "ipv6_addr",
        "learned": (
            f"ether_addr; size {MAX_LEARNED}; flags dynamic,timeout; timeout {AGEING_SECONDS}s"
        ),
        **dict.fromkeys(("arrivals", "floods", "requests"), _PER_PORT),
    }
    yield build_table("bridge", names.TABLE, chains, sets=sets)
    # Frames that enter through the responder's socket bypass the limits.
    guard = Chain("input priority 0", (f"udp dport {names.RESPONDER_PORT} iif != lo drop",))
    yield build_table("inet", names.TABLE, {"input": guard})


def _oversized(router_mac: str, mtu: int) -> tuple[str, ...]:
    """Return the rules that hand large packets to the router, which fragments or reports them.

    All fragments of a packet must take the same way, because conntrack reassembles them. Packets
    with the lowest or highest TTL stay on the bridge, because their protocols forbid a router.
    """
    route = f"meta pkttype set host ether daddr set {router_mac} accept"
    rules = []
    for version, ttl, is_fragment in (
        (4, "ip ttl", "ip frag-off & 0x3fff != 0"),
        (6, "ip6 hoplimit", "ip6 nexthdr ipv6-frag"),
    ):
        ip = IP[version]
        is_routable = f"ether type {ip} ether daddr . {ip} daddr @local{version} {ttl} 2-254"
        rules.append(f"{is_routable} meta length > {mtu} {route}")
        rules.append(f"{is_routable} {is_fragment} {route}")
    return tuple(rules)


def own_mtu(mac: str) -> SetElement:
    """Return the set element for a MAC whose node does not follow the network's MTU."""
    return SetElement(family="bridge", table=names.TABLE, set="own_mtu", value=mac)


def known_mac(mac: str) -> SetElement:
    """Return the set element for a MAC address that gossip or this node has announced."""
    return SetElement(family="bridge", table=names.TABLE, set="macs", value=mac)


def local_address(mac: str, ip: IPAddress) -> SetElement:
    """Return the set element for an assigned address of a local container."""
    value = f"{mac} . {ip}"
    return SetElement(family="bridge", table=names.TABLE, set=f"local{ip.version}", value=value)


def virtual_address(ip: IPAddress) -> SetElement:
    """Return the set element for a service's virtual address."""
    return SetElement(family="bridge", table=names.TABLE, set=f"vips{ip.version}", value=str(ip))


def known_address(ip: IPAddress) -> SetElement:
    """Return the set element for an address that the responder answers for."""
    value = str(ip)
    if ip.version == 6:  # nft lists this key as an integer.
        value = hex(int(ip)) if int(ip) >> 64 else str(int(ip))
    return SetElement(family="bridge", table=names.TABLE, set=f"known{ip.version}", value=value)
