"""Checks the allowlists of published ports for ``swarm trace``. This module does no I/O."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from ipaddress import ip_address
from typing import Final

from swarm.model import Node, Service
from swarm.settings import allowlists
from swarm.settings.allowlists import CLIENTS
from swarm.util.ip import IPAddress
from swarm.util.port_ranges import MAX_LISTED_PORTS
from swarmctl.diagnose.check import Check, failed, passed, unknown
from swarmctl.diagnose.paths.names import Names

FAULT: Final = "unlisted-client"


def from_outside(
    names: Names, port: int, services: Iterable[Service], nodes: Sequence[Node]
) -> list[Check]:
    """Return the steps of a trace from an outside client to a port with an allowlist.

    The target is a service or a node. The result is empty if this is another kind of trace.
    """
    client = _address(names.source)
    if client is None or names.sources:
        return []
    node = _node_at(names, nodes)
    meant = [service for service in services if node or _name(service) == names.target]
    verdicts = list(_judge(meant, port, client))
    if not verdicts:
        return []
    if node is not None and node.status.addr == str(client):
        verdicts = [passed("clients", "a node's own processes may use all of its ports")]
    return [
        passed("source", f"no container has {client}, so it counts as a client outside the swarm"),
        *verdicts,
        unknown("path", f"not tested: no packet can be sent from {client}"),
    ]


def explain_unknown_source(check: Check, names: Names, port: int) -> Check:
    """Extend a failed check to explain why its source was not traced as an outside client."""
    ports = f"port {port}" if port else "port"
    reason = f"{names.target} has no published {ports} with an allowlist"
    return replace(check, fix=f"{check.fix}. If it is an outside client: {reason}")


def explain_refusal(
    check: Check, names: Names, port: int, services: Iterable[Service], nodes: Sequence[Node]
) -> Check:
    """Replace a failed check with a more specific one if an allowlist blocks the container."""
    node = _node_at(names, nodes)
    if check.fault != "outside" or not port or node is None:
        return check
    # Containers are masqueraded on the way to other nodes only.
    others = {other.id: other.status.addr for other in nodes if other is not node}
    client = _address(others.get(names.sources[0].node_id, ""))
    return next((verdict for verdict in _judge(services, port, client) if verdict.fault), check)


def _judge(services: Iterable[Service], number: int, client: IPAddress | None) -> Iterator[Check]:
    """Yield a check of whether each allowlist on a port admits a client.

    A ``number`` of 0 selects all ports. A ``client`` of None is a container on the target node.
    """
    for service in services:
        name = _name(service)
        labels = service.spec.annotations.labels
        ranges = allowlists.range_keys(labels)
        ports = list(allowlists.named_ports(service.endpoint))
        judged = set()
        for port, (label_number, protocol) in ports:
            key = allowlists.key_of(labels, label_number, protocol)
            if not key or number not in {0, port.published_port} or (key, protocol) in judged:
                continue
            if key in ranges or len(ports) > MAX_LISTED_PORTS:  # One port stands for the others.
                judged.add((key, protocol))
            clients = allowlists.clients_of(labels, label_number, protocol)
            subject = f"port {port.published_port}/{protocol} of service {name}"
            listed = f"{key}: {allowlists.show(clients)}"
            if clients is None or (client and allowlists.admits(clients, client)):
                yield passed("clients", f"{subject} admits {client} ({listed})")
            elif client is None:
                text = f"{subject} admits containers only if their bridge is listed ({listed})"
                yield failed("clients", text, f"connect to {name} on one of its networks", FAULT)
            else:
                selector = label_number if key == CLIENTS else key.removeprefix(f"{CLIENTS}.")
                command = f"swarm service update --clients-add {selector}={client} {name}"
                yield failed(
                    "clients",
                    f"{subject} does not admit {client} ({listed})",
                    f"run '{command}'",
                    FAULT,
                ).with_commands(command)


def _node_at(names: Names, nodes: Iterable[Node]) -> Node | None:
    resolved = names.resolved.addresses if names.resolved else ()
    targets = {names.target, *resolved}
    for node in nodes:
        if node.status.addr in targets or (
            node.description and node.description.hostname in targets
        ):
            return node
    return None


def _name(service: Service) -> str:
    return service.spec.annotations.name


def _address(text: str) -> IPAddress | None:
    with contextlib.suppress(ValueError):
        return ip_address(text)
    return None
