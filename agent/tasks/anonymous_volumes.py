"""Passes a replica's anonymous volumes to its next task on this node.

A volume is *anonymous* if only the image declares it, or if the service mounts it without a name.

- A service of ``swarm deploy`` gets replica volumes (:mod:`swarm.docker.replica_volumes`), which
  outlive its containers. Anonymous volumes that its containers have already are adopted.
- Any other service gets the volumes of an earlier container with the same image. Failing that, it
  gets those of the last container where its image has no files; otherwise, the old files would
  hide the new ones. Such a volume is deleted with the last container that has it. The managers
  keep a slot's last task until its successor has run.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

from agent.engines.adapter import Adapter
from agent.engines.volumes import (
    delete_volume,
    filled_in_image,
    find_volume,
    has_files,
    is_adopted,
    is_on_own_disk,
)
from agent.tasks.engine_container import NOT_FOUND
from agent.tasks.predecessors import Replica, started_containers
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.client import EngineError
from swarm.docker.replica_volumes import (
    adopted_by,
    is_temporary,
    link_request,
    normal_target,
    replica_volume,
)
from swarm.model import Task, TaskVolumes
from swarm.settings.local_data import has_replica_volumes, is_data, may_leave_data
from swarm.settings.one_off import origin_of
from swarm.settings.policy import STACK_LABEL
from swarm.settings.shared_mounts import is_shared

TARGETS_LABEL: Final = "overswarm.anonymous-volumes"
"""Label of a container that lists the paths of its anonymous volumes, as JSON."""

IMAGE_LABEL: Final = "overswarm.image-id"
"""Label of such a container that holds the ID of its task's image."""

_GENERATED_NAME: Final = re.compile(r"[0-9a-f]{64}")


class AnonymousVolumes:
    """The anonymous volumes of one task's container.

    Call :meth:`choose`, and create the container from :meth:`apply` and :attr:`labels`.
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self._replica = Replica.of(task)
        origin = origin_of(task.service_annotations.labels)
        self._service_labels = origin.labels if origin else task.service_annotations.labels
        self._is_deployed = has_replica_volumes(self._service_labels)
        joins_replica = origin is not None and origin.slot > 0 and self._is_deployed
        is_job = task.job_iteration is not None and not joins_replica
        self._passes_on = not (is_job or may_leave_data(self._service_labels))
        self._image_id = ""
        self._targets: set[str] = set()
        self._sources: dict[str, str] = {}  # The volumes to mount by name, by their targets.
        self._reused: dict[str, str] = {}
        self._in_use: set[str] = set()  # The volumes of the replica's running containers.

    def reuse(self, container: Mapping[str, Any], spec: specs_pb2.ContainerSpec) -> None:
        """Let the task's next container have all anonymous volumes of its present one."""
        named = {normal_target(mount.target) for mount in spec.mounts if mount.source}
        volumes = _volumes_of(container)
        self._reused = {target: name for target, name in volumes.items() if target not in named}

    async def choose(
        self, engine: Adapter, spec: specs_pb2.ContainerSpec, image: Mapping[str, Any]
    ) -> None:
        """Choose the volumes for a new container of the inspected ``image``."""
        self._image_id = image.get("Id", "")
        self._targets = _anonymous_targets(spec, image) if self._passes_on else set()
        self._sources = {}
        in_spec = {
            mount.target for mount in spec.mounts if mount.source == self._name(mount.target)
        }
        if not (self._targets or in_spec):
            return
        earlier = await started_containers(engine, self._replica)
        running = [container for container in earlier if container["State"] == "running"]
        self._in_use = {name for container in running for name in _volumes_of(container).values()}
        last = await _volumes_of_first(engine, earlier)
        if self._is_deployed:
            for target in self._targets | in_spec:
                self._sources[target] = await self._replica_volume(engine, target, last)
            return
        alike = [container for container in earlier if _image_of(container) == self._image_id]
        same = await _volumes_of_first(engine, alike)
        self._sources = {target: same[target] for target in self._targets & same.keys()}
        if others := (self._targets - same.keys()) & last.keys():
            others -= await filled_in_image(engine, self._image_id, others)
            self._sources |= {target: last[target] for target in others}

    def apply(self, spec: specs_pb2.ContainerSpec) -> specs_pb2.ContainerSpec:
        """Return a copy of a container's spec that mounts the chosen volumes."""
        spec = copy.deepcopy(spec)
        sources = self._sources | self._reused
        for mount in spec.mounts:
            mount.source = sources.pop(normal_target(mount.target), mount.source)
        for target, name in sorted(sources.items()):
            mount = spec.mounts.add(type=specs_pb2.MOUNT_TYPE_VOLUME, source=name, target=target)
            if name == self._name(target):
                mount.volume_options.labels.update(self._volume_labels)
        return spec

    @property
    def labels(self) -> dict[str, str]:
        """The labels by which later tasks recognise the new container's volumes."""
        if not self._targets:
            return {}
        return {TARGETS_LABEL: json.dumps(sorted(self._targets)), IMAGE_LABEL: self._image_id}

    async def report_new(
        self, engine: Adapter, container_id: str, spec: specs_pb2.ContainerSpec
    ) -> TaskVolumes:
        """Describe the volumes of the container that has just been created."""
        awaits_predecessor = False
        for target in sorted(self._targets):
            is_taken = self._sources.get(target) in self._in_use
            if is_taken and not is_shared(self._service_labels, target):
                awaits_predecessor |= await has_files(engine, container_id, target)
        return TaskVolumes(
            has_local=await _has_local_volume(engine, spec.mounts),
            anonymous_paths=tuple(sorted(self._targets)),
            awaits_predecessor=awaits_predecessor,
        )

    async def report_found(
        self, engine: Adapter, container: Mapping[str, Any], spec: specs_pb2.ContainerSpec
    ) -> TaskVolumes:
        """Describe the volumes of an inspected container that an earlier agent has created."""
        # A plugin may be slow to answer, and the container shows that its volume is not local.
        drivers = {
            mount.get("Name"): mount.get("Driver") for mount in container.get("Mounts") or ()
        }
        mounts = [mount for mount in spec.mounts if drivers.get(mount.source, "local") == "local"]
        return TaskVolumes(
            has_local=await _has_local_volume(engine, mounts),
            anonymous_paths=tuple(sorted(_anonymous_volumes(container))) if self._passes_on else (),
        )

    async def doomed(self, engine: Adapter, container_id: str) -> set[str] | None:
        """Return the volumes to delete after a container, or None if all of its volumes must stay.

        The engine deletes only those that it has created for the container itself.
        """
        query = {"all": "1", "filters": json.dumps({"id": [container_id]})}
        listed = await engine.api.call("GET", "/containers/json", query=query) or ()
        volumes = [name for container in listed for name in _volumes_of(container).values()]
        generated = set(filter(_GENERATED_NAME.fullmatch, volumes))
        if not generated:
            return set()
        if self._is_deployed and self._passes_on:
            last = await _volumes_of_first(engine, await started_containers(engine, self._replica))
            if generated & {await self._replica_volume(engine, target, last) for target in last}:
                return None
        for name in generated:
            if await is_adopted(engine, name):
                return None
        return generated.intersection((await _volumes_of_first(engine, listed)).values())

    def _name(self, target: str) -> str:
        return replica_volume(self._replica.service, target, self._replica.slot)

    @property
    def _volume_labels(self) -> dict[str, str]:
        return {STACK_LABEL: self._service_labels.get(STACK_LABEL, "")}

    async def _replica_volume(self, engine: Adapter, target: str, last: Mapping[str, str]) -> str:
        """Return the volume that has the replica's data at a path.

        ``last`` has the anonymous volumes of its last container, which are adopted.
        """
        name = self._name(target)
        volume = await find_volume(engine, name)
        adopted_name = adopted_by(volume or {})
        if not adopted_name and _GENERATED_NAME.fullmatch(last.get(target, "")):
            if volume is None and (adopted := await find_volume(engine, last[target])):
                request = link_request(name, adopted, self._volume_labels)
                await engine.api.call("POST", "/volumes/create", request)
            return last[target]
        if adopted_name and await find_volume(engine, adopted_name) is None:
            await delete_volume(engine, name)  # A user has removed the data.
            return name
        return adopted_name or name


