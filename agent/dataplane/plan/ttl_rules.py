"""The rules with which a router keeps the TTL and hop limit, as a switch does. Does no I/O.

The kernel lowers the TTL before the forward hook, so the rules raise it again there. A packet with
a TTL of 1 would not get that far. It is raised beforehand instead, and marked.

Routers need no TTL against loops: they never send a packet from a tunnel back into one, and every
container or host that forwards a packet lowers the TTL itself.

Source: Linux ``net/ipv4/ip_forward.c``; RFC 5082 for the protocols that require a TTL of 255.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from agent.nft.table import Chain

_RAW_TTL: Final = {4: "@nh,64,8", 6: "@nh,56,8"}
"""The TTL or hop limit as a raw nftables expression. Writing to it does not update the checksum."""

_TTL: Final = {4: "ip ttl", 6: "ip6 hoplimit"}
_USUAL: Final = 64
"""Linux's default TTL, which has a cheaper rule of its own."""
_RAISED: Final = 0x0080_0000
"""Bit in the packet mark of a packet whose TTL was raised before it was routed."""

# nft can only update the checksum for a constant TTL. Setting this bit of the IP id has the same
# effect on it as raising the TTL, and a raw write then undoes the change to the id.
_ID_BIT: Final = 0x100
_FLIP_WITH_CHECKSUM: Final = f"ip id set ip id ^ {_ID_BIT}"
_FLIP_RAW: Final = f"@nh,32,16 set @nh,32,16 ^ {_ID_BIT}"


def raise_by_one(version: int) -> str:
    """Return a statement that adds 1 to the TTL or hop limit, without updating the checksum."""
    plus_one = ", ".join(f"{ttl} : {(ttl + 1) % 256}" for ttl in range(256))
    return f"{_RAW_TTL[version]} set {_RAW_TTL[version]} map {{ {plus_one} }}"


def forward_rules(versions: Collection[int]) -> list[str]:
    """Return the last rules of a router's forward chain, which needs :func:`chains`, too."""
    if not versions:
        return []
    rules = []
    for version in sorted(versions):
        rules.append(f"{_TTL[version]} {_USUAL - 1} {_TTL[version]} set {_USUAL} accept")
    rules.append(f"meta mark & {_RAISED:#x} != 0 meta mark set meta mark ^ {_RAISED:#x} accept")
    if 6 in versions:
        rules.append(f"meta nfproto ipv6 {raise_by_one(6)}")
    if 4 in versions:
        rules.append(f"ip id & {_ID_BIT} == 0 {_FLIP_WITH_CHECKSUM} {_FLIP_RAW} goto raise-ttl")
        rules.append(f"meta nfproto ipv4 {_FLIP_RAW} {_FLIP_WITH_CHECKSUM} goto raise-ttl")
    return rules


def chains(versions: Collection[int]) -> dict[str, Chain]:
    """Return the other chains that keep the TTL for these IP versions."""
    if not versions:
        return {}
    expiring = []
    for version in sorted(versions):
        ttl = _TTL[version]
        mark = f"meta mark set meta mark | {_RAISED:#x}"
        expiring.append(f"{ttl} 1 fib daddr type unicast {ttl} set 2 {mark}")
    # After the load balancer, which overwrites the mark and the destination.
    needed = {"expiring": Chain("prerouting priority -90", tuple(expiring))}
    if 4 in versions:
        needed["raise-ttl"] = Chain(rules=(raise_by_one(4),))
    return needed
