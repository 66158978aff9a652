"""Finds out what mounts really write to on this host, through volumes' definitions and links."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

from swarm.api.docker.swarmkit.specs_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME, Mount
from swarm.docker.client import Engine, EngineError
from swarm.docker.containers import ListedContainer
from swarm.settings.shared_mounts import is_shared
from swarm.storage import Kind, Storage, as_directory, host_directory, storage_of
from swarm.util.disk import DiskQueue

Get: TypeAlias = Callable[..., Awaitable[Any]]
"""Sends a GET request to the engine, given a path and the query as keywords."""

_TYPES: Final = {"bind": MOUNT_TYPE_BIND, "volume": MOUNT_TYPE_VOLUME}

_links: Final = DiskQueue()
"""A queue of its own, because any container's directory may be on a file server that hangs."""


async def query(engine: Engine, path: str, **parameters: str) -> Any:
    """Send a GET request. With its first argument bound, this is a :data:`Get`."""
    return await engine.call("GET", path, query=parameters)


def labels_of(container: ListedContainer) -> Mapping[str, str]:
    return container.get("Labels") or {}


def name_of(container: ListedContainer) -> str:
    return container["Names"][0].removeprefix("/")


def unshared_mounts_of(container: ListedContainer) -> Iterator[Mount]:
    """Yield the writable volumes and bind mounts that a container's label does not share."""
    for entry in container.get("Mounts") or ():
        target = entry.get("Destination", "")
        is_written = entry.get("RW") and entry.get("Type") in _TYPES
        if is_written and not is_shared(labels_of(container), target):
            source = entry.get("Name") or entry.get("Source", "")
            yield Mount(type=_TYPES[entry["Type"]], source=source, target=target)


class HostStorage:
    """The storage of one host. ``volumes`` has the engine's descriptions of them, by name."""

    def __init__(self, volumes: Mapping[str, Mapping[str, Any]]) -> None:
        self._volumes = volumes
        self._has_hung = False

    @classmethod
    async def read(cls, get: Get) -> HostStorage:
        answer = {}
        with contextlib.suppress(EngineError):  # The mounts' own definitions still count.
            answer = await get("/volumes", filters=json.dumps({"driver": ["local"]}))
        return cls({volume["Name"]: volume for volume in answer.get("Volumes") or ()})

    async def locate(self, mount: Mount) -> list[Storage]:
        """Return the data that a mount writes to, under every name that it has on this host."""
        volume = self._volumes.get(mount.source) if mount.type == MOUNT_TYPE_VOLUME else None
        if volume is not None:  # An existing volume keeps its options.
            mount = Mount.FromString(mount.SerializeToString())
            mount.volume_options.ClearField("driver_config")
            mount.volume_options.driver_config.options.update(volume.get("Options") or {})
        found = list(storage_of(mount))
        if found and volume is not None and volume.get("Mountpoint"):
            path = volume["Mountpoint"] + as_directory(mount.volume_options.subpath)
            found += host_directory(path, found[0].target, mount.source)
        for storage in [each for each in found if each.kind is Kind.DIRECTORY]:
            real = await self._real_path(storage.path)
            if real != storage.path:
                found.remove(storage)
                found += host_directory(real, storage.target, storage.source)
        return found

    async def _real_path(self, path: str) -> str:
        real = "" if self._has_hung else await _links.read(partial(os.path.realpath, path), "")
        self._has_hung = not real
        return as_directory(real or path)

    async def written_by(self, container: ListedContainer) -> list[Storage]:
        """Return the data that a container writes to, and that its label does not share."""
        found = []
        for mount in unshared_mounts_of(container):
            found += await self.locate(mount)
        return found


def first_overlap(own: list[Storage], others: list[Storage]) -> Storage | None:
    """Return the first of some storage that overlaps with any of the others."""
    return next((storage for storage in own if any(map(storage.overlaps, others))), None)
