"""Keeps a deployment from moving a replica's home to a volume that is another replica's.

The managers' check of moves cannot do this, because it judges a service's stored spec, and a plan
is about its next one. Services of one project that mount a volume are meant to share it.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePosixPath

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.contract import STICKY_LABEL
from swarm.settings.label_values import is_on
from swarm.settings.local_data import is_local_data
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.specs import is_global, labels_of, may_run_on, mounts_of, stack_of
from swarmctl.text import listed


def check_new_home(stack: Stack, cluster: ClusterState, service: StackService) -> None:
    """Refuse a service's new home if a replica would begin to share a volume there."""
    deployed = cluster.services.get(service.name)
    count = max(_slot_count(service.spec), _slot_count(deployed.spec) if deployed else 0)
    recorded = cluster.home_slots.get(service.name, {})
    homes = {slot: node for slot, node in sorted(recorded.items()) if slot <= count}
    movers = {slot: node for slot, node in homes.items() if node != service.new_home}
    clash = next(_clashes(stack, cluster, service, homes), None) if movers else None
    if clash is None:
        return
    writer, volumes = clash
    report = stack.report.about(f"service {service.key}")
    where = cluster.hostname(service.new_home)
    names = [f"{service.name}.{slot}" for slot in movers]
    origins = cluster.hostnames(set(movers.values()))
    problem = (
        f"{listed(names)} would move from {origins} to {where}, and share {listed(volumes)} with"
        f" {writer}"
    )
    if deployed is None or not is_on(labels_of(deployed.spec), STICKY_LABEL):
        report.warn(problem)  # As for a new service. Its slots cannot be released first.
        return
    advice = f"restore the volume on {origins}"
    if len(set(homes.values())) > 1 and _slot_count(service.spec) > 1:
        advice += f', and set {STICKY_LABEL}: "true" in deploy.labels'
    release = f"swarm service release {' '.join(names)} --to {service.new_home} --force"
    report.refuse(f"{problem}: {advice}. If they should share it, run '{release}' first")


def _clashes(
    stack: Stack, cluster: ClusterState, service: StackService, homes: dict[int, str]
) -> Iterator[tuple[str, set[str]]]:
    """Yield the other writers that a service's replicas find at its new home, and the volumes."""
    spec, node = service.spec, cluster.nodes[service.new_home]
    # The replicas of a pinned service have shared their volumes, even if only some have moved yet.
    were_apart = len(set(homes.values())) > 1 and not cluster.pin_of(service.name)
    if were_apart and (volumes := _common_volumes(spec, spec)):
        yield "replicas that have had their own", volumes
    for name, other in sorted(cluster.services.items()):
        is_there = node.id in cluster.homes.get(name, set()) | cluster.pin_of(name) or (
            is_global(other.spec) and may_run_on(other.spec, node)
        )
        is_foreign = stack_of(other.spec) != stack.name
        if is_there and is_foreign and (volumes := _common_volumes(spec, other.spec)):
            yield f"service {name}", volumes


def _slot_count(spec: ServiceSpec) -> int:
    return max(spec.replicated.replicas, spec.replicated_job.total_completions)


def _common_volumes(first: ServiceSpec, second: ServiceSpec) -> set[str]:
    """Return the volumes in which two services write to overlapping directories."""
    return {
        name
        for name, path in _written(first)
        for other_name, other_path in _written(second)
        if name == other_name
        and (path.is_relative_to(other_path) or other_path.is_relative_to(path))
    }


def _written(spec: ServiceSpec) -> Iterator[tuple[str, PurePosixPath]]:
    """Yield the local storage that a service writes to, with the subpaths."""
    for mount in filter(is_local_data, mounts_of(spec)):
        yield mount.source, PurePosixPath("/", mount.volume_options.subpath)
