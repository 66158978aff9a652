"""Finds the firewall rules that protect a port under Compose, but not once a service publishes it.

Docker forwards a port to a bridge and the container's own port. The routing mesh has another
interface and address, and keeps the published port. A rule protects a port if it drops any packet
of the handshake, including the reply. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final

from swarm.linux.firewall import DROP, Filter, Rule
from swarmctl.diagnose.local.firewall import with_mesh_accepted
from swarmctl.diagnose.local.firewall_changes import is_iptables_forward
from swarmctl.diagnose.local.firewall_connections import InboundConnection, sample_clients, verdict

MAX_RULES: Final = 3
"""Number of rules that one warning quotes."""


_CLIENT_PORT: Final = "45000"
"""A typical port of a client. A rule for some other port in that range protects nothing."""
_METADATA_SERVICE: Final = "169.254.169.254"
"""An address that firewalls often keep containers from, but which is never a client."""


def users_filters(filters: Sequence[Filter]) -> Iterator[Filter]:
    """Yield the filters without the rules that Docker and the agent adapt to each port."""
    for table in filters:
        if table.table == "ip docker-bridges" or " overswarm" in table.table:
            continue
        if is_iptables_forward(table):
            rules = list(takewhile(_precedes_docker, table.chains.get("FORWARD", ())))
            chains = {**table.chains, "FORWARD": rules}
            yield with_mesh_accepted(replace(table.starting_at("FORWARD"), chains=chains))
        elif table.table != "inet firewalld" or table.hook == "input":
            yield table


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


def restricting_rule(
    filters: Sequence[Filter], connection: InboundConnection, local: Sequence[str]
) -> str:
    """Describe a rule that may turn some remote client away, if there is one."""
    for client in sample_clients(filters, (connection,), (*local, _METADATA_SERVICE)):
        if rules := refusals(filters, replace(connection, client=client)):
            return min(rules)
    return ""


def signature(filters: Sequence[Filter], connection: InboundConnection) -> Hashable:
    """Return a value that two connections share if the rules cannot tell their ports apart."""
    reached = []
    for table in filters:
        reached += [tuple(map(id, table.walk(packet))) for packet in connection.packets(table)]
    return replace(connection, port="", target_port=""), tuple(reached)


def refusals(filters: Sequence[Filter], connection: InboundConnection) -> set[str]:
    """Describe the rules that may drop a packet of a connection's handshake."""
    return {rule for _, rule in _drops(filters, connection)}


def _drops(filters: Sequence[Filter], connection: InboundConnection) -> set[tuple[str, str]]:
    """Return each rule that may drop a packet, preceded by the TCP flags of that packet."""
    found = set()
    for table in filters:
        for packet in connection.packets(table):
            flags = packet["tcp_flags"]
            typical = {**packet, "dport" if flags == "syn,ack" else "sport": _CLIENT_PORT}
            rules = [rule for rule in table.walk(typical) if rule.target == DROP]
            found |= {(flags, table.describe(rule)) for rule in rules}
    return found


def _precedes_docker(rule: Rule) -> bool:
    return rule.target == "DOCKER-USER" or not rule.target.startswith("DOCKER")
