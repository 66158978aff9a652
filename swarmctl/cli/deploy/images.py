"""Builds and pushes a project's images, and pins each service to the content of its image."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from urllib.parse import quote

from swarm.api.docker.swarmkit.types_pb2 import Platform
from swarm.client import Client
from swarm.docker.convert import Json
from swarm.errors import NotFoundError, SwarmError
from swarm.images.reference import is_swarm_image
from swarmctl.cli.api import Api
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.images import push_with_progress
from swarmctl.cli.services.registry import registry_auth
from swarmctl.deploy.data import local_data
from swarmctl.deploy.image_volumes import can_gain_volumes, choose_volumes, is_disposable
from swarmctl.deploy.model import (
    IMAGE_LABEL,
    ClusterState,
    Project,
    Stack,
    StackService,
)
from swarmctl.deploy.placement import is_available
from swarmctl.deploy.specs import labels_of, may_run_on
from swarmctl.images import reference_of


class PinnedImage(NamedTuple):
    """A reference to an image's content, with its platforms if a registry has listed them."""

    reference: str
    platforms: Sequence[Platform] = ()


@dataclass(kw_only=True)
class Images:
    """Chooses the image of each service.

    A dry run stores nothing. It builds and looks up only the images of services that exist, since
    only those decide whether something restarts.
    """

    api: Api
    client: Client
    project: Project
    cluster: ClusterState
    dry_run: bool
    pull: bool
    _pinned: dict[str, PinnedImage] = field(default_factory=dict)
    _pushed: dict[str, str] = field(default_factory=dict)

    def build(self, compose: Compose) -> None:
        needed = set(map(self.project.image_of, self._needed()))
        keys = [key for key in self._buildable() if self.project.image_of(key) in needed]
        if keys:
            compose.build(keys, pull=self.pull)
        for image in map(self.project.image_of, keys):
            if self._inspect(image) is None:
                raise NotFoundError(
                    f"the build has left no image {image} in this node's engine: name it with the"
                    " service's image key, and use a builder that loads its results"
                )

    def pin(self) -> None:
        """Push the images that only this node has, and look up the digests of the others."""
        for key in self._needed():
            self._pinned[key] = self._choose(key)

    def volumes(self, stack: Stack, compose: Compose) -> dict[str, set[str]]:
        """Return the volumes of the pinned images that must be added, by the service's key."""
        targets = {}
        for service in stack.services.values():
            if not is_disposable(service.spec):
                targets[service.key] = self._volumes_of(service, compose)
        return targets

    def apply(self, service: StackService) -> None:
        """Put the pinned image into a service's spec."""
        if service.key in self._buildable():
            service.notes.insert(0, "built here, and pushed to the managers")
        if image := self._pinned.get(service.key):
            task = service.spec.task
            task.container.image = image.reference
            if not task.placement.platforms:
                task.placement.platforms.extend(image.platforms)

    def _buildable(self) -> list[str]:
        return [key for key, service in self.project.services.items() if "build" in service]

    def _needed(self) -> list[str]:
        keys = list(self.project.services)
        if self.dry_run:
            return [key for key in keys if self.project.service_name(key) in self.cluster.services]
        return keys

    def _choose(self, key: str) -> PinnedImage:
        image = self.project.image_of(key)
        if is_swarm_image(image):
            return PinnedImage(image)
        policy = self.project.services[key].get("pull_policy")
        deployed = self._deployed(key)
        if policy == "never" or image in map(self.project.image_of, self._buildable()):
            pinned = self._push(image) or deployed
            if pinned is None:
                raise NotFoundError(f"service {key}: this node lacks the image {image}: build it")
            return pinned
        must_pull = self.pull or policy == "always"
        is_local = deployed is not None and is_swarm_image(deployed.reference)
        if deployed and is_local and not must_pull:
            return self._push(image) or deployed
        if deployed and not must_pull and ("@" in deployed.reference or self._runs(key)):
            return deployed
        try:
            return self._look_up(image)
        except SwarmError as error:
            problem = f"service {key}: cannot find {image} in its registry ({error})"
            if must_pull and not is_local:
                raise NotFoundError(problem) from error
        pinned = self._push(image) or deployed
        if pinned and is_swarm_image(pinned.reference):
            print_warning(f"{problem}, so a copy from this node is used")
            return pinned
        print_warning(f"{problem}, so each node must have it or pull it")
        return PinnedImage(image)

    def _runs(self, key: str) -> bool:
        counts = self.cluster.counts[self.project.service_name(key)]
        return bool(counts.running or counts.completed)

    def _deployed(self, key: str) -> PinnedImage | None:
        """Return a service's present image, if it stands for the one that the file names."""
        service = self.cluster.services.get(self.project.service_name(key))
        image = self.project.image_of(key)
        if service is None or labels_of(service.spec).get(IMAGE_LABEL) != image:
            return None
        reference = service.spec.task.container.image
        if is_swarm_image(reference):
            return PinnedImage(reference)
        # 'service update --image' changes the image, but not the label.
        if reference != image and reference.partition("@")[0] not in {image, f"{image}:latest"}:
            return None
        return PinnedImage(reference, service.spec.task.placement.platforms)

    def _look_up(self, image: str) -> PinnedImage:
        if "@" in image:
            return PinnedImage(image)
        headers = {"X-Registry-Auth": registry_auth(image)}
        found = self.api.call("GET", f"/distribution/{quote(image, '/:')}/json", headers=headers)
        platforms = []
        for platform in found.get("Platforms") or ():
            # Nodes report 32-bit ARM under several names, so Docker leaves it unspecified.
            architecture = "" if platform["architecture"] == "arm" else platform["architecture"]
            platforms.append(Platform(os=platform["os"], architecture=architecture))
        return PinnedImage(f"{image}@{found['Descriptor']['digest']}", platforms)

    def _inspect(self, image: str) -> Json | None:
        try:
            details: Json = self.api.get(f"/images/{quote(image, '/:@')}/json")
        except NotFoundError:
            return None
        return details

    def _push(self, image: str) -> PinnedImage | None:
        """Push an image of this node's engine once. Return None if the engine lacks it."""
        if image not in self._pushed:
            if self._inspect(image) is None:
                return None
            if self.dry_run:
                self._pushed[image] = reference_of(self.client, image)
            else:
                self._pushed[image] = push_with_progress(self.client, image)
        return PinnedImage(self._pushed[image])

    def _volumes_of(self, service: StackService, compose: Compose) -> set[str]:
        name = self.project.image_of(service.key)
        reference = self._pinned.get(service.key, PinnedImage(name)).reference
        can_gain = can_gain_volumes(service, reference, self.cluster)
        is_in_registry = "@" in reference and not is_swarm_image(reference)
        local_name = reference if is_in_registry else name
        image = self._inspect(local_name)
        if image is None and can_gain and not self.dry_run:
            # The engine tells an image's volumes only once it has the image.
            node = self.cluster.nodes[self.cluster.node_id]
            if is_in_registry and is_available(node) and may_run_on(service.spec, node):
                compose.pull(service.key)
                image = self._inspect(local_name)
            if image is None and not local_data(service.spec):
                print_warning(
                    f"service {service.key}: this node lacks its image, and cannot tell whether"
                    " that has volumes: list any under volumes to keep their data"
                )
        volumes = choose_volumes(service, image, self.cluster, can_gain=can_gain)
        for target in sorted(volumes.lost):
            print_warning(
                f"service {service.key}: its image has a volume at {target}, which is empty in"
                " each new task: list it under volumes to keep its data"
            )
        return volumes.kept
