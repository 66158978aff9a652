"""The nftables table that resets clients which wait for a lost backend. This module does no I/O.

A router has it only while one of its backends does not respond. A client's first unanswered packet
adds its connection to the sets ``waiting`` and ``recent``, and any reply takes it out of
``waiting``. So a working connection is never reset, even if the agent has stopped or has yet to
notice that the fault is over.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from agent.balancer.backends import Target, address_of
from agent.dataplane.names import BRIDGE
from agent.dataplane.plan.matches import IP
from agent.nft.table import Chain, Elements, Table

UNANSWERED_SECONDS: Final = 2
"""Time for which a client must have waited before its next packet is answered with a reset."""

_WAITING_SECONDS: Final = 300
"""Lifetime of the record that a client waits. It exceeds TCP's longest retransmission timeout."""


def table(name: str) -> Table:
    """Return the table, with the given name."""
    sets = {}
    logs = {}
    rules = []
    for version, ip in IP.items():
        address = f"ipv{version}_addr"
        end = f"{address} . inet_service"
        sets[f"watched{version}"] = sets[f"lost{version}"] = address
        for log, seconds in (("waiting", _WAITING_SECONDS), ("recent", UNANSWERED_SECONDS)):
            logs[f"{log}{version}"] = f"{end} . {end}; flags dynamic,timeout; timeout {seconds}s"
        key = f"ct reply {ip} saddr . ct reply proto-src . ct reply {ip} daddr . ct reply proto-dst"
        tcp = f"meta nfproto ipv{version} meta l4proto tcp"
        request = f"{tcp} ct direction original tcp flags & (syn | rst) == 0"
        waiting = f"@waiting{version}"
        recent = f"@recent{version}"
        has_waited = f"{key} {waiting} {key} != {recent}"
        start_waiting = f"{key} != {waiting} update {recent} {{ {key} }} add {waiting} {{ {key} }}"
        rules += [
            f"{tcp} ct direction reply delete {waiting} {{ {key} }}",
            f"{request} ct reply {ip} saddr @lost{version} {has_waited} reject with tcp reset",
            f"{request} ct reply {ip} saddr @watched{version} {start_waiting}",
        ]
    balanced = "ct status dnat goto balanced"
    chains = {
        # The reset for a bridged packet bypasses NAT, so it must be made before the translation.
        "bridged": Chain("prerouting priority -150", (f'iifname "{BRIDGE}" {balanced}',)),
        "forward": Chain("forward priority 15", (f'iifname != "{BRIDGE}" {balanced}',)),
        "balanced": Chain(rules=tuple(rules)),
    }
    return Table(name=name, owner="balancer", chains=chains, sets=sets, logs=logs)


def elements(watched: Iterable[Target], lost: Iterable[Target]) -> Elements:
    """Return the table's set elements. Empty sets are left out."""
    sets: dict[str, dict[str, str]] = {}
    for name, targets in (("watched", watched), ("lost", lost)):
        for ip in map(address_of, targets):
            sets.setdefault(f"{name}{ip.version}", {})[str(ip)] = ""
    return sets
