"""Converts the observed connections between services to JSON for the web page."""

from __future__ import annotations

import ipaddress
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.model import Service
from swarm.reports.flows import (
    ALLOWED,
    AUDITED,
    CONTAINER,
    OUTSIDE,
    REFUSED,
    SERVICE,
    FlowFacts,
    FlowKey,
    port_text,
)
from swarm.settings.policy import ALLOW, STACK_LABEL, parse_allow, service_identity
from swarm.specs import container_of
from swarm.util.durations import SECOND
from swarmctl.flows.collect import Observed, server_text
from swarmctl.ui.state import Json

RECENT: Final = 3600.0
"""Seconds that refused connections and removed standalone containers stay on the page."""

MAX_FLOWS: Final = 2000
MAX_PORTS: Final = 5
"""Maximum number of ports shown as separate arrows between one client and one server."""

_SEVERITY: Final = {ALLOWED: 0, AUDITED: 1, REFUSED: 2}
_ID_FIELDS: Final = ("client", "server", "network", "address", "port", "verdict")
_NO_ADDRESS: Final = ipaddress.ip_address("0.0.0.0")  # It matches only rules for 'any'.


def describe_flows(
    observed: Observed, state: Json, services: Mapping[str, Service], now: float
) -> Json:
    """Return the observed connections as the page's ``flows``, ``parties`` and ``flowGaps``.

    ``parties`` are the clients and servers that are not in ``state``. Each client and port appears
    once, with its latest verdict. Removed services are omitted.
    """
    ids = {(SERVICE, service["name"]): key for key, service in state["services"].items()}
    for container_id, container in state["containers"].items():
        if "service" not in container:
            ids[CONTAINER, container["name"]] = container_id
    parties: Json = {OUTSIDE: {"name": "Outside", "detail": "outbound connections"}}

    def party(kind: str, name: str) -> str:
        if kind == OUTSIDE or (kind, name) in ids:
            return str(ids.get((kind, name), OUTSIDE))
        detail = "removed container" if kind == CONTAINER else "unknown owner"
        parties[f"{kind} {name}"] = {"name": name, "detail": detail}
        return f"{kind} {name}"

    histories: dict[tuple[str, ...], list[FlowFacts]] = defaultdict(list)
    for flow in observed.flows:
        key = flow.key
        ends = (key.client_kind, key.client), (key.server_kind, key.server)
        if any(kind == SERVICE and (kind, name) not in ids for kind, name in ends):
            continue
        client = party(key.client_kind, key.client)
        server = party(key.server_kind, key.server)
        exist = client not in parties and (server not in parties or server == OUTSIDE)
        is_recent = flow.last_seen / 1e9 > now - RECENT
        if key.verdict in _SEVERITY and (is_recent or (exist and key.verdict != REFUSED)):
            histories[client, server, key.network_id, server_text(key), port_text(key)].append(flow)
    edges = _without_scans(
        _merge_verdicts(client, server, flows, services)
        for (client, server, *_), flows in histories.items()
    )
    gaps = [gap.text for gap in observed.only(since=round((now - RECENT) * 1e9)).gaps]
    if len(edges) > MAX_FLOWS:
        gaps.append(f"the page has only {MAX_FLOWS} of {len(edges)} flows; 'swarm flows' lists all")
        edges.sort(key=lambda edge: (-_SEVERITY[edge["verdict"]], -edge["count"]))
        del edges[MAX_FLOWS:]
    edges_by_id = {}
    shown: set[str] = set()
    for edge in edges:
        edge_id = " ".join(edge.get(field, "") for field in _ID_FIELDS)
        edges_by_id[edge_id] = edge
        shown.update((edge["client"], edge["server"]))
    return {
        "flows": edges_by_id,
        "parties": {key: details for key, details in parties.items() if key in shown},
        "flowGaps": gaps,
    }


def _merge_verdicts(
    client: str, server: str, flows: list[FlowFacts], services: Mapping[str, Service]
) -> Json:
    """Merge flows that differ only in their policy verdict into one edge of the graph."""
    latest = max(flows, key=lambda flow: (flow.last_seen, _SEVERITY[flow.key.verdict]))
    key = latest.key
    verdict = key.verdict
    if verdict != ALLOWED and _is_allowed(key, services.get(client), services.get(server)):
        verdict = ALLOWED
    counted = (flow for flow in flows if (flow.key.verdict == REFUSED) == (verdict == REFUSED))
    edge: Json = {
        "client": client,
        "server": server,
        "network": key.network_id,
        "port": port_text(key),
        "verdict": verdict,
        "count": sum(flow.connections for flow in counted),
        "last": latest.last_seen // SECOND,
    }
    if key.server_kind == OUTSIDE:
        edge["address"] = server_text(key)
    return edge


def _without_scans(flows: Iterable[Json]) -> list[Json]:
    """Merge a client's flows to many ports of one server, so port scans do not flood the graph."""
    groups: dict[tuple[str, ...], list[Json]] = defaultdict(list)
    for flow in flows:
        groups[flow["client"], flow["server"], flow["network"], flow["verdict"]].append(flow)
    edges = []
    for members in groups.values():
        ports = {member["port"] for member in members}
        if len(ports) <= MAX_PORTS:
            edges += members
            continue
        merged = members[0] | {
            "port": f"{len(ports)} ports",
            "count": sum(member["count"] for member in members),
            "last": max(member["last"] for member in members),
        }
        merged.pop("address", None)
        edges.append(merged)
    return edges


def _is_allowed(key: FlowKey, client: Service | None, server: Service | None) -> bool:
    """Return whether the current rules allow a flow between two services.

    The recorded verdict may be outdated, because it dates from the start of the connection.
    """
    if client is None or server is None:
        return False
    labels = server.spec.annotations.labels
    try:
        rules = parse_allow(labels.get(ALLOW, "none"))
    except InvalidArgumentError:
        return False
    container_labels = container_of(client.spec.task).labels
    identity = service_identity(key.client, client.spec.annotations.labels, container_labels)
    stack = labels.get(STACK_LABEL, "")
    return any(
        rule.allows(identity, _NO_ADDRESS, key.protocol, key.port, stack=stack) for rule in rules
    )
