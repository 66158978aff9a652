"""Tests of what ``service inspect`` reports about client addresses."""

from __future__ import annotations

from typing import Any

from swarm.contract import AGENT_VERSION_LABEL
from swarmctl.cli.views import show_source_address, source_address


def node(name: str, *, own: bool) -> dict[str, Any]:
    engine = {"EngineVersion": "1", "Labels": {AGENT_VERSION_LABEL: "1"} if own else {}}
    return {"ID": name, "Description": {"Hostname": name, "Engine": engine}}


def service(mode: str) -> dict[str, Any]:
    return {"Endpoint": {"Ports": [{"PublishMode": mode}]}}


TASKS = [
    {"NodeID": "d1", "DesiredState": "running"},
    {"NodeID": "w1", "DesiredState": "running"},
    {"NodeID": "d2", "DesiredState": "shutdown"},
]


def test_cluster_without_docker_engines() -> None:
    nodes = [node("w1", own=True), node("w2", own=True)]
    found = source_address(service("ingress"), TASKS, nodes)
    assert found == {"Client": "kept"}
    assert show_source_address(found) == "kept"


def test_cluster_with_docker_engines() -> None:
    nodes = [node(name, own=name == "w1") for name in ("w1", "d1", "d2")]
    found = source_address(service("ingress"), TASKS, nodes)
    assert found == {"Client": "partly", "TasksOnEngines": ["d1"], "EntriesByEngines": ["d1", "d2"]}
    assert "engines d1, d2, and for tasks on d1" in show_source_address(found)


def test_service_without_ports_in_the_routing_mesh() -> None:
    found = source_address(service("host"), TASKS, [node("w1", own=True)])
    assert (found, show_source_address(found)) == ({}, "")
