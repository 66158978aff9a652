"""Finds the nodes that have a service's data.

As under Compose, data belongs to the name of a volume, whichever service mounts it. The nodes say
which volumes they have. The services' homes and tasks decide between several copies.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Mount, ServiceSpec
from swarm.contract import STICKY_LABEL
from swarm.docker.replica_volumes import ADOPTED_LABEL
from swarm.settings.label_values import boolean_of
from swarm.settings.local_data import is_local_data
from swarmctl.deploy.model import ClusterState, Stack, StackService
from swarmctl.deploy.specs import is_global, is_job, labels_of, mounts_of
from swarmctl.deploy.volume_copies import choose_copy, refuse_for_silence, silent_nodes


def local_data(spec: ServiceSpec) -> dict[str, str]:
    """Return the local volumes and host paths that a service writes to, each with its target."""
    return {mount.source: mount.target for mount in mounts_of(spec) if is_local_data(mount)}


def may_leave_data(spec: ServiceSpec) -> bool:
    return boolean_of(labels_of(spec), STICKY_LABEL) is False


def has_image_data(spec: ServiceSpec, cluster: ClusterState) -> bool:
    """Return whether a service's homes have data in volumes that only its image declares."""
    return spec.annotations.name in cluster.with_replica_volumes and not may_leave_data(spec)


def has_adopted_volumes(spec: ServiceSpec, cluster: ClusterState) -> bool:
    """Return whether this node has anonymous volumes from Compose that a service is to get."""
    if is_global(spec) or may_leave_data(spec):
        return False
    if is_job(spec) and not local_data(spec):  # A job keeps only the volumes that its file lists.
        return False
    own = re.compile(rf"{re.escape(spec.annotations.name)}_[0-9a-f]{{8}}_[0-9a-z]+")
    links = (name for name, labels in cluster.volumes.items() if ADOPTED_LABEL in labels)
    return any(map(own.fullmatch, links))


def named_volumes(*specs: ServiceSpec) -> set[str]:
    """Return the local volumes that services read or write, except those of single tasks."""
    names = set()
    for spec in specs:
        for mount in () if is_global(spec) or may_leave_data(spec) else mounts_of(spec):
            writable = Mount(
                type=mount.type, source=mount.source, volume_options=mount.volume_options
            )
            if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and is_local_data(writable):
                names.add(mount.source)
    return {name for name in names if "{{" not in name}


def locate_data(
    stack: Stack, cluster: ClusterState, group: Sequence[StackService], *, is_spread: bool
) -> set[str]:
    """Return the nodes that have data of services that share volumes. A doubt is an error.

    ``is_spread`` says that each of a service's nodes is meant to have a copy of its volumes.
    """
    volumes = named_volumes(*(service.spec for service in group))
    homes: set[str] = set()
    nodes: set[str] = set()
    for service in group:
        if has_image_data(service.spec, cluster):
            nodes |= cluster.homes.get(service.name, set())
    for service in filter(lambda member: local_data(member.spec), group):
        own = cluster.homes.get(service.name, set())
        homes |= own
        deployed = cluster.services.get(service.name)
        if deployed is not None and _sources(deployed.spec) != _sources(service.spec):
            nodes |= own  # A rollback needs its earlier data.
    silent = silent_nodes(stack.name, cluster)
    mounted = named_volumes(*(item.spec for item in cluster.stack_services(stack.name).values()))
    unclaimed = []
    for source in sorted(set().union(*(_sources(service.spec) for service in group))):
        in_use = _in_use_on(stack, cluster, source)
        if source not in volumes:
            nodes |= in_use or homes
            continue
        holders = cluster.holders(source)
        lacking = set() if is_spread else cluster.surveyed() - holders
        claimed = (in_use or homes) - lacking
        if not in_use:
            claimed &= cluster.nodes.keys()  # Removing a node gives up the data on it.
        is_known = source in mounted or in_use or (claimed and claimed.isdisjoint(silent))
        if silent and not is_known:
            refuse_for_silence(stack.report.about(f"volume {source}"), cluster, silent)
        if claimed or (in_use and not holders):
            nodes |= claimed or in_use
        else:
            unclaimed.append(source)
    for volume in unclaimed:
        nodes |= choose_copy(stack, cluster, group, volume, nodes, is_spread=is_spread)
    return nodes


def _sources(spec: ServiceSpec) -> set[str]:
    return named_volumes(spec) | local_data(spec).keys()


def _in_use_on(stack: Stack, cluster: ClusterState, source: str) -> set[str]:
    """Return the nodes on which the project's deployed services use a volume or host path."""
    nodes: set[str] = set()
    for name, deployed in cluster.stack_services(stack.name).items():
        if source in _sources(deployed.spec):
            nodes |= cluster.homes.get(name) or cluster.running_on(name) or _ran_on(cluster, name)
    return nodes


def _ran_on(cluster: ClusterState, name: str) -> set[str]:
    has_run = [task for task in cluster.tasks_of(name) if task.status.HasField("container")]
    if not has_run:
        return set()
    return {max(has_run, key=lambda task: task.meta.created_at.ToNanoseconds()).node_id}
