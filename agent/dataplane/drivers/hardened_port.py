"""Detects a firewall rule that admits traffic to the data path port only inside IPsec.

Docker recommends such a rule for swarms whose networks are all encrypted. It would drop ESP in UDP.
"""

from __future__ import annotations

from swarm.errors import HostError
from swarm.linux.firewall import ACCEPT, DROP, RAW_PAYLOAD, Filter, Packet, Rule
from swarm.linux.firewall_reader import read_filters


def find_rule(port: int, version: int) -> str:
    """Return the text of a rule that requires IPsec for a UDP port, or "" if there is none."""
    try:
        filters = read_filters(version, hooks=("prerouting", "input"))
    except HostError:  # The preflight check reports that nftables is unusable.
        return ""
    packet = {"l4proto": "udp", "dport": str(port)}
    for table in filters:
        plain = _rules_for_port(table, packet | {"ipsec": "missing"})
        for rule in plain:
            if rule.target == DROP and rule.tests("ipsec"):
                return rule.text
        if any(rule.target == ACCEPT for rule in plain):
            continue
        for rule in _rules_for_port(table, packet | {"ipsec": "exists"}):
            if rule.target == ACCEPT:
                return rule.text
    return ""


def _rules_for_port(table: Filter, packet: Packet) -> list[Rule]:
    """Return the rules that match a packet by its port, except Docker's own, which select a VNI."""
    return [
        rule for rule in table.walk(packet) if rule.tests("dport") and not rule.tests(RAW_PAYLOAD)
    ]
