"""Builds the host's table ``inet overswarm-outbound`` for outbound rules. Does no I/O.

The table identifies a container by the host's end of its outbound interface, which the container
cannot forge. Requests are checked before the NAT of published ports and replies after it, so the
rules also cover those ports and the host itself. Verdicts are not cached, because other programs
use the host's connection marks. Removing a rule therefore also ends its connections.

A host name in a rule has two sets of interfaces and addresses. :mod:`agent.policy.gate` fills the
*resolved* set from DNS answers, and new connections need an element in it. Their packets fill the
*used* set, which is enough for a connection that exists. So a connection outlives its TTL, but not
its rule.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Final

from agent.dataplane.plan.matches import IP
from agent.nft import Elements, Table
from agent.policy.matches import (
    UNRECORDED,
    Element,
    by_set,
    digest,
    flow_set,
    hooked,
    port_matches,
    prefix_matches,
    record_rules,
)
from agent.policy.rules import DIRECTIONS, OUTBOUND_TABLE, REQUEST, Direction
from swarm.reports.flows import ALLOWED, REFUSED
from swarm.settings.policy import OutboundRule, names_in

MAX_USED: Final = 65535
"""Capacity of the nftables set that tracks which of a host name's addresses are in use.

If it is full, a new connection only lasts until its DNS answer expires.
"""
USED_TIMEOUT: Final = "5d"
"""Idle time after which a resolved address no longer counts as in use by a container.

It equals conntrack's timeout for TCP connections.
"""

_NEIGHBOURS: Final = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255"


def table(limited: Mapping[str, tuple[OutboundRule, ...]]) -> tuple[Table, Elements]:
    """Return the outbound table and its elements, given the rules of each interface."""
    chains = {
        "prerouting": ("iifname @limited goto judge",),
        "judge": (
            "ct direction reply accept",
            "ct state related accept",
            f"{_NEIGHBOURS} fib daddr type {{ local, multicast }} accept",
            "ct state invalid,untracked drop",
            "iifname vmap @request",
        ),
        "postrouting": ("oifname @limited ct direction reply oifname vmap @reply",),
        "allow": (f"ct status & confirmed == 0 jump {ALLOWED}", "accept"),
        "refuse": (
            f"jump {REFUSED}",
            "meta l4proto tcp reject with tcp reset",
            "reject with icmpx admin-prohibited",
        ),
        ALLOWED: record_rules(ALLOWED, "iifname . {ip} daddr", "dport"),
        REFUSED: record_rules(REFUSED, "iifname . {ip} daddr", "dport"),
    }
    elements: list[Element] = []
    for interface, rules in limited.items():
        elements.append(("limited", interface, ""))
        for direction in DIRECTIONS:
            name = f"{direction.name}-{digest(rules)}"
            elements.append((direction.name, interface, f"goto {name}"))
            chains[name] = _container_rules(rules, direction)
    logs = {}
    for outcome in (ALLOWED, REFUSED):
        for version in IP:
            logs[f"{outcome}{version}"] = flow_set("ifname", version)
    patterns: set[str] = set()
    for rules in limited.values():
        patterns.update(names_in(rules))
    for pattern in sorted(patterns):
        for version in IP:
            key = f"ifname . ipv{version}_addr"
            logs[resolved_set(pattern, version)] = f"{key}; flags timeout"
            logs[used_set(pattern, version)] = (
                f"{key}; flags dynamic,timeout; timeout {USED_TIMEOUT}; size {MAX_USED}"
            )
    layout = Table(
        name=OUTBOUND_TABLE,
        owner="policy",
        chains=hooked(chains, prerouting=-110, postrouting=110),
        sets={
            "limited": "ifname",
            **{direction.name: "ifname : verdict" for direction in DIRECTIONS},
        },
        logs=logs,
        counters=(ALLOWED, REFUSED, UNRECORDED),
    )
    return layout, by_set(elements)


def resolved_set(pattern: str, version: int) -> str:
    return f"resolved{version}-{digest([pattern])}"


def used_set(pattern: str, version: int) -> str:
    return f"used{version}-{digest([pattern])}"


def _container_rules(rules: tuple[OutboundRule, ...], direction: Direction) -> tuple[str, ...]:
    """Return the nftables rules that check a container's packets in one direction."""
    if direction is REQUEST:
        lines = []
        allow = "goto allow"
        refuse = "goto refuse"
    else:
        lines = ["ct state related accept"]
        allow = "accept"
        refuse = "drop"
    for rule in rules:
        for ports in port_matches(rule.ports, direction.port):
            for prefixes in prefix_matches(rule.prefixes, direction.server):
                lines.append(f"{ports} {prefixes} {allow}")
    for rule in rules:
        lines += _name_rules(rule, direction, allow)
    lines.append(refuse)
    return tuple(lines)


def _name_rules(rule: OutboundRule, direction: Direction, allow: str) -> Iterator[str]:
    """Yield the nftables rules that allow an outbound rule's host names in one direction."""
    matches = port_matches(rule.ports, direction.port)
    for pattern, ports, version in itertools.product(rule.names, matches, IP):
        key = f"{direction.interface} . {IP[version]} {direction.server}"
        resolved = f"@{resolved_set(pattern, version)}"
        used = f"@{used_set(pattern, version)}"
        update = f"update {used} {{ {key} }}"
        yield f"{ports} ct status & confirmed != 0 {key} {used} {update} {allow}"
        yield f"{ports} {key} {resolved} {update} {allow}"
        yield f"{ports} {key} {resolved} {allow}"  # The fallback if the used set is full.
