"""Finds the policy rule that allows a connection, for ``swarm trace``. Does no I/O."""

from __future__ import annotations

from collections.abc import Sequence

from agent.policy.ingress import Isolation
from agent.policy.network import NetworkTable
from swarm.reports.facts import INGRESS_MODE, PolicyFacts
from swarm.settings.policy import Client, Identity, Kind, Mode, OutboundRule, Ports, Rule
from swarm.util.ip import IPAddress


def explain_network(
    table: NetworkTable, source: IPAddress, address: IPAddress, port: int, transport: str = "tcp"
) -> PolicyFacts:
    """Evaluate a network's rules for a TCP or UDP connection. Port 0 matches any connection."""
    client = table.identity(source) or Identity()
    name, rules, stack = table.server(address)

    own_rule = "a container may always reach itself" if source == address else ""

    def matching_rule(protocol: str, number: int) -> str:
        for rule in rules:
            checked = rule if protocol else Rule((Ports("all"),), rule.clients)
            if checked.allows(client, source, protocol, number, stack=stack):
                return str(rule)
        return ""

    server = table.identity(address) or Identity()
    allowing = matching_rule(transport if port else "", port)
    return PolicyFacts(
        mode=table.mode,
        client=str(_selector(client, source)),
        server=name,
        is_service=bool(server.service),
        rules=tuple(map(str, rules)),
        rule=own_rule or allowing,
        ping=bool(own_rule or matching_rule("icmp", 0)),
        refuses_peers=bool(own_rule) and not allowing,
    )


def explain_outbound(
    client: Identity,
    rules: Sequence[OutboundRule],
    address: IPAddress,
    port: int,
    names: Sequence[str] = (),
) -> PolicyFacts:
    """Evaluate a container's outbound rules for a TCP connection, or a ping if ``port`` is 0.

    ``names`` are the host names that the container has resolved to ``address``.
    """
    protocol = "tcp" if port else "icmp"
    allowing = (rule for rule in rules if rule.allows(address, protocol, port, names))
    return PolicyFacts(
        mode=Mode.ENFORCE,
        outbound=True,
        client=client.service or client.container,
        is_service=bool(client.service),
        rules=tuple(map(str, rules)),
        rule=str(next(allowing, "")),
        ping=any(rule.allows(address, "icmp", 0, names) for rule in rules),
    )


def explain_ingress(isolation: Isolation, source: IPAddress) -> PolicyFacts:
    """Report whether outbound rules bar a task from connecting over the ingress network."""
    client = isolation.tasks.get(source) or Identity()
    limited = source in isolation.limited
    return PolicyFacts(mode=INGRESS_MODE, outbound=limited, client=client.service, ping=not limited)


def _selector(identity: Identity, address: IPAddress) -> Client:
    if identity.service:
        is_keyword = identity.service in {Kind.ANY, Kind.STACK}
        kind = Kind.SERVICE if is_keyword else Kind.NAME
        return Client(kind, identity.service)
    if identity.container:
        return Client(Kind.CONTAINER, identity.container)
    return Client(Kind.PREFIX, str(address))
