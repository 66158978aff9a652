"""Decides whether two mounts write to the same data.

Managers, nodes and the Docker API socket all judge by this module, which does no I/O.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from enum import StrEnum
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit import specs_pb2
from swarm.settings.local_data import is_data, is_shared_storage
from swarm.settings.shared_mounts import SHARED_MOUNTS_LABEL, normal_path

_SYSTEM_TREES: Final = (
    *("/bin/", "/boot/", "/lib/", "/lib64/", "/sbin/", "/usr/bin/", "/usr/lib/", "/usr/sbin/"),
    *("/usr/local/bin/", "/usr/share/", "/usr/src/", "/var/lock/", "/var/log/"),
    *("/var/lib/docker/containers/", "/tmp/.X11-unix/"),  # noqa: S108
)
"""Directories of the host that hold no project's data, beyond those that ``is_data`` knows."""

_SYSTEM_DIRECTORIES: Final = frozenset(
    {"/", "/tmp/", "/usr/", "/var/", "/var/lib/", "/var/tmp/"}  # noqa: S108
    | {"/var/lib/containers/", "/var/lib/docker/", "/var/lib/docker/volumes/"}
)
"""Directories of the host that belong to no project, although their subdirectories may."""


_TOP_LEVEL: Final = 2
"""Number of slashes in a directory such as ``/srv/``."""


class Kind(StrEnum):
    VOLUME = "volume"
    DIRECTORY = "directory"
    EXPORT = "export"
    """A directory of a file server, which is the same on all nodes."""


class Storage(NamedTuple):
    """A directory that a container writes to.

    Attributes:
        root: the name of the volume or file server; empty for the host.
        path: the directory within that, with a slash at both ends.
        target: its path in the container, likewise.
        source: the mount's name for it, for messages.
    """

    kind: Kind
    root: str
    path: str
    target: str
    source: str

    def overlaps(self, other: Storage) -> bool:
        """Return whether two containers on one node would write to the same files.

        A directory that merely contains the other one is how backup tools and file browsers see a
        host. So that counts only if the containers also expect their data in the same place.
        """
        if (self.kind, self.root) != (other.kind, other.root) or not _nest(self.path, other.path):
            return False
        if self.path == other.path or self.kind is Kind.VOLUME:
            return True
        is_top_level = min(self.path.count("/"), other.path.count("/")) <= _TOP_LEVEL
        return not is_top_level and _nest(self.target, other.target)


def as_directory(path: str) -> str:
    """Return a normalised path with a slash at both ends, so that a prefix is a parent."""
    return posixpath.join(normal_path(f"/{path}"), "")


def _nest(first: str, second: str) -> bool:
    return first.startswith(second) or second.startswith(first)


def storage_of(mount: specs_pb2.Mount) -> Iterator[Storage]:
    """Yield the data that a mount writes to, under each name that its definition reveals."""
    if mount.read_only:
        return
    target = as_directory(mount.target)
    if mount.type == specs_pb2.MOUNT_TYPE_BIND:
        yield from host_directory(mount.source, target, mount.source)
        return
    driver = mount.volume_options.driver_config
    if mount.type != specs_pb2.MOUNT_TYPE_VOLUME or driver.options.get("type") == "tmpfs":
        return
    subpath = as_directory(mount.volume_options.subpath)
    if mount.source:
        yield Storage(Kind.VOLUME, mount.source, subpath, target, mount.source)
    device = driver.options.get("device", "")
    if not device or driver.name not in {"", "local"}:
        return
    flags = dict(flag.partition("=")[::2] for flag in driver.options.get("o", "").split(","))
    source = mount.source or device
    if is_shared_storage(driver.name, driver.options):
        server, _, export = device.rpartition(":")
        path = as_directory(export + subpath)
        yield Storage(Kind.EXPORT, flags.get("addr", server), path, target, source)
    elif flags.keys() & {"bind", "rbind"}:
        yield from host_directory(device + subpath, target, source)


def host_directory(path: str, target: str, source: str) -> Iterator[Storage]:
    """Yield the storage at a path of the host, unless that is a system path or a socket."""
    directory = as_directory(path)
    mount = specs_pb2.Mount(type=specs_pb2.MOUNT_TYPE_BIND, source=directory.rstrip("/"))
    is_system = directory in _SYSTEM_DIRECTORIES or directory.startswith(_SYSTEM_TREES)
    if is_data(mount) and not is_system and not directory.endswith(".socket/"):
        yield Storage(Kind.DIRECTORY, "", directory, target, source)


def sharing_advice(storage: Storage) -> str:
    """Return the way to let a service write to storage that has another writer."""
    label = f"{SHARED_MOUNTS_LABEL}={normal_path(storage.target)}"
    return f"if several writers may use it, add {label:.300} to the service's labels"
