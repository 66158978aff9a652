"""Finds the services of a deployed project by their short names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from swarm.errors import NotFoundError
from swarm.settings.compose import CONTAINER_NAME
from swarmctl.cli.api import Api, path
from swarmctl.text import listed

if TYPE_CHECKING:
    from swarm.docker.convert import Json

STACK_LABEL = "com.docker.stack.namespace"


def project_services(api: Api, project: str) -> dict[str, Json]:
    """Return the services of a project or any other stack by their short names, in that order."""
    services = api.get(path("services", filters={"label": [f"{STACK_LABEL}={project}"]}))
    by_name = {short_name(service["Spec"], project): service for service in services}
    return {name: by_name[name] for name in sorted(by_name)}


def short_name(spec: Json, project: str) -> str:
    """Return a service's name in its Compose file."""
    name: str = spec["Name"]
    container_name: str = spec.get("Labels", {}).get(CONTAINER_NAME, "")
    if container_name.startswith(f"{project}-"):  # The service's own name may be shortened.
        return container_name.removeprefix(f"{project}-")
    return name.removeprefix(f"{project}_")


def select_services(services: dict[str, Json], names: Sequence[str]) -> dict[str, Json]:
    """Return the services with some short or full names, or all of them if none is given.

    Raises:
        NotFoundError: a name is unknown.
    """
    known = {service["Spec"]["Name"]: short for short, service in services.items()}
    known |= {short: short for short in services}
    if unknown := [name for name in names if name not in known]:
        choice = f"choose from {listed(services)}" if services else "the project is not deployed"
        raise NotFoundError(f"no such service: {unknown[0]}; {choice}")
    return {known[name]: services[known[name]] for name in names} if names else services
