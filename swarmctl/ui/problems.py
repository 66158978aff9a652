"""Rules that find problems in the cluster's state, most severe first."""

from __future__ import annotations

import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Final

from swarm.flows import CONTAINER, OUTSIDE, REFUSED
from swarmctl.ui.state import Json

MAX_PROBLEMS: Final = 50
ONGOING: Final = 300.0
"""Seconds after the last refusal of a TCP connection for which it counts as an outage, and not only as a warning."""

_VRRP: Final = frozenset({"vrrp", "112"})


def find_problems(state: Json, now: float) -> list[Json]:
    """Return the problems; each has an ``id`` that stays the same while the problem lasts."""
    found = [
        *_lost_hosts(state),
        *_cut_paths(state),
        *_refusals(state, now),
        *_incomplete_services(state),
        *_policy_findings(state),
    ]
    return sorted(found, key=lambda each: each["severity"] != "bad")[:MAX_PROBLEMS]


def with_cause(problem: Json, hop: Json) -> Json:
    """Return a problem with the cause and the repair that a trace has found; ``hop`` is the one that failed, or empty."""
    texts = {"cause": hop.get("text"), "fix": hop.get("fix")}
    return problem | {key: text[0].upper() + text[1:] for key, text in texts.items() if text}


def _lost_hosts(state: Json) -> Iterator[Json]:
    managers = [each for each in state["hosts"].values() if each["role"] != "worker"]
    lost = sum(each["state"] != "ready" for each in managers)
    for host_id, host in state["hosts"].items():
        if host["state"] == "ready":
            continue
        name, count = host["name"], _containers(state, host_id)
        effect = f"It had {count}. Those that belong to services are restarted on other hosts."
        if host["role"] != "worker":
            effect += f" Managers that are not responding: {lost} of {len(managers)}."
            if (len(managers) - 1) // 2 <= lost:
                effect += " If one more fails, the swarm can no longer be changed."
        problem = {
            "id": f"host {host_id}",
            "severity": "bad",
            "title": f"{name} is {host['state']}",
            "recovered": f"{name} is ready again",
            "effect": effect,
            "cause": "The managers receive no heartbeats from its agent.",
            "fix": f"Check that {name} is up and that 'swarm daemon' is running on it. To remove it for good:",
            "command": f"swarm node rm --force {shlex.quote(name)}",
            "hosts": [host_id],
        }
        if "message" in host:  # the node is alive, and has reported why it cannot work
            problem |= {
                "effect": "It gets no new tasks.",
                "cause": host["message"],
                "fix": f"For details, run this on {name}:",
                "command": "swarm doctor",
            }
        yield problem


def _cut_paths(state: Json) -> Iterator[Json]:
    """Yield a problem for each host that reaches no other one, and for each further path that fails."""
    hosts = state["hosts"]
    paths = {
        key: sorted(path["hosts"], key=lambda each: str(hosts[each]["name"]))
        for key, path in state["paths"].items()
        if all(hosts[each]["state"] == "ready" for each in path["hosts"])
    }
    cut = {key: ends for key, ends in paths.items() if state["paths"][key]["state"] == "cut"}
    total = Counter(host for ends in paths.values() for host in ends)
    failing = Counter(host for ends in cut.values() for host in ends)
    alone = [host for host, count in failing.items() if count == total[host] > 1]
    for host in alone:
        name = hosts[host]["name"]
        problem = {
            "id": f"alone {host}",
            "severity": "bad",
            "title": f"{name} cannot reach any other host",
            "recovered": f"{name} can reach other hosts again",
            "effect": f"{name}, with {_containers(state, host)}, is cut off from {total[host]} other hosts.",
            "cause": f"Probe packets between {name} and all other hosts are lost. A firewall on {name} is probably blocking "
            "the VXLAN port (UDP 4789).",
            "fix": "Trace the path between two containers to see where packets are lost.",
            "hosts": [host],
        }
        others = (each for ends in cut.values() if host in ends for each in ends if each != host)
        yield problem | _way_to_trace(state, host, others)
    for key, (one, other) in cut.items():
        if one in alone or other in alone:
            continue
        names = hosts[one]["name"], hosts[other]["name"]
        problem = {
            "id": f"path {key}",
            "severity": "bad",
            "title": f"{names[0]} and {names[1]} cannot reach each other",
            "recovered": f"{names[0]} and {names[1]} can reach each other again",
            "effect": f"{_containers(state, one)} on {names[0]} cannot communicate with {_containers(state, other)} on {names[1]}.",
            "cause": "Probe packets between their agents are lost. A firewall is probably blocking the VXLAN port (UDP 4789).",
            "fix": "Trace the path between two containers to see where packets are lost.",
            "hosts": [one, other],
        }
        yield problem | _way_to_trace(state, one, [other])


def _way_to_trace(state: Json, host: str, others: Iterable[str]) -> Json:
    """Return two containers to trace the path between, and the command that does it; nothing if there are none."""
    for other in others:
        if pair := _connected(state, host, other):
            names = shlex.join(_full_name(state, each) for each in pair)
            return {"trace": pair, "command": f"swarm trace {names}"}
    return {}


