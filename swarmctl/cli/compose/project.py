"""Finds the services of a deployed project by their short names."""

from __future__ import annotations

from collections.abc import Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING

from swarm.contract import STACK_LABEL
from swarm.errors import NotFoundError
from swarmctl.cli.api import Api, path
from swarmctl.cli.stacks import by_project
from swarmctl.text import listed

if TYPE_CHECKING:
    from swarm.docker.convert import Json


def project_services(api: Api, project: str) -> dict[str, Json]:
    """Return the services of a project or any other stack by their short names, in that order."""
    return _by_short_name(api.get(path("services", filters=_within(project))), project)


def project_overview(
    api: Api, project: str, **task_query: object
) -> tuple[dict[str, Json], list[Json], list[Json]]:
    """Return :func:`project_services`, their tasks and all nodes, in one round trip."""
    services, tasks, nodes = api.get(
        path("services", filters=_within(project)),
        path("tasks", filters=_within(project), **task_query),
        "/nodes",
    )
    return _by_short_name(services, project), tasks, nodes


def _within(project: str) -> Json:
    return {"label": [f"{STACK_LABEL}={project}"]}


def _by_short_name(services: list[Json], project: str) -> dict[str, Json]:
    by_name = by_project(services).get(project, {})
    return {name: by_name[name] for name in sorted(by_name)}


def select_services(services: dict[str, Json], names: Sequence[str]) -> dict[str, Json]:
    """Return the services with some short or full names, or all of them if none is given.

    Raises:
        NotFoundError: a name is unknown.
    """
    known = {service["Spec"]["Name"]: short for short, service in services.items()}
    known |= {short: short for short in services}
    if unknown := [name for name in names if name not in known]:
        choice = f"choose from {listed(services)}" if services else "the project is not deployed"
        if close := get_close_matches(unknown[0], known, n=1):
            choice = f"did you mean {close[0]}?"
        raise NotFoundError(f"no such service: {unknown[0]}; {choice}")
    return {known[name]: services[known[name]] for name in names} if names else services
