"""Finds the firewall rules that protect a port under Compose, but not once a service publishes it.

Docker forwards a port to a bridge and the container's own port. The routing mesh has another
interface and address, and keeps the published port. A rule protects a port if it drops any packet
of the handshake, including the reply. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from itertools import filterfalse, takewhile
from typing import Final

from swarm.linux.firewall import ACCEPT, DROP, RETURN, Condition, Filter, Packet, Rule
from swarmctl.diagnose.local.firewall import with_mesh_accepted
from swarmctl.diagnose.local.firewall_changes import is_iptables_forward
from swarmctl.diagnose.local.firewall_connections import InboundConnection, sample_clients, verdict

MAX_RULES: Final = 3
"""Number of rules that one message quotes."""


_CLIENT_PORT: Final = "45000"
"""A typical port of a client. A rule for some other port in that range protects nothing."""
_METADATA_SERVICE: Final = "169.254.169.254"
"""An address that firewalls often keep containers from, but which is never a client."""
_ANY_CLIENT: Final = "1.0.0.0-223.255.255.255"
_FAIL2BAN: Final = "f2b-"
"""The prefix of the chains, sets and tables in which fail2ban keeps its temporary bans."""


def users_filters(filters: Sequence[Filter]) -> Iterator[Filter]:
    """Yield the filters with only the user's rules: not fail2ban's, Docker's or the agent's."""
    for table in map(_without_bans, filters):
        if table.table == "ip docker-bridges" or " overswarm" in table.table:
            continue
        if is_iptables_forward(table):
            rules = list(takewhile(_precedes_docker, table.chains.get("FORWARD", ())))
            chains = {**table.chains, "FORWARD": rules}
            yield with_mesh_accepted(replace(table.starting_at("FORWARD"), chains=chains))
        elif table.table != "inet firewalld" or table.hook == "input":
            yield table


def _without_bans(table: Filter) -> Filter:
    def is_ban(rule: Rule) -> bool:
        return any(_FAIL2BAN in text for text in (table.table, rule.text))

    chains = {name: list(filterfalse(is_ban, rules)) for name, rules in table.chains.items()}
    return replace(table, chains=chains)


def lost_rule(
    filters: Sequence[Filter],
    before: InboundConnection,
    after: InboundConnection,
    local: Sequence[str],
) -> str:
    """Describe the rules that may turn a client away ``before``, but not ``after``."""
    for client in sample_clients(filters, (before, after), (*local, _METADATA_SERVICE)):
        later = replace(after, client=client)
        if verdict(filters, later) != DROP:
            earlier = replace(before, client=client)
            if lost := _drops(filters, earlier) - _drops(filters, later):
                return " or ".join(sorted({rule for _, rule in lost})[:MAX_RULES])
    return ""


def restricting_rule(filters: Sequence[Filter], connection: InboundConnection) -> str:
    """Describe a rule that keeps a port private, if there is one.

    Such a rule turns away a stranger, whom no rule names, or closes this very port to a subnet.
    Lists of unwanted addresses and rate limits leave a port public.
    """
    for table in filters:
        for packet in _typical_packets(table, replace(connection, client=_ANY_CLIENT)):
            chains = {name: _matching(rules, packet) for name, rules in table.chains.items()}
            for rule in replace(table, chains=chains).walk(packet):
                if rule.target == DROP:
                    return table.describe(rule)
    return ""


def _matching(rules: Sequence[Rule], packet: Packet) -> list[Rule]:
    """Return the rules that match a stranger's packet, without their conditions."""
    return [
        replace(rule, conditions=())
        for rule in rules
        if rule.may_match(packet) and all(_is_assumed(rule, it) for it in rule.unknowns(packet))
    ]


def _is_assumed(rule: Rule, condition: Condition) -> bool:
    """Return whether to assume a condition that cannot be evaluated for a stranger."""
    if condition.field == "-m":  # It only loads the module for the options that follow.
        return True
    if "limit" in condition.field:  # The stranger is within the limit, so is let through.
        return rule.target in {ACCEPT, RETURN}
    names_port = rule.tests("dport") or rule.tests("original_dport")
    if condition.field == "saddr" and rule.target == DROP and names_port:
        return condition.negated or any(len(listed) > 1 for listed in condition.ranges or ())
    return condition.negated


def signature(filters: Sequence[Filter], connection: InboundConnection) -> Hashable:
    """Return a value that two connections share if the rules cannot tell their ports apart."""
    reached = []
    for table in filters:
        reached += [tuple(map(id, table.walk(packet))) for packet in connection.packets(table)]
    return replace(connection, port="", target_port=""), tuple(reached)


def _drops(filters: Sequence[Filter], connection: InboundConnection) -> set[tuple[str, str]]:
    """Return each rule that may drop a packet, preceded by the TCP flags of that packet."""
    found = set()
    for table in filters:
        for packet in _typical_packets(table, connection):
            rules = [rule for rule in table.walk(packet) if rule.target == DROP]
            found |= {(packet["tcp_flags"], table.describe(rule)) for rule in rules}
    return found


def _typical_packets(table: Filter, connection: InboundConnection) -> Iterator[Packet]:
    for packet in connection.packets(table):
        yield {**packet, "dport" if packet["tcp_flags"] == "syn,ack" else "sport": _CLIENT_PORT}


def _precedes_docker(rule: Rule) -> bool:
    return rule.target == "DOCKER-USER" or not rule.target.startswith("DOCKER")
