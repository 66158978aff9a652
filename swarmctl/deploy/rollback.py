"""Turns an earlier release into the stack that a rollback deploys."""

from __future__ import annotations

from collections.abc import Sequence
from graphlib import TopologicalSorter

from swarm.api.overswarm.v1.releases_pb2 import Release, ReleaseContent
from swarm.errors import PreconditionError
from swarm.reports.releases import default_target
from swarm.reports.rollout import RolloutPhase
from swarm.settings.kept_restrictions import Occasion
from swarmctl.deploy.changes import changed_settings
from swarmctl.deploy.conflicts import check_restored
from swarmctl.deploy.data import local_data
from swarmctl.deploy.dependencies import dependencies_among, release_graph
from swarmctl.deploy.files import used_files
from swarmctl.deploy.model import ClusterState, Report, Stack, StackService
from swarmctl.deploy.releases import finished_services
from swarmctl.deploy.restrictions import plan_restrictions
from swarmctl.deploy.rollback_data import keep_secrets, keep_with_data
from swarmctl.deploy.server_directory import follow_directory
from swarmctl.deploy.specs import copy_of, runs_once


def choose_release(project: str, releases: Sequence[Release], number: int | None) -> Release:
    """Return the release with a number, or the default one. Raises PreconditionError."""
    if number is None:
        target = default_target(releases)
        problem = "has no good release before the current one"
    else:
        target = next((release for release in releases if release.number == number), None)
        problem = f"has no release {number}"
    if target is None:
        raise PreconditionError(
            f"project {project} {problem}: choose one that 'swarm compose releases -p {project}'"
            " lists, or deploy the version that you want"
        )
    return target


def restore(
    project: str,
    target: Release,
    content: ReleaseContent,
    releases: Sequence[Release],
    cluster: ClusterState,
) -> Stack:
    """Return the stack of the release ``target``. Its report has all warnings and errors."""
    networks = {network.annotations.name: network for network in content.networks}
    stack = Stack(project, {}, networks, {}, Report(), prunes=True)
    released = {service.spec.annotations.name: service for service in content.services}
    finished = finished_services(cluster)
    services = {}
    for name, entry in released.items():
        key = entry.key or name.removeprefix(f"{project}_")
        service = StackService(key, copy_of(entry.spec), {})
        report = Report().about(f"service {key}")
        plan_restrictions(service, cluster, Occasion.ROLLBACK)
        follow_directory(project, service, cluster)
        keep_with_data(service, cluster, report)
        keep_secrets(service, cluster, releases)
        deployed = cluster.services.get(name)
        is_same = bool(deployed and not changed_settings(service.spec, deployed.spec, cluster))
        has_finished = name in target.finished_services or (is_same and name in finished)
        if runs_once(service.spec) or has_finished:
            stack.skipped_jobs[name] = _job_notes(name, cluster, is_same=is_same)
            continue
        _check_files(service, cluster, report)
        stack.report.warnings.extend(report.warnings)
        stack.report.errors.extend(report.errors)
        services[name] = service
    recorded = release_graph(content)
    graph = {name: dependencies_among(recorded, name, services) for name in sorted(services)}
    for name in TopologicalSorter(graph).static_order():
        services[name].dependencies = graph[name]
        stack.services[name] = services[name]
    check_restored(stack, cluster)
    if stack.skipped_jobs or any(local_data(entry.spec) for entry in content.services):
        stack.notes.append("data stays as it is: no volume is restored, and no migration is undone")
    return stack


def with_dependencies(content: ReleaseContent, later: ReleaseContent) -> ReleaseContent:
    """Return an adopted release with the order of a ``later`` one, because it has none itself."""
    known = {service.spec.annotations.name: service for service in later.services}
    ordered = ReleaseContent()
    ordered.CopyFrom(content)
    for service in ordered.services:
        if other := known.get(service.spec.annotations.name):
            service.key = other.key
            service.dependencies.extend(other.dependencies)
    return ordered


def _job_notes(name: str, cluster: ClusterState, *, is_same: bool) -> list[str]:
    if name not in cluster.services:
        return ["is not restored, because that would run it"]
    notes = [] if is_same else ["is not run, so it keeps its present spec; its work is not undone"]
    report = cluster.rollouts.get(name)
    if report and report.phase is not RolloutPhase.COMPLETE and not report.has_given_up:
        notes.append(f"has not finished, and keeps trying: 'swarm service rm {name}' stops it")
    return notes


def _check_files(service: StackService, cluster: ClusterState, report: Report) -> None:
    for file in used_files(service.spec):
        if file not in cluster.files:
            report.refuse(
                f"its {file.kind} {file.name} was removed: create it again, or deploy that version"
                " from its source"
            )
