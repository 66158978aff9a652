"""Tells the deployed services of inactive profiles from those that a project no longer has."""

from __future__ import annotations

from dataclasses import replace

from swarm.errors import InvalidArgumentError
from swarmctl.cli.deploy.compose import Compose
from swarmctl.deploy.model import ClusterState, Project


def with_inactive_services(
    compose: Compose, project: Project, cluster: ClusterState, *, prune: bool
) -> Project:
    """Return a project that knows its inactive services, if more than the active ones is deployed.

    Raises:
        InvalidArgumentError: services are to be pruned, but Compose cannot read all profiles.
    """
    active = set(map(project.service_name, project.services))
    if cluster.stack_services(project.name).keys() <= active:
        return project
    try:
        keys = compose.outline(all_profiles=True)["services"].keys()
    except InvalidArgumentError:
        if prune:
            raise
        return project
    return replace(project, inactive=sorted(keys - project.services.keys()))