def _anonymous_targets(spec: specs_pb2.ContainerSpec, image: Mapping[str, Any]) -> set[str]:
    """Return the paths at which a new container gets anonymous volumes that may hold data."""
    targets = set(map(normal_target, (image.get("Config") or {}).get("Volumes") or ()))
    for mount in spec.mounts:
        is_plain = not (
            mount.source or mount.read_only or mount.volume_options.driver_config.options
        )
        if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and is_plain:
            targets.add(normal_target(mount.target))
        else:
            targets.discard(normal_target(mount.target))
    return {target for target in targets if not is_temporary(target)}


def _volumes_of(container: Mapping[str, Any]) -> dict[str, str]:
    """Return the names of all volumes of a listed or inspected container, by their paths."""
    mounts = [mount for mount in container.get("Mounts") or () if mount["Type"] == "volume"]
    return {normal_target(mount["Destination"]): mount["Name"] for mount in mounts}


def _labelled_volumes(container: Mapping[str, Any], labels: Mapping[str, str]) -> dict[str, str]:
    targets = json.loads(labels[TARGETS_LABEL])
    return {target: name for target, name in _volumes_of(container).items() if target in targets}


def _anonymous_volumes(container: Mapping[str, Any]) -> dict[str, str]:
    """Return the names of an inspected container's anonymous volumes, by their paths."""
    labels = container["Config"].get("Labels") or {}
    if TARGETS_LABEL in labels:
        return _labelled_volumes(container, labels)
    # A user may have mounted a generated name, so the name alone proves nothing.
    requested = (container.get("HostConfig") or {}).get("Mounts") or ()
    named = {mount.get("Source") for mount in requested}
    return {
        target: name
        for target, name in _volumes_of(container).items()
        if _GENERATED_NAME.fullmatch(name) and name not in named and not is_temporary(target)
    }


async def _volumes_of_first(engine: Adapter, listed: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    """Return the anonymous volumes of the first of some containers that still exists."""
    for container in listed:
        if TARGETS_LABEL in container["Labels"]:  # An inspection would wait for a busy container.
            return _labelled_volumes(container, container["Labels"])
        try:
            inspected = await engine.api.call("GET", f"/containers/{container['Id']}/json")
        except EngineError as error:
            if error.code != NOT_FOUND:
                raise
        else:
            return _anonymous_volumes(inspected)
    return {}


def _image_of(container: Mapping[str, Any]) -> str:
    return str(container["Labels"].get(IMAGE_LABEL) or container["ImageID"])


async def _has_local_volume(engine: Adapter, mounts: Iterable[specs_pb2.Mount]) -> bool:
    for mount in filter(is_data, mounts):
        if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and await is_on_own_disk(engine, mount.source):
            return True
    return False
