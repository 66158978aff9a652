"""Finds a firewall rule that admits the data path's port only inside IPsec.

Docker recommends one for swarms whose networks are all encrypted. It would drop ESP inside UDP.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from agent.dataplane.drivers import iptables
from agent.dataplane.names import TABLE
from swarm.errors import HostError
from swarm.linux.nftables import Nftables

_ONE_NETWORK: Final = re.compile(r"-m (u32|bpf) |@th,")
"""Docker's own rules, which select a VNI."""
_REFUSES_PLAIN: Final = re.compile(r"(?i)(--dir in --pol none|ipsec missing).* (drop|reject)\b")
_INSIDE_IPSEC: Final = re.compile(r"--dir in --pol ipsec|ipsec exists")
_ACCEPTS: Final = re.compile(r"(?i) accept\b")


def find_rule(port: int, version: int) -> str:
    """Return such a rule of the calling thread's host; empty if there is none."""
    names_port = re.compile(rf"dports? (\{{[^}}]* |\S*,)?{port}\b")
    rules = [
        rule.strip()
        for rule in _rules(version)
        if names_port.search(rule) and not _ONE_NETWORK.search(rule)
    ]
    accepting = list(filter(_ACCEPTS.search, rules))
    if accepting and all(map(_INSIDE_IPSEC.search, accepting)):
        return accepting[0]
    return next(filter(_REFUSES_PLAIN.search, rules), "")


def _rules(version: int) -> Iterator[str]:
    """Yield the lines of other programs' tables that filter input."""
    family = "ip" if version == 4 else "ip6"
    tables = set()
    with contextlib.suppress(HostError), Nftables() as nft:  # the preflight check reports it
        for item in nft.query("list chains"):
            chain = item.get("chain", {})
            if chain.get("hook") == "input" and chain["family"] in {family, "inet"}:
                tables.add((chain["family"], chain["table"], chain["name"] == "INPUT"))
        for table_family, name, _ in tables - {(family, "filter", True)}:
            if not name.startswith(TABLE):
                yield from nft.text(f"list table {table_family} {name}").splitlines()
    yield from iptables.filter_rules(version, has_nft_table=(family, "filter", True) in tables)
