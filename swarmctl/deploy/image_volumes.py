"""Keeps the data in volumes that only an image declares, with ``VOLUME`` in its Dockerfile.

Compose hands such a volume on to the next container, whereas each task would get an empty one.
They are therefore added to the project, as if its file listed them as anonymous volumes.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import STICKY_LABEL
from swarm.docker.convert import Json
from swarm.settings.label_values import boolean_of
from swarmctl.deploy.model import ClusterState, Project, Stack, StackService
from swarmctl.deploy.mounts import normal_target
from swarmctl.deploy.specs import is_job, labels_of, mode_of

_MARK: Final = "overswarm-image-volume"
"""The label by which a later deployment recognises these volumes without the image."""


class ImageVolumes(NamedTuple):
    """The targets of an image's volumes that keep their data, and of those that do not."""

    kept: set[str]
    lost: set[str]


def is_disposable(spec: specs_pb2.ServiceSpec) -> bool:
    """Return whether nobody expects the volumes of a service's image to outlive a task."""
    return is_job(spec) or boolean_of(labels_of(spec), STICKY_LABEL) is False


def can_gain_volumes(service: StackService, reference: str, cluster: ClusterState) -> bool:
    """Return whether adding volumes to a service with the image ``reference`` does no harm.

    Volumes make it sticky, which defeats several replicas and start-first updates. Adding them
    also replaces its task, and so must wait for a new image.
    """
    spec = service.spec
    deployed = cluster.services.get(service.name)
    if deployed is not None and deployed.spec.task.container.image == reference:
        return False
    is_single = mode_of(spec) == "replicated" and spec.replicated.replicas <= 1
    return is_single and spec.update.order != specs_pb2.UPDATE_ORDER_START_FIRST


def choose_volumes(
    service: StackService, image: Json | None, cluster: ClusterState, *, can_gain: bool
) -> ImageVolumes:
    """Decide about the volumes of a service's image. ``image`` is None if this node lacks it."""
    in_file = {mount.target for mount in service.spec.task.container.mounts}
    earlier = _added_earlier(cluster, service.name) - in_file
    if image is None:
        return ImageVolumes(earlier, set())
    paths = (image.get("Config") or {}).get("Volumes") or ()
    declared = set(map(normal_target, paths)) - in_file
    if can_gain:
        return ImageVolumes(declared, set())
    return ImageVolumes(earlier, declared - earlier)


def deployed_volumes(stack: Stack, cluster: ClusterState) -> dict[str, set[str]]:
    """Return the volumes that services keep if their images stay, by the service's key."""
    targets = {}
    for service in stack.services.values():
        if not is_disposable(service.spec):
            targets[service.key] = choose_volumes(service, None, cluster, can_gain=False).kept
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
