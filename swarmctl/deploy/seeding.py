"""Decides which containers to create in advance, so that shared volumes get their images' files.

An engine copies an image's files and owner to an empty volume when it creates a container. Compose
creates all containers before it starts one, so that happens before an init job writes to the
volume. A task's container is created only when its turn has come, which may be too late.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.docker.swarmkit.specs_pb2 import Mount
from swarmctl.deploy.model import IMAGE_LABEL, ClusterState, Stack, StackService
from swarmctl.deploy.specs import labels_of, mounts_of


class Seed(NamedTuple):
    """A mount through which a service's image fills a shared volume, if that is still empty."""

    service: StackService
    mount: Mount

    def refusal(self, reason: str) -> str:
        """Return the error for the case that the deployment cannot fill the volume."""
        return (
            f"volume {self.mount.source}: {reason}, so it gets the files and the owner that the"
            f" image of {self.service.key} has at {self.mount.target} only if no other service"
            " writes to it first: set volume.nocopy for that mount, and let the service copy them"
            " if they are needed"
        )


def seeds(stack: Stack, cluster: ClusterState) -> list[Seed]:
    """Return the mounts to create on this node before any task starts, in Compose's order."""
    found = []
    for users in _shared_volumes(stack, cluster):
        if _is_here(users, cluster):
            found += [user for user in users if not user.mount.volume_options.no_copy]
    return found


def refuse_unseeded(stack: Stack, cluster: ClusterState) -> None:
    """Refuse new volumes on other nodes, if a service's dependency writes to them first."""
    for users in _shared_volumes(stack, cluster):
        if _is_here(users, cluster) or cluster.holders(users[0].mount.source):
            continue
        for user in (user for user in users if not _is_deployed(user, cluster)):
            earlier = _all_dependencies(stack, user.service)
            writers = [other for other in users if not other.mount.read_only]
            if any(other.service.name in earlier and _keeps_out(other, user) for other in writers):
                stack.report.refuse(user.refusal("it may be created on another node than this one"))


def _shared_volumes(stack: Stack, cluster: ClusterState) -> Iterator[list[Seed]]:
    """Yield the users of each volume that may be empty, and for which their order matters."""
    volumes: dict[str, list[Seed]] = {}
    for service in stack.services.values():
        if service.spec.HasField("replicated") and not service.spec.replicated.replicas:
            continue  # Compose creates no container for it.
        for mount in mounts_of(service.spec):
            if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and "{{" not in mount.source:
                volumes.setdefault(mount.source, []).append(Seed(service, mount))
    for name, users in volumes.items():
        is_in_use = cluster.holders(name) and all(_is_deployed(user, cluster) for user in users)
        if not is_in_use and any(_keeps_out(one, other) for one in users for other in users):
            yield users


def _keeps_out(first: Seed, second: Seed) -> bool:
    """Return whether ``first`` can prevent a volume from being filled from ``second``'s image."""
    if first.service is second.service or second.mount.volume_options.no_copy:
        return False
    return first.mount.volume_options.no_copy or _origin(first) != _origin(second)


def _origin(seed: Seed) -> tuple[str, str]:
    return labels_of(seed.service.spec)[IMAGE_LABEL], seed.mount.target


def _is_deployed(seed: Seed, cluster: ClusterState) -> bool:
    deployed = cluster.services.get(seed.service.name)
    mounts = mounts_of(deployed.spec) if deployed else ()
    return any(mount.source == seed.mount.source for mount in mounts)


def _is_here(users: list[Seed], cluster: ClusterState) -> bool:
    """Return whether a volume is used only on this node, whose engine the deployment can reach."""
    return all(cluster.allowed_nodes(user.service.spec) == {cluster.node_id} for user in users)


def _all_dependencies(stack: Stack, service: StackService) -> set[str]:
    names = set(service.dependencies)
    for other in reversed(stack.services.values()):
        if other.name in names:
            names.update(other.dependencies)
    return names
