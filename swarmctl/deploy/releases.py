"""Decides whether a deployment is a release, and what is recorded of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.docker.swarmkit.types_pb2 import UPDATE_STATE_PAUSED, UPDATE_STATE_UPDATING
from swarm.api.overswarm.v1.releases_pb2 import Release, ReleaseContent, ReleasedService
from swarm.reports.releases import is_good
from swarm.reports.rollout import RolloutKind, RolloutPhase
from swarmctl.deploy.changes import changed_settings
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.pins import remove_first_pin
from swarmctl.deploy.restrictions import as_asked_for
from swarmctl.deploy.specs import copy_of, is_job

_UNFINISHED: Final = (UPDATE_STATE_UPDATING, UPDATE_STATE_PAUSED)


def is_release(
    stack: Stack, cluster: ClusterState, releases: Sequence[Release], recorded: ReleaseContent
) -> bool:
    """Return whether a deployment changes a spec, or confirms specs that are not a good release.

    Running a job or a finished service again changes no spec. ``recorded`` is the content of the
    last release, which lacks later changes by other commands and by unrecorded deployments.
    """
    if not _last_is_good(releases) or (stack.prunes and stack.orphans(cluster)):
        return True
    for name, service in stack.services.items():
        deployed = cluster.services.get(name)
        if deployed is None or changed_settings(service.spec, deployed.spec, cluster):
            return True
    old = _specs(recorded)
    new = _specs(content_of(stack, cluster, recorded))
    if old.keys() != new.keys():
        return True
    return any(changed_settings(new[name], old[name], cluster) for name in new)


def content_of(stack: Stack, cluster: ClusterState, earlier: ReleaseContent) -> ReleaseContent:
    """Return the specs that a project has after a deployment.

    The services that it leaves alone keep their dependencies from the ``earlier`` release.
    """
    content = ReleaseContent(networks=stack.networks.values())
    content.services.extend(map(_released, stack.services.values()))
    known = {service.spec.annotations.name: service for service in earlier.services}
    content.services.extend(known[name] for name in stack.skipped_jobs)
    for name in stack.left_alone(cluster):
        service = content.services.add()
        service.CopyFrom(known.get(name, ReleasedService()))
        service.spec.CopyFrom(_without_ids(cluster.services[name].spec, cluster))
    return content


def finished_services(cluster: ClusterState) -> list[str]:
    """Return the services that are not jobs, but whose tasks have all exited successfully."""
    names = []
    for name, report in cluster.rollouts.items():
        if 0 < report.finished == report.wanted and not is_job(cluster.services[name].spec):
            names.append(name)
    return sorted(names)


def unproven_services(cluster: ClusterState, releases: Sequence[Release]) -> set[str]:
    """Return the project's services whose present spec is not known to have worked."""
    names = set()
    for name, report in cluster.rollouts.items():
        if report.phase is RolloutPhase.COMPLETE or report.kind is RolloutKind.ROLLBACK:
            continue
        is_unfinished = report.phase in {RolloutPhase.UPDATING, RolloutPhase.PAUSED}
        if report.is_stopped:
            is_unfinished = cluster.services[name].update_status.state in _UNFINISHED
        if (is_unfinished and report.kind is RolloutKind.UPDATE) or not _last_is_good(releases):
            names.add(name)
    return names


def _last_is_good(releases: Sequence[Release]) -> bool:
    return not releases or is_good(releases[-1])


def _specs(content: ReleaseContent) -> dict[str, ServiceSpec]:
    """Return a release's specs by name, without the pins that only place their first tasks."""
    specs = {entry.spec.annotations.name: copy_of(entry.spec) for entry in content.services}
    for spec in specs.values():
        remove_first_pin(spec)
    return specs


def _released(service: StackService) -> ReleasedService:
    released = ReleasedService(spec=as_asked_for(service), key=service.key)
    for name, entry in service.dependencies.items():
        condition = entry.get("condition", "")
        released.dependencies.add(service=name, condition=condition, restart=entry.get("restart"))
    return released


def _without_ids(stored: ServiceSpec, cluster: ClusterState) -> ServiceSpec:
    """Return a stored spec with the names of its networks, and without registry credentials."""
    spec = copy_of(stored)
    if spec.task.HasField("container"):
        spec.task.container.ClearField("pull_options")
    names = {network.id: name for name, network in cluster.networks.items()}
    for attachment in (*spec.task.networks, *spec.networks):
        attachment.target = names.get(attachment.target, attachment.target)
    return spec
