"""Keeps the data in an image's volumes on nodes that would not, such as Docker's.

Overswarm's nodes give each replica a volume at such a path. For the others, the volumes are added
to the project, as if its file listed them as anonymous volumes. Both ways yield the same names.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.convert import Json
from swarm.docker.replica_volumes import normal_target
from swarm.features import Feature
from swarm.settings.local_data import may_leave_data
from swarmctl.deploy.health import lacks
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.specs import is_job, labels_of

_MARK: Final = "overswarm-image-volume"
"""The label by which a later deployment recognises these volumes without the image."""


def is_disposable(spec: specs_pb2.ServiceSpec) -> bool:
    """Return whether nobody expects the volumes of a service's image to outlive a task."""
    return is_job(spec) or may_leave_data(labels_of(spec))


def needs_listed_volumes(service: StackService, reference: str, cluster: ClusterState) -> bool:
    """Return whether a service with the image ``reference`` must list that image's volumes.

    Adding them replaces its tasks, and so must wait for a new image.
    """
    deployed = cluster.services.get(service.name)
    if deployed is not None and deployed.spec.task.container.image == reference:
        return False
    allowed = (cluster.nodes[node_id] for node_id in cluster.allowed_nodes(service.spec))
    return any(lacks(node, Feature.ANONYMOUS_VOLUMES) for node in allowed)


def choose_volumes(service: StackService, image: Json | None, cluster: ClusterState) -> set[str]:
    """Return the targets to add: those of ``image``, or without one, those added earlier."""
    targets = _added_earlier(cluster, service.name)
    if image is not None:
        targets = set(map(normal_target, (image.get("Config") or {}).get("Volumes") or ()))
    return targets - {mount.target for mount in service.spec.task.container.mounts}


def deployed_volumes(stack: Stack, cluster: ClusterState) -> dict[str, set[str]]:
    """Return the volumes that services keep if their images stay, by the service's key."""
    targets = {}
    for service in stack.services.values():
        if not is_disposable(service.spec):
            targets[service.key] = choose_volumes(service, None, cluster)
    return targets


def with_volumes(project: Project, targets: Mapping[str, set[str]]) -> Project:
    """Return a project with more anonymous volumes. ``targets`` has them by the service's key."""
    config = copy.deepcopy(project.config)
    for key, paths in targets.items():
        for path in sorted(paths):
            entry = {"type": "volume", "target": path, "volume": {"labels": {_MARK: "true"}}}
            config["services"][key].setdefault("volumes", []).append(entry)
    return replace(project, config=config)


def _added_earlier(cluster: ClusterState, name: str) -> set[str]:
    if name not in cluster.services:
        return set()
    mounts = cluster.services[name].spec.task.container.mounts
    return {mount.target for mount in mounts if _MARK in mount.volume_options.labels}
