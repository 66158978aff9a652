"""Finds the firewall rules that protect a port under Compose, but not once a service publishes it.

Docker forwards a port to a bridge and the container's own port. The routing mesh has another
interface and address, and keeps the published port. This module does no I/O.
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
    for client in sample_clients(filters, (before, after), local):
        later = replace(after, client=client)
        if verdict(filters, later) != DROP:
            earlier = replace(before, client=client)
            if lost := refusals(filters, earlier) - refusals(filters, later):
                return " or ".join(sorted(lost)[:MAX_RULES])
    return ""


def signature(filters: Sequence[Filter], connection: InboundConnection) -> Hashable:
    """Return a value that two connections share if the rules cannot tell their ports apart."""
    reached = []
    for table in filters:
        reached += [tuple(map(id, table.walk(packet))) for packet in connection.packets(table)]
    return replace(connection, port="", target_port=""), tuple(reached)


def refusals(filters: Sequence[Filter], connection: InboundConnection) -> set[str]:
    """Describe the rules that may drop the first packet of a connection."""
    found = set()
    for table in filters:
        packet = next(connection.packets(table), None)
        if packet is not None and packet["tcp_flags"] == "syn":
            found |= {table.describe(rule) for rule in table.walk(packet) if rule.target == DROP}
    return found


def _precedes_docker(rule: Rule) -> bool:
    return rule.target == "DOCKER-USER" or not rule.target.startswith("DOCKER")
