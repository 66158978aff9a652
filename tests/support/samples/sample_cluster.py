"""The state of an imaginary cluster of any size, as the web page receives it."""

from __future__ import annotations

import random
from typing import Any

NETWORKS = ("front", "app", "data", "media", "watch", "jobs", "pay", "partner")
SERVICES = (
    "web",
    "api",
    "cart",
    "cache",
    "orders-db",
    "thumbs",
    "metrics",
    "logs",
    "queue",
    "worker",
)


def with_flows(state: dict[str, Any], *flows: str) -> dict[str, Any]:
    """Add flows on the first network, each given as ``CLIENT SERVER PORT VERDICT COUNT``."""
    network = next(iter(state["networks"]))
    state["networks"][network]["policy"] = "enforce"
    state["flows"], state["parties"] = {}, {}
    for flow in flows:
        client, server, port, verdict, count = flow.split()
        for name in {client, server} - state["services"].keys():
            state["parties"][name] = {"name": name, "detail": "removed container"}
        state["flows"][flow] = {
            "client": client,
            "server": server,
            "network": network,
            "port": port,
            "verdict": verdict,
            "count": int(count),
            "last": state["time"] - 5,
        }
    return state


def sample_state(hosts: int, containers: int, *, failing: bool = True) -> dict[str, Any]:
    dice = random.Random(hosts)
    names = [f"h{number}" for number in range(1, hosts + 1)]
    networks = NETWORKS[: 3 if hosts < 5 else len(NETWORKS)]
    state: dict[str, Any] = {
        "time": 1_700_000_000,
        "server": names[0],
        "hosts": {
            name: {
                "name": name,
                "address": f"192.0.2.{number}",
                "role": "leader" if number == 1 else "manager" if number < 4 else "worker",
                "state": "ready",
            }
            for number, name in enumerate(names, 1)
        },
        "networks": {
            name: {"name": name, "subnets": [f"10.{i}.0.0/16"], "encrypted": name == "pay"}
            for i, name in enumerate(networks, 1)
        },
        "containers": {},
        "paths": {},
        "problems": [],
        "events": [{"time": 1_699_999_000, "kind": "", "text": "web was scaled from 2 to 3"}],
        "traffic": [round(2e7 + 5e6 * dice.random()) for _ in range(40)],
    }
    services = SERVICES[: max(4, min(len(SERVICES), containers // 3))]
    for number in range(containers):
        service, slot = services[number % len(services)], number // len(services) + 1
        on = dice.sample(networks, 1 + (dice.random() < 0.4))
        state["containers"][f"c{number}"] = {
            "name": f"{service}.{slot}",
            "host": dice.choice(names),
            "service": service,
            "state": "running",
            "addresses": {
                name: f"10.{networks.index(name) + 1}.{number >> 8}.{number & 255}" for name in on
            },
        }
    for i, one in enumerate(names):
        for other in names[i + 1 :]:
            rate = round(1.2e7 * dice.random() ** 4) if hosts < 5 or dice.random() < 0.1 else 0
            state["paths"][f"{one} {other}"] = {
                "hosts": [one, other],
                "state": "open",
                "rate": rate,
            }
    if failing:
        one, other = names[-2:]
        state["paths"][f"{one} {other}"] |= {"state": "cut", "rate": 0}
        broken = next(iter(state["containers"].values()))
        broken |= {"state": "starting", "error": "exit code 1"}
        state["problems"] = [
            {
                "id": "path",
                "severity": "bad",
                "since": 1_699_999_500,
                "title": f"{one} and {other} cannot reach each other",
                "effect": "The containers on these hosts exchange no data.",
                "cause": "The probe packets of their agents are lost.",
                "fix": "Trace the path between two containers to see where packets are lost.",
                "command": "swarm trace web.1 api.1",
                "hosts": [one, other],
                "trace": ["c1", "c2"],
            }
        ]
    counts: dict[str, list[int]] = {name: [0, 0] for name in services}
    for container in state["containers"].values():
        counts[container["service"]][0] += 1
        counts[container["service"]][1] += container["state"] == "running"
    state["services"] = {
        name: {
            "name": name,
            "wanted": counts[name][0],
            "running": counts[name][1],
            "addresses": {networks[0]: f"10.1.255.{i}"},
            "ports": ["443/tcp"] if not i else [],
        }
        for i, name in enumerate(services)
    }
    return state
