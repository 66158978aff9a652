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

from agent.nft import Elements, Table
from agent.policy.matches import (
    IP,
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
from agent.policy.rules import ALLOWED, DIRECTIONS, OUTBOUND_TABLE, REFUSED, REQUEST
from swarm.settings.policy import OutboundRule, names_in

MAX_USED: Final = 65535
"""Capacity of the set of addresses in use for one host name.

If it is full, a new connection only lasts until its DNS answer expires.
"""
USED_TIMEOUT: Final = "5d"
"""Idle timeout of an address in use. It equals conntrack's timeout for TCP connections."""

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
        **{
            name: record_rules(name, "iifname . {ip} daddr", "dport") for name in (ALLOWED, REFUSED)
        },
    }
    elements: list[Element] = []
    for interface, rules in limited.items():
        elements.append(("limited", interface, ""))
        for way in DIRECTIONS:
            name = f"{way.name}-{digest(rules)}"
            allow, refuse = ("goto allow", "goto refuse") if way is REQUEST else ("accept", "drop")
            elements.append((way.name, interface, f"goto {name}"))
            chains[name] = (
                *([] if way is REQUEST else ["ct state related accept"]),
                *(
                    f"{ports} {prefixes} {allow}"
                    for rule in rules
                    for ports in port_matches(rule.ports, way.port)
                    for prefixes in prefix_matches(rule.prefixes, way.server)
                ),
                *(
                    line
                    for rule in rules
                    for line in _name_rules(rule, way.port, way.server, allow)
                ),
                refuse,
            )
    logs = {f"{name}{v}": flow_set("ifname", v) for name in (ALLOWED, REFUSED) for v in IP}
    for pattern in sorted(names_in(rule for rules in limited.values() for rule in rules)):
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
        sets={"limited": "ifname", **{way.name: "ifname : verdict" for way in DIRECTIONS}},
        logs=logs,
        counters=(ALLOWED, REFUSED, UNRECORDED),
    )
    return layout, by_set(elements)


def resolved_set(pattern: str, version: int) -> str:
    return f"resolved{version}-{digest([pattern])}"


def used_set(pattern: str, version: int) -> str:
    return f"used{version}-{digest([pattern])}"


def _name_rules(rule: OutboundRule, port: str, server: str, allow: str) -> Iterator[str]:
    """Yield what allows the names of a rule in one direction; ``port`` and ``server`` are the fields of the server."""
    for pattern, ports, version in itertools.product(
        rule.names, port_matches(rule.ports, port), IP
    ):
        key = f"{'iifname' if server == 'daddr' else 'oifname'} . {IP[version]} {server}"
        resolved, used = (f"@{name(pattern, version)}" for name in (resolved_set, used_set))
        update = f"update {used} {{ {key} }}"
        yield f"{ports} ct status & confirmed != 0 {key} {used} {update} {allow}"
        yield f"{ports} {key} {resolved} {update} {allow}"
        yield f"{ports} {key} {resolved} {allow}"  # the used set is full
