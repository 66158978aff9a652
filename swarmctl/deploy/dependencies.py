"""Works with the ``depends_on`` entries of a project that is deployed already."""

from __future__ import annotations

from collections.abc import Collection, Container
from typing import TypeAlias

from swarm.api.overswarm.v1.releases_pb2 import ReleaseContent
from swarm.docker.convert import Json
from swarmctl.deploy.model import Project

Graph: TypeAlias = dict[str, dict[str, Json]]
"""The ``depends_on`` entries of each service. All names are those in the swarm."""


def release_graph(content: ReleaseContent) -> Graph:
    return {
        service.spec.annotations.name: {
            entry.service: {"condition": entry.condition, "restart": entry.restart}
            for entry in service.dependencies
        }
        for service in content.services
    }


def file_graph(project: Project) -> Graph:
    return {
        project.service_name(key): {
            project.service_name(other): entry
            for other, entry in service.get("depends_on", {}).items()
        }
        for key, service in project.services.items()
    }


def dependencies_among(graph: Graph, name: str, among: Container[str]) -> dict[str, Json]:
    """Return the services ``among`` some that one depends on, directly or through the others."""
    entries: dict[str, Json] = {}
    for other, entry in graph.get(name, {}).items():
        if other in among:
            entries[other] = entry
        else:
            for indirect in dependencies_among(graph, other, among):
                entries.setdefault(indirect, {"condition": "service_healthy", "restart": False})
    return entries


def with_requirements(graph: Graph, names: Collection[str]) -> set[str]:
    """Return some services with all that they depend on."""
    found = set(names)
    while more := {other for name in found for other in graph.get(name, ())} - found:
        found |= more
    return found


def with_dependents(graph: Graph, names: Collection[str], *, only_restart: bool) -> set[str]:
    """Return some services with all that depend on them, or only with ``restart: true``."""
    found = set(names)

    def follows(name: str) -> bool:
        entries = (entry for other, entry in graph[name].items() if other in found)
        return any(entry.get("restart") or not only_restart for entry in entries)

    while more := set(filter(follows, graph.keys() - found)):
        found |= more
    return found
