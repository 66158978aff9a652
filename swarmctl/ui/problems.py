"""Derives the web page's problem list from the doctor's findings and from live traffic."""

from __future__ import annotations

import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from swarm.reports.flows import CONTAINER, OUTSIDE, REFUSED
from swarmctl.ui.state import Json

MAX_PROBLEMS: Final = 50
ONGOING: Final = 300.0
"""Seconds for which a refused TCP connection is shown as an outage rather than a warning."""

_VRRP: Final = frozenset({"vrrp", "112"})


def find_problems(state: Json, now: float) -> list[Json]:
    """Return the cluster's current problems, most severe first. Each has a stable ``id``."""
    problems = [finding for finding in state.get("findings", ()) if finding["severity"] != "note"]
    problems.extend(_cut_paths(state))
    problems.extend(_refusals(state, now))
    problems.sort(key=lambda problem: problem["severity"] != "bad")
    return problems[:MAX_PROBLEMS]


def with_cause(problem: Json, hop: Json) -> Json:
    """Return a copy of ``problem`` with the cause and remedy that a path trace found.

    ``hop`` is the trace's failed hop, or empty if there is none. Its remedy replaces the advice
    to trace the path, and so the command that does that.
    """
    if hop.get("fix"):
        problem = {key: value for key, value in problem.items() if key != "command"}
    texts = {"cause": hop.get("text"), "fix": hop.get("fix")}
    return problem | {key: text[0].upper() + text[1:] for key, text in texts.items() if text}


def _cut_paths(state: Json) -> Iterator[Json]:
    """Yield a problem for each isolated host, and for each other broken path between hosts."""
    hosts = state["hosts"]
    cut: dict[str, list[str]] = {}
    total: Counter[str] = Counter()
    failing: Counter[str] = Counter()
    for key, path in state["paths"].items():
        if any(hosts[host]["state"] != "ready" for host in path["hosts"]):
            continue
        ends = sorted(path["hosts"], key=lambda host: str(hosts[host]["name"]))
        total.update(ends)
        if path["state"] != "cut":
            continue
        if path.get("only_encrypted"):
            yield _cut_encrypted_path(state, key, *ends)
        else:
            cut[key] = ends
            failing.update(ends)
    alone = [host for host, count in failing.items() if count > 1 and count == total[host]]
    for host in alone:
        name = hosts[host]["name"]
        problem = {
            "id": f"alone {host}",
            "severity": "bad",
            "title": f"{name} cannot reach any other host",
            "recovered": f"{name} can reach other hosts again",
            "effect": f"{name}, with {_containers(state, host)}, "
            f"is cut off from {total[host]} other hosts.",
            "cause": f"Probe packets between {name} and all other hosts are lost. "
            f"A firewall on {name} is probably blocking the VXLAN port (UDP 4789 by default).",
            "fix": "Trace the path between two containers to see where packets are lost.",
            "hosts": [host],
        }
        others: list[str] = []
        for ends in cut.values():
            if host in ends:
                others.extend(end for end in ends if end != host)
        yield problem | _suggest_trace(state, host, others)
    for key, (one, other) in cut.items():
        if one in alone or other in alone:
            continue
        name = hosts[one]["name"]
        other_name = hosts[other]["name"]
        problem = {
            "id": f"path {key}",
            "severity": "bad",
            "title": f"{name} and {other_name} cannot reach each other",
            "recovered": f"{name} and {other_name} can reach each other again",
            "effect": f"{_containers(state, one)} on {name} cannot communicate "
            f"with {_containers(state, other)} on {other_name}.",
            "cause": "Probe packets between their agents are lost. "
            "A firewall is probably blocking the VXLAN port (UDP 4789 by default).",
            "fix": "Trace the path between two containers to see where packets are lost.",
            "hosts": [one, other],
        }
        yield problem | _suggest_trace(state, one, [other])


def _cut_encrypted_path(state: Json, key: str, one: str, other: str) -> Json:
    between = f"between {state['hosts'][one]['name']} and {state['hosts'][other]['name']}"
    return {
        "id": f"encrypted path {key}",
        "severity": "bad",
        "title": f"Encrypted networks are cut {between}",
        "recovered": f"Encrypted networks work {between} again",
        "effect": "Their containers can communicate on unencrypted networks only.",
        "cause": f"A firewall is probably blocking {state['paths'][key]['encryption']}.",
        "fix": "Run 'swarm doctor' to see what to allow.",
        "hosts": [one, other],
    } | _suggest_trace(state, one, [other], encrypted=True)


