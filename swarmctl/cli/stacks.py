"""Groups services by their stacks, in which they have short names."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from swarm.contract import STACK_LABEL
from swarm.settings.compose import CONTAINER_NAME

if TYPE_CHECKING:
    from swarm.docker.convert import Json


def by_project(services: Iterable[Json]) -> dict[str, dict[str, Json]]:
    """Group the services that belong to stacks by their project and their short name."""
    projects: dict[str, dict[str, Json]] = {}
    for service in services:
        if project := service["Spec"].get("Labels", {}).get(STACK_LABEL):
            projects.setdefault(project, {})[short_name(service["Spec"], project)] = service
    return projects


def short_name(spec: Json, project: str) -> str:
    """Return a service's name in its Compose file."""
    name: str = spec["Name"]
    container_name: str = spec.get("Labels", {}).get(CONTAINER_NAME, "")
    if container_name.startswith(f"{project}-"):  # The service's own name may be shortened.
        return container_name.removeprefix(f"{project}-")
    return name.removeprefix(f"{project}_")
