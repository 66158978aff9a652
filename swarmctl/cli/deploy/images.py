"""Builds and pushes a project's images, and pins each service to the content of its image."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from swarm.api.docker.swarmkit.types_pb2 import Platform
from swarm.client import Client
from swarm.docker.convert import Json
from swarm.errors import NotFoundError, SwarmError
from swarm.images.inspection import inspect_image
from swarm.images.reference import Reference, is_swarm_image, match, parse, repository_of
from swarmctl.cli.api import Api
from swarmctl.cli.at_once import AtOnce
from swarmctl.cli.deploy.compose import Compose
from swarmctl.cli.deploy.old_images import free_replaced_images, tag_built_image
from swarmctl.cli.printing.output import print_warning
from swarmctl.cli.services.images import await_push
from swarmctl.cli.services.registry import look_up, registry_auth
from swarmctl.deploy import pull_policy
from swarmctl.deploy.image_volumes import choose_volumes, is_disposable, needs_listed_volumes
from swarmctl.deploy.model import (
    IMAGE_LABEL,
    ClusterState,
    Project,
    Stack,
    StackService,
)
from swarmctl.deploy.rebuilds import is_rebuild
from swarmctl.deploy.specs import labels_of
from swarmctl.images import Push, reference_of


class PinnedImage(NamedTuple):
    """A reference to an image's content, with its platforms if a registry has listed them."""

    reference: str
    platforms: Sequence[Platform] = ()

    @property
    def is_in_registry(self) -> bool:
        return "@" in self.reference and not is_swarm_image(self.reference)


