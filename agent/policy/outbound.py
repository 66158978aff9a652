"""The table ``inet overswarm-outbound`` on the host, for containers with outbound rules. Pure.

It recognises a container by the host's end of its outbound interface, which the container cannot forge. Requests are judged
before the translation of published ports and replies after it, so the rules also cover those ports and the host itself.
Every packet is judged, which ends a connection together with its rule; the host's connection marks belong to others.
"""

from __future__ import annotations

from collections.abc import Mapping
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
from swarm.policy import OutboundRule

_NEIGHBOURS: Final = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255"


def table(limited: Mapping[str, tuple[OutboundRule, ...]]) -> tuple[Table, Elements]:
    """Return the table for containers with these rules, by the name of their interface."""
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
                refuse,
            )
    layout = Table(
        name=OUTBOUND_TABLE,
        owner="policy",
        chains=hooked(chains, prerouting=-110, postrouting=110),
        sets={"limited": "ifname", **{way.name: "ifname : verdict" for way in DIRECTIONS}},
        logs={f"{name}{v}": flow_set("ifname", v) for name in (ALLOWED, REFUSED) for v in IP},
        counters=(ALLOWED, REFUSED, UNRECORDED),
    )
    return layout, by_set(elements)
