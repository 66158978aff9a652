"""What is wrong with the cluster, the worst first: rules over its state."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final

from swarmctl.ui.state import Json

MAX_PROBLEMS: Final = 50


def find_problems(state: Json) -> list[Json]:
    """Return the problems; each has an ``id`` that stays the same while the problem lasts."""
    found = [*_lost_hosts(state), *_cut_paths(state), *_incomplete_services(state)]
    return found[:MAX_PROBLEMS]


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
        name, count = host["name"], _count(state, host_id)
        effect = (
            f"Its {count} containers are started again on other hosts if they belong to services. "
        )
        if host["role"] != "worker":
            spare = (len(managers) - 1) // 2 - lost
            effect += f"{lost} of {len(managers)} managers do not answer. " + (
                "Without one more, nothing can be changed." if spare <= 0 else ""
            )
        yield {
            "id": f"host {host_id}",
            "severity": "bad",
            "title": f"{name} is {host['state']}",
            "effect": effect.strip(),
            "cause": "The managers get no heartbeats from its agent.",
            "fix": f"Check that {name} runs and that 'swarm daemon' runs on it. To give it up:",
            "command": f"swarm node rm --force {name}",
            "hosts": [host_id],
        }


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
            "title": f"{name} reaches no other host",
            "effect": f"The {_count(state, host)} containers on {name} exchange no data with those on {total[host]} other "
            "hosts.",
            "cause": f"The probe packets between {name} and all others are lost. A firewall of {name} that blocks the "
            "VXLAN port (UDP 4789) is the likely cause.",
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
            "effect": f"The {_count(state, one)} containers on {names[0]} and the {_count(state, other)} on {names[1]} "
            "exchange no data.",
            "cause": "The probe packets of their agents are lost. A firewall that blocks the VXLAN port (UDP 4789) is "
            "the likely cause.",
            "fix": "Trace the path between two containers to see where packets are lost.",
            "hosts": [one, other],
        }
        yield problem | _way_to_trace(state, one, [other])


def _way_to_trace(state: Json, host: str, others: Iterable[str]) -> Json:
    """Return two containers to trace the path between, and the command that does it; nothing if there are none."""
    for other in others:
        if pair := _connected(state, host, other):
            names = " ".join(_full_name(state, each) for each in pair)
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
            "title": f"{name} runs {service['running']} of {service['wanted']} containers",
            "effect": f"The last error: {service['error']}"
            if "error" in service
            else "The others are starting.",
            "fix": "See what its tasks report:",
            "command": f"swarm service ps --no-trunc {name}",
        }


def _count(state: Json, host_id: str) -> int:
    return sum(each["host"] == host_id for each in state["containers"].values())


def _full_name(state: Json, container_id: str) -> str:
    """Return the name by which nodes know a container; those of services include the task's id."""
    container = state["containers"][container_id]
    name = str(container["name"])
    return f"{name}.{container_id}" if "service" in container else name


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
