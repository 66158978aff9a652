"""The nftables rules that limit flooding and learning on a bridge. This module does no I/O.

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

KERNEL_OPTIONS: Final = "BRIDGE, NF_TABLES_BRIDGE, NFT_LIMIT"

_RESPONDER: Final = f'"{names.RESPONDER}"'
_FROM_CONTAINER: Final = f'iifname "{names.PORT_PREFIX}*"'
_PER_PORT: Final = f"ifname; size 65535; flags dynamic,timeout; timeout {AGEING_SECONDS}s"
_TARGET6: Final = "@th,64,128"
"""The target address of a neighbour solicitation. Before 1.0.9, nft has no name for it."""

_FOR_KNOWN_ADDRESS: Final = (
    "arp operation request arp daddr ip @known4",
    # Duplicate address detection is left to the owner.
    f"icmpv6 type nd-neighbor-solicit ip6 saddr != :: {_TARGET6} @known6",
)
"""Matches for the requests that the responder answers."""


def tables(router_mac: str, rate: int) -> Iterator[PlannedTable]:
    """Yield a bridged network's tables. A container may flood ``rate`` frames per second."""
    over_rate = f"iifname limit rate over {rate}/second burst {rate} packets"
    too_many = (
        f"iifname limit rate over {NEW_MACS_PER_MINUTE}/minute burst {NEW_MACS_BURST} packets"
    )
    prerouting = (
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
    suppress = (f"{_FROM_CONTAINER} oifname != {_RESPONDER} {m} drop" for m in _FOR_KNOWN_ADDRESS)
    chains = {
        "learn": Chain(rules=learn),
        "flood": Chain(rules=(f"update @floods {{ {over_rate} }} counter drop",)),
        # This has its own limit, so that a container that floods still resolves its peers.
        "resolve": Chain(rules=(f"update @requests {{ {over_rate} }} counter drop",)),
        "prerouting": Chain("prerouting priority -200", prerouting),
        "suppress": Chain(rules=tuple(suppress)),
        "forward": Chain("forward priority -200", ("meta pkttype != other goto suppress",)),
    }
    sets = {
        "macs": "ether_addr",
        "known4": "ipv4_addr",
        "known6": f"typeof {_TARGET6}",
        "learned": (
            f"ether_addr; size {MAX_LEARNED}; flags dynamic,timeout; timeout {AGEING_SECONDS}s"
        ),
        **dict.fromkeys(("arrivals", "floods", "requests"), _PER_PORT),
    }
    yield build_table("bridge", names.TABLE, chains, sets=sets)
    # Frames that enter through the responder's socket bypass the limits.
    guard = Chain("input priority 0", (f"udp dport {names.RESPONDER_PORT} iif != lo drop",))
    yield build_table("inet", names.TABLE, {"input": guard})


def known_mac(mac: str) -> SetElement:
    """Return the set element for a MAC address that gossip or this node has announced."""
    return SetElement(family="bridge", table=names.TABLE, set="macs", value=mac)


def known_address(ip: IPAddress) -> SetElement:
    """Return the set element for an address that the responder answers for."""
    value = str(ip)
    if ip.version == 6:  # as nft lists an integer
        value = hex(int(ip)) if int(ip) >> 64 else str(int(ip))
    return SetElement(family="bridge", table=names.TABLE, set=f"known{ip.version}", value=value)
