"""The keys by which the table of services finds those that may mount the same data.

A *stem* is the full name of a mount's storage up to its first template, such as ``volume/data/`` or
``directory//srv/shop/db-``. Two mounts can overlap only if one's stem begins with the other's.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.model import GenericRuntimeSpec, TaskSpec
from swarm.specs import mounts_of
from swarm.storage import storage_of
from swarm.util.caching import bytes_cache

Key = tuple[str, str]


class _Mounts(NamedTuple):
    stems: tuple[str, ...]
    volumes: tuple[str, ...]


def volume_key(name: str) -> Key:
    """Return the key of the services that mount a named volume, even read-only."""
    return "volume", name


def volume_keys(task: TaskSpec) -> Iterator[Key]:
    """Yield the keys of a task's named volumes."""
    return map(volume_key, _mounts(task).volumes)


def writer_keys(task: TaskSpec) -> Iterator[Key]:
    """Yield the keys of the data that a task writes to."""
    for stem in _mounts(task).stems:
        directories = _directories(stem)
        yield "writes to", directories[-1]
        yield from (("writes within", directory) for directory in directories)


def nearby_keys(task: TaskSpec) -> Iterator[Key]:
    """Yield the keys of the writers above and below a task's data."""
    for stem in _mounts(task).stems:
        directories = _directories(stem)
        yield "writes within", directories[-1]
        yield from (("writes to", directory) for directory in directories)


def may_overlap(first: TaskSpec, second: TaskSpec) -> bool:
    """Return whether two tasks could write to the same data, whatever their templates expand to."""
    own, theirs = _mounts(first).stems, _mounts(second).stems
    return any(a.startswith(b) or b.startswith(a) for a in own for b in theirs)


def _directories(stem: str) -> list[str]:
    """Return the beginnings of a stem that end with a slash, the shortest first."""
    return [stem[: index + 1] for index, character in enumerate(stem) if character == "/"]


def _mounts(task: TaskSpec) -> _Mounts:
    generic = task.generic or GenericRuntimeSpec()
    return _read_mounts(task.container, generic.kind, generic.payload)


@bytes_cache(maxsize=4096)
def _read_mounts(container: bytes | None, kind: str, payload: bytes | None) -> _Mounts:
    """Read a task's mounts. The cache must see the size of each part, so they come separately."""
    generic = GenericRuntimeSpec(kind=kind, payload=payload)
    stems, volumes = [], []
    for mount in mounts_of(TaskSpec(container=container, generic=generic)):
        for storage in storage_of(mount):
            stems.append(f"{storage.kind}/{storage.root}{storage.path}".partition("{{")[0])
        if mount.type == specs_pb2.MOUNT_TYPE_VOLUME and mount.source:
            volumes.append(mount.source)
    return _Mounts(tuple(stems), tuple(volumes))