@dataclass
class _Push:
    """A push, with the engine's description of the image. Its end sets ``reference``."""

    begun: Push
    local: Json
    reference: str = ""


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
    _pushes: dict[tuple[str, str], _Push] = field(default_factory=dict)  # by source and platform
    _built: set[str] = field(default_factory=set)
    _inspected: dict[str, Json | None] = field(default_factory=dict)  # until a build or a pull

    def build(self, compose: Compose) -> None:
        """Build the images that do not come from a registry."""
        self._inspect_ahead()
        needed = set(map(self.project.image_of, self._needed()))
        keys = []
        for key in self._buildable():
            if self.project.image_of(key) not in needed:
                continue
            service = self.project.services[key]
            is_source = pull_policy.builds_first(service, has_source=_has_source(service["build"]))
            if not is_source and (pinned := self._instead_of_build(key)):
                self._pinned[key] = pinned
            else:
                keys.append(key)
        self._built = set(map(self.project.image_of, keys))
        if keys:
            earlier = {image["Id"] for image in map(self._inspect, self._built) if image}
            try:
                compose.build(keys, pull=self.pull)
            finally:
                self._inspected.clear()
                free_replaced_images(self.api, self.client, earlier)
        self._inspect_ahead()
        for image in map(self.project.image_of, keys):
            if self._inspect(image) is None:
                raise NotFoundError(
                    f"the build has left no image {image} in this node's engine: name it with the"
                    " service's image key, and use a builder that loads its results"
                )

    def pin(self, compose: Compose) -> None:
        """Push the images that only this node has, and look up the digests of the others."""
        self._inspect_ahead()
        keys = [
            key
            for key in self._needed()
            if key not in self._pinned or self.project.image_of(key) in self._built
        ]
        for key in filter(self._comes_from_here, keys):
            self._begin_push(key)
        for key in keys:
            self._pinned[key] = self._choose(key)
        if not self.dry_run:
            self._tag_built_images()
        for key, pinned in self._pinned.items():
            is_periodic = pull_policy.period_of(self.project.services[key]) is not None
            if is_periodic and pinned.is_in_registry and not self.dry_run and self._is_due(key):
                self._pull(compose, key)  # As in Compose, a local pull starts the next period.

    def volumes(self, stack: Stack, compose: Compose) -> dict[str, set[str]]:
        """Return the volumes of the pinned images that must be added, by the service's key."""
        targets = {}
        for service in stack.services.values():
            if not is_disposable(service.spec):
                targets[service.key] = self._volumes_of(service, compose)
        return targets

    def has_health_check(self, key: str) -> bool:
        """Return whether this node has a service's image, and that image has a health check."""
        try:
            image = self._inspect_local(key) or {}
        except SwarmError:
            return False
        check = (image.get("Config") or {}).get("Healthcheck") or {}
        test: list[str] = check.get("Test") or ["NONE"]
        return test[0] != "NONE"

    def apply(self, service: StackService) -> None:
        """Put the pinned image into a service's spec."""
        pinned = self._pinned.get(service.key)
        if service.key in self._buildable() and pinned and pinned.is_in_registry:
            service.notes.insert(0, "not built: its image comes from the registry")
        elif service.key in self._buildable():
            service.notes.insert(0, "built, and pushed to the managers")
        if pinned:
            task = service.spec.task
            task.container.image = pinned.reference
            if not task.placement.platforms:
                task.placement.platforms.extend(pinned.platforms)

    def local_image(self, compose: Compose, key: str) -> str:
        """Return the name of a service's image in this node's engine, after a pull if necessary."""
        self._inspected.clear()  # tasks may have fetched it meanwhile
        name = self._local_name(key)
        pinned = self._pinned[key]
        if not is_swarm_image(name) and self._inspect(name) is not None:
            return name
        if is_swarm_image(pinned.reference):
            return self._local_copy(parse(pinned.reference))
        if pinned.is_in_registry:
            self._pull(compose, key)
        return name

    def _local_copy(self, reference: Reference) -> str:
        """Return the name of a swarm image that this node has fetched or pushed."""
        for name in (reference.local_tag, f"sha256:{reference.digest}"):
            if self._inspect(name) is not None:
                return name
        # In containerd's image store, the original has another ID, so compare its content.
        name = reference.name
        if self._inspect(name) is not None and reference_of(self.client, name) == str(reference):
            return name
        raise NotFoundError(f"this node lacks the image {reference}")

    def _local_name(self, key: str) -> str:
        pinned = self._pinned.get(key)
        return pinned.reference if pinned and pinned.is_in_registry else self.project.image_of(key)

    def _buildable(self) -> list[str]:
        return [key for key, service in self.project.services.items() if "build" in service]

    def _needed(self) -> list[str]:
        keys = list(self.project.services)
        if self.dry_run:
            return [key for key in keys if self.project.service_name(key) in self.cluster.services]
        return keys

    def _is_due(self, key: str) -> bool:
        """Return whether to look for a newer image. Services with the same image share that."""
        image = self.project.image_of(key)
        for service in self.project.services.values():
            if service.get("image") == image:
                is_periodic = pull_policy.period_of(service) is not None
                local = self._inspect(image) if is_periodic else None
                if pull_policy.is_due(service, local, datetime.now(UTC)):
                    return True
        return self.pull

    def _instead_of_build(self, key: str) -> PinnedImage | None:
        """Return the registry's image for a service that can also be built, if it is to be used."""
        image = self.project.image_of(key)
        deployed = self._deployed(key)
        if deployed and not self._is_due(key):
            return deployed if deployed.is_in_registry else None
        try:
            return self._from_registry(key)
        except SwarmError as error:
            problem = f"service {key}: cannot find {image} in its registry ({error})"
        if deployed and deployed.is_in_registry:
            print_warning(f"{problem}, so it keeps its image")
            return deployed
        print_warning(f"{problem}, so it is built")
        return None

    def _builders(self, key: str) -> list[Json]:
        """Return the services that can build a service's image."""
        image = self.project.image_of(key)
        builders = [other for other in self._buildable() if self.project.image_of(other) == image]
        return [self.project.services[other] for other in builders]

    def _comes_from_here(self, key: str) -> bool:
        """Return whether a service gets this node's image, without a look at any registry."""
        image = self.project.image_of(key)
        if is_swarm_image(image):
            return False
        services = (self.project.services[key], *self._builders(key))
        if image in self._built or any(map(pull_policy.never_pulls, services)):
            return True
        deployed = self._deployed(key)
        return bool(deployed and is_swarm_image(deployed.reference) and not self._is_due(key))

    def _choose(self, key: str) -> PinnedImage:
        image = self.project.image_of(key)
        if is_swarm_image(image):
            return PinnedImage(image)
        services = self.project.services
        builders = self._builders(key)
        deployed = self._deployed(key)
        if self._comes_from_here(key):
            pinned = self._push(key) or deployed
            if pinned is None:
                raise NotFoundError(f"service {key}: this node lacks the image {image}: build it")
            return pinned
        is_local = deployed is not None and is_swarm_image(deployed.reference)
        if deployed and not self._is_due(key):
            may_be_rebuilt = bool(builders) and self._inspect(image) is not None
            if (deployed.is_in_registry or self._runs(key)) and not may_be_rebuilt:
                return deployed
        try:
            return self._from_registry(key)
        except SwarmError as error:
            problem = f"service {key}: cannot find {image} in its registry ({error})"
            must_pull = self.pull or services[key].get("pull_policy") == "always"
            if must_pull and not is_local and not builders:
                raise NotFoundError(problem) from error
        return self._without_registry(key, problem, is_buildable=bool(builders))

    def _without_registry(self, key: str, problem: str, *, is_buildable: bool) -> PinnedImage:
        deployed = self._deployed(key)
        is_kept = deployed is not None and deployed.is_in_registry and not is_buildable
        pinned = deployed if is_kept else self._push(key) or deployed
        if pinned and is_swarm_image(pinned.reference):
            print_warning(f"{problem}, so a copy from this node is used")
            return pinned
        if pinned and pinned.is_in_registry:
            print_warning(f"{problem}, so it keeps its image")
            return pinned
        if is_buildable:
            raise NotFoundError(f"{problem}, and this node lacks it: build it")
        print_warning(f"{problem}, so each node must have it or pull it")
        return PinnedImage(self.project.image_of(key))

    def _from_registry(self, key: str) -> PinnedImage:
        """Return the version of an image that Compose would run, or raise if no registry has it.

        That is this node's copy, unless a pull is due.
        """
        image = self.project.image_of(key)
        if "@" in image:
            return PinnedImage(image)
        local = None if self._is_due(key) else self._inspect(image)
        wanted = self.project.services[key].get("platform", "")
        if local is None or (wanted and local.get("Architecture") not in wanted.split("/")):
            return self._look_up(image, image)
        problem: SwarmError = NotFoundError("this node's copy was not pulled from there")
        found = []
        for digest in pull_policy.pulled_digests(image, local):
            try:
                found.append(self._look_up(image, f"{image}@{digest}"))
            except SwarmError as error:
                problem = error
        if not found:
            raise problem
        return max(found, key=lambda pinned: len(pinned.platforms))  # Podman also lists a variant

    def _runs(self, key: str) -> bool:
        name = self.project.service_name(key)
        counts = self.cluster.counts[name]
        return bool(counts.running or counts.completed or self.cluster.services[name].stopped)

    def _deployed(self, key: str) -> PinnedImage | None:
        """Return a service's deployed image, if it was pinned from the name now in the file."""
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

    def _look_up(self, image: str, version: str) -> PinnedImage:
        found = look_up(self.api, version, registry_auth(image))
        platforms = []
        for platform in found.get("Platforms") or ():
            # Nodes report 32-bit ARM under several names, so Docker leaves it unspecified.
            architecture = "" if platform["architecture"] == "arm" else platform["architecture"]
            platforms.append(Platform(os=platform["os"], architecture=architecture))
        return PinnedImage(f"{image}@{found['Descriptor']['digest']}", platforms)

    def _pull(self, compose: Compose, key: str) -> None:
        compose.pull(key)
        self._inspected.clear()

    def _inspect_ahead(self) -> None:
        """Describe the services' images all at once. An error waits until its image is needed."""
        names = set()
        for key in self._needed():
            names.add(_name_in_engine(self.project.image_of(key)))
            if deployed := self._deployed(key):
                names.add(_name_in_engine(deployed.reference))
        with AtOnce() as calls:
            for name in names - self._inspected.keys():
                calls.add(self._inspect, name)

    def _inspect(self, image: str) -> Json | None:
        if image not in self._inspected:
            try:
                self._inspected[image] = inspect_image(self.api.get, image)
            except NotFoundError:
                self._inspected[image] = None
        return self._inspected[image]

    def _inspect_local(self, key: str) -> Json | None:
        """Describe this node's copy of a service's image, if it has one."""
        name = self._local_name(key)
        if reference := match(name):
            try:
                name = self._local_copy(reference)
            except SwarmError:
                return None
        return self._inspect(name)

    def _begin_push(self, key: str) -> _Push | None:
        """Begin to push a service's image from this node's engine once, unless that lacks it."""
        image = self.project.image_of(key)
        platform = self.project.services[key].get("platform", "")
        local = self._inspect(image)
        if local is None:
            return None
        source = self._deployed_original(key, local, platform) or image
        if (source, platform) not in self._pushes:
            begun = Push(
                self.client,
                source,
                name="" if source == image else repository_of(image),
                platform=platform,
                project=self.project.name,
                dry_run=self.dry_run,
            )
            self._pushes[source, platform] = _Push(begun, local)
        return self._pushes[source, platform]

    def _deployed_original(self, key: str, local: Json, platform: str) -> str | None:
        """Return the local tag of a service's deployed image, if ``local`` is a rebuild of it."""
        deployed = self._deployed(key)
        reference = match(deployed.reference) if deployed else None
        if reference is None or reference.local_tag in (local.get("RepoTags") or ()):
            return None
        original = self._inspect(reference.local_tag)
        return reference.local_tag if original and is_rebuild(local, original, platform) else None

    def _push(self, key: str) -> PinnedImage | None:
        """Push a service's image, and wait for that. Return None if this node's engine lacks it."""
        push = self._begin_push(key)
        if push is None:
            return None
        push.reference = push.reference or await_push(push.begun, quiet=self.dry_run)
        return PinnedImage(push.reference)

    def _tag_built_images(self) -> None:
        buildable = set(map(self.project.image_of, self._buildable()))
        taggings = []
        with AtOnce() as calls:
            for (source, _), push in self._pushes.items():
                reference = parse(push.reference)
                tags = push.local.get("RepoTags") or ()
                if source in buildable and reference.local_tag not in tags:
                    image_id = push.local["Id"]
                    taggings.append(
                        calls.add(tag_built_image, self.api, source, image_id, reference)
                    )
        for tagging in taggings:
            tagging.result()

    def _volumes_of(self, service: StackService, compose: Compose) -> set[str]:
        pinned = self._pinned.get(service.key, PinnedImage(self.project.image_of(service.key)))
        image = None
        if needs_listed_volumes(service, pinned.reference, self.cluster):
            image = self._inspect_local(service.key)
            if image is None and pinned.is_in_registry and not self.dry_run:
                self._pull(compose, service.key)  # Only then does the engine tell its volumes.
                image = self._inspect_local(service.key)
        return choose_volumes(service, image, self.cluster)


def _name_in_engine(image: str) -> str:
    reference = match(image)
    return reference.local_tag if reference else image


def _has_source(build: Json) -> bool:
    """Return whether the Dockerfile of a ``build`` section exists, as far as we can tell."""
    context = Path(build.get("context", ""))
    if not context.is_absolute() or "dockerfile_inline" in build:  # Compose resolves all but URLs
        return True
    name: str = build.get("dockerfile", "Dockerfile")
    return (context / name).exists() or (context / name.lower()).exists()