def _suggest_trace(
    state: Json, host: str, others: Iterable[str], *, encrypted: bool = False
) -> Json:
    """Suggest a ``swarm trace`` between containers on ``host`` and on one of ``others``.

    The result is empty if no such containers share a network.
    """
    for other in others:
        if pair := _connected(state, host, other, encrypted=encrypted):
            names = shlex.join(_full_name(state, container_id) for container_id in pair)
            return {"trace": pair, "command": f"swarm trace {names}"}
    return {}


def _refusals(state: Json, now: float) -> Iterator[Json]:
    """Yield a problem per client and server with refused connections, most frequent first."""
    groups: dict[tuple[str, str], list[Json]] = defaultdict(list)
    for flow in sorted(state.get("flows", {}).values(), key=lambda flow: -flow["count"]):
        client = flow["client"]
        server = flow["server"]
        # VRRP's election multicast also reaches unrelated containers on the network.
        is_bystander = flow["port"] in _VRRP and client != server
        is_gone = any(end.startswith(f"{CONTAINER} ") for end in (client, server))
        if flow["verdict"] == REFUSED and not is_bystander and not is_gone:
            groups[client, server].append(flow)
    known = state["services"] | state["containers"] | state.get("parties", {})
    for (client, server), flows in groups.items():
        source = known[client]["name"]
        if server == OUTSIDE:
            target = "the outside"
            owner = client
            rule = "outbound rule"
        else:
            target = known[server]["name"]
            owner = server
            rule = "rule"
        count = sum(flow["count"] for flow in flows)
        attempts = "attempt" if count == 1 else "attempts"
        ports = list(dict.fromkeys(flow["port"] for flow in flows))
        listed = ", ".join(ports[:3])
        if len(ports) > 3:
            listed += ", ..."
        is_ongoing = any(
            flow["port"].endswith("/tcp") and flow["last"] > now - ONGOING for flow in flows
        )
        verb = "are" if is_ongoing else "were"
        problem: Json = {
            "id": f"refused {client} {server}",
            "severity": "bad" if is_ongoing else "warn",
            "title": f"Connections from {source} to {target} {verb} refused",
            "recovered": f"Connections from {source} to {target} are no longer refused",
            "effect": f"The policy has refused {count:,} {attempts} on {listed}.",
            "cause": f"No {rule} of {known[owner]['name']} allows them.",
            "last": max(flow["last"] for flow in flows),
            "ends": [client, server],
        }
        if owner in state["services"]:
            problem["service"] = owner
        yield problem | _suggest_rule(state, client, server, ports[0])


def _suggest_rule(state: Json, client: str, server: str, port: str) -> Json:
    services = state["services"]
    if client in services and server in services and re.fullmatch(r"\d+/\w+|icmp", port):
        rule = f"{port.removesuffix('/tcp')} from service:{services[client]['name']}"
        words = ["swarm", "service", "update", "--allow-add", rule, services[server]["name"]]
        return {"fix": "If they are wanted, add a rule:", "command": shlex.join(words)}
    return {"fix": "List them:", "command": "swarm flows --filter verdict=refused"}


def _containers(state: Json, host_id: str) -> str:
    count = sum(container["host"] == host_id for container in state["containers"].values())
    noun = "container" if count == 1 else "containers"
    return f"{count} {noun}"


def _full_name(state: Json, container_id: str) -> str:
    """Return a container's name on its node, which for a service's task includes the task ID."""
    container = state["containers"][container_id]
    name = str(container["name"])
    if "service" not in container:
        return name
    is_global = name == state["services"].get(container["service"], {}).get("name")
    return f"{name}.{container['host']}.{container_id}" if is_global else f"{name}.{container_id}"


def _connected(state: Json, one: str, other: str, *, encrypted: bool) -> list[str]:
    """Return the IDs of two running containers, one per host, that share a network, if any."""
    first: dict[str, str] = {}
    for container_id, container in state["containers"].items():
        if container["host"] == one and container["state"] == "running":
            for network_id in container["addresses"]:
                if not encrypted or state["networks"].get(network_id, {}).get("encrypted"):
                    first.setdefault(network_id, container_id)
    for container_id, container in state["containers"].items():
        if container["host"] == other and container["state"] == "running":
            for network_id in container["addresses"]:
                if network_id in first:
                    return [first[network_id], container_id]
    return []