def _incomplete_services(state: Json) -> Iterator[Json]:
    for service_id, service in state["services"].items():
        if service["running"] >= service["wanted"]:
            continue
        name = service["name"]
        yield {
            "id": f"service {service_id}",
            "severity": "warn",
            "title": f"{name} has {service['running']} of {service['wanted']} tasks running",
            "recovered": f"{name} has recovered",
            "service": service_id,
            "effect": f"Last error: {service['error']}"
            if "error" in service
            else "The remaining tasks are starting.",
            "fix": "Check the status of its tasks:",
            "command": f"swarm service ps --no-trunc {name}",
        }


def _refusals(state: Json, now: float) -> Iterator[Json]:
    """Yield a problem for each existing client whose connections to a server are refused, the most frequent first."""
    groups: dict[tuple[str, str], list[Json]] = defaultdict(list)
    for flow in sorted(state.get("flows", {}).values(), key=lambda each: -each["count"]):
        client, server = flow["client"], flow["server"]
        # Every container of a network gets a copy of the multicast by which replicas elect their master.
        is_bystander = flow["port"] in _VRRP and client != server
        is_gone = any(each.startswith(f"{CONTAINER} ") for each in (client, server))
        if flow["verdict"] == REFUSED and not is_bystander and not is_gone:
            groups[client, server].append(flow)
    known = state["services"] | state["containers"] | state.get("parties", {})
    for (client, server), flows in groups.items():
        source, count = known[client]["name"], sum(each["count"] for each in flows)
        target = "the outside" if server == OUTSIDE else known[server]["name"]
        ports = list(dict.fromkeys(each["port"] for each in flows))
        listed = ", ".join(ports[:3]) + (", ..." if ports[3:] else "")
        is_ongoing = any(
            each["port"].endswith("/tcp") and each["last"] > now - ONGOING for each in flows
        )
        owner = client if server == OUTSIDE else server
        yield {
            "id": f"refused {client} {server}",
            "severity": "bad" if is_ongoing else "warn",
            "title": f"Connections from {source} to {target} {'are' if is_ongoing else 'were'} refused",
            "recovered": f"Connections from {source} to {target} are no longer refused",
            "effect": f"The policy has refused {count:,} attempt{'' if count == 1 else 's'} on {listed}.",
            "cause": f"No {'outbound ' if server == OUTSIDE else ''}rule of {known[owner]['name']} allows them.",
            "last": max(each["last"] for each in flows),
            "ends": [client, server],
            **({"service": owner} if owner in state["services"] else {}),
            **_way_to_allow(state, client, server, ports[0]),
        }


def _way_to_allow(state: Json, client: str, server: str, port: str) -> Json:
    services = state["services"]
    if client in services and server in services and re.fullmatch(r"\d+/\w+|icmp", port):
        rule = f"{port.removesuffix('/tcp')} from service:{services[client]['name']}"
        words = ["swarm", "service", "update", "--allow-add", rule, services[server]["name"]]
        return {"fix": "If they are wanted, add a rule:", "command": shlex.join(words)}
    return {"fix": "List them:", "command": "swarm flows --filter verdict=refused"}


def _policy_findings(state: Json) -> Iterator[Json]:
    """Yield a problem for each service or network for which ``swarm policy check`` finds any."""
    groups: dict[tuple[str, str], list[Json]] = defaultdict(list)
    for finding in state.get("findings", ()):
        if finding["problem"]:
            groups[finding.get("service", ""), finding["name"]].append(finding)
    for (service_id, name), (first, *others) in groups.items():
        more = f" (and {len(others)} more)" if others else ""
        yield {
            "id": f"policy {service_id} {name}",
            "severity": "warn",
            "title": f"The policy of {name} does not work as written",
            "recovered": f"The policy of {name} has no more problems",
            "effect": f"Found: {first['text']}{more}.",
            "cause": first["fix"][:1].upper() + first["fix"][1:],
            "fix": "List all findings:",
            "command": "swarm policy check",
            **({"service": service_id} if service_id else {}),
        }


def _containers(state: Json, host_id: str) -> str:
    count = sum(container["host"] == host_id for container in state["containers"].values())
    return f"{count} container{'' if count == 1 else 's'}"


def _full_name(state: Json, container_id: str) -> str:
    """Return the name by which nodes know a container; those of services include the task's id."""
    container = state["containers"][container_id]
    name = str(container["name"])
    if "service" not in container:
        return name
    is_global = name == state["services"].get(container["service"], {}).get("name")
    return f"{name}.{container['host']}.{container_id}" if is_global else f"{name}.{container_id}"


def _connected(state: Json, one: str, other: str) -> list[str]:
    """Return a container on each of two hosts that are on the same network; none if there are none."""
    first: dict[str, str] = {}
    for container_id, container in state["containers"].items():
        if container["host"] == one and container["state"] == "running":
            for network_id in container["addresses"]:
                first.setdefault(network_id, container_id)
    for container_id, container in state["containers"].items():
        if container["host"] == other and container["state"] == "running":
            for network_id in container["addresses"]:
                if network_id in first:
                    return [first[network_id], container_id]
    return []
