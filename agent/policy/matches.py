"""Builds the fragments of nftables rules that all policy tables use. Does no I/O.

No text from users gets into a rule: only numbers, addresses, and digests as names.
"""

from __future__ import annotations

import hashlib
import ipaddress
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, Final

from agent.dataplane.plan.matches import IP
from agent.nft import Chain, Elements
from swarm.settings.policy import Ports
from swarm.util.ip import IPNetwork

MAX_FLOWS: Final = 16384
"""Capacity of each nftables set that records connections."""
FLOW_TIMEOUT: Final = "1h"
UNRECORDED: Final = "unrecorded"
"""Name of the counter for connections that were not recorded because their set was full."""


_NUMBERS: Final = {"tcp": 6, "udp": 17, "sctp": 132}
_HAS_PORTS: Final = "{ 6, 17, 132 }"


Element = tuple[str, str, str]
"""An nftables element as (set or map name, key, value). The value is empty in a set."""


def by_set(elements: Iterable[Element]) -> Elements:
    grouped: dict[str, dict[str, str]] = {}
    for name, key, value in elements:
        grouped.setdefault(name, {})[key] = value
    return grouped


def hooked(chains: Mapping[str, tuple[str, ...]], **priorities: int) -> dict[str, Chain]:
    """Build nftables chains from a mapping of chain names to rules.

    A chain listed in ``priorities`` is attached to the netfilter hook of the same name.
    """
    hooks = {name: f"{name} priority {priority}" for name, priority in priorities.items()}
    return {name: Chain(hooks.get(name, ""), rules) for name, rules in chains.items()}


def digest(parts: Iterable[object]) -> str:
    """Return a hash of ``parts``, for naming a set or chain after its content."""
    return hashlib.sha256("\n".join(map(str, parts)).encode()).hexdigest()[:20]


def port_matches(ports: Collection[Ports], field: str) -> Iterator[str]:
    """Yield one nftables port match per protocol. ``field`` is ``dport`` or ``sport``."""
    if Ports("all") in ports:
        yield ""
        return
    if Ports("icmp") in ports:
        yield "meta l4proto { 1, 58 }"
    for protocol, number in _NUMBERS.items():
        ranges = _merge_ranges(entry for entry in ports if entry.protocol == protocol)
        if ranges:
            listed = ", ".join(_format_range(first, last) for first, last in ranges)
            yield f"meta l4proto {number} th {field} {{ {listed} }}"


def _merge_ranges(ports: Iterable[Ports]) -> list[tuple[int, int]]:
    """Merge adjacent and overlapping port ranges, because nftables rejects overlaps."""
    ranges: list[tuple[int, int]] = []
    for entry in sorted(ports):
        if ranges:
            first, last = ranges[-1]
            if entry.first <= last + 1:
                ranges[-1] = (first, max(last, entry.last))
                continue
        ranges.append((entry.first, entry.last))
    return ranges


def _format_range(first: int, last: int) -> str:
    return str(first) if first == last else f"{first}-{last}"


def prefix_matches(prefixes: Collection[IPNetwork], field: str) -> Iterator[str]:
    """Yield one nftables address match per IP version. ``field`` is ``saddr`` or ``daddr``."""
    for version, ip in IP.items():
        same: list[Any] = [prefix for prefix in prefixes if prefix.version == version]
        merged = list(ipaddress.collapse_addresses(same))
        if merged and merged[0].prefixlen == 0:
            yield f"meta nfproto ipv{version}"
        elif merged:
            yield f"{ip} {field} {{ {', '.join(map(str, merged))} }}"


def flow_set(first: str, version: int) -> str:
    """Return the definition of an nftables set that records connections.

    ``first`` is the nftables type of the field that identifies the client.
    """
    return (
        f"{first} . ipv{version}_addr . inet_proto . inet_service; flags dynamic,timeout;"
        f" timeout {FLOW_TIMEOUT}; size {MAX_FLOWS}; counter"
    )


def record_rules(outcome: str, ends: str, port: str) -> tuple[str, ...]:
    """Return the rules of a chain that records a connection.

    Args:
        outcome: the name of the counter, and of the sets without their IP version.
        ends: the expression for client and server, with ``{ip}`` for ``ip`` or ``ip6``.
        port: ``dport`` or ``sport``, whichever is the server's.
    """
    rules = [f'counter name "{outcome}"']
    for version, ip in IP.items():
        key = f"@{outcome}{version} {{ {ends.format(ip=ip)} . meta l4proto . th {port}"
        family = f"meta nfproto ipv{version}"
        # Before Linux 5.10.234, elements that a rule adds do not get their set's counter.
        rules += (
            f"{family} meta l4proto {_HAS_PORTS} update {key} counter }} return",
            f"{family} meta l4proto != {_HAS_PORTS} update {key} & 0 counter }} return",
        )
    return (*rules, f'counter name "{UNRECORDED}"')
