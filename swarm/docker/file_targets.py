"""Determines where secrets, configs and mounts appear in a container."""

from __future__ import annotations

import posixpath
from typing import Final

from swarm.api.docker.swarmkit import specs_pb2

FOR_USER: Final = 1 << 16
"""A bit in a file's mode: the container's user becomes its owner, unless it can read it anyway.

Go's ``FileMode`` gives this bit no meaning, so Docker's nodes ignore it.
"""

_DIRECTORIES: Final = {"secret": "/run/secrets", "config": "/"}
"""The directory for each kind of file whose target is a relative path."""


def file_path(kind: str, target: str) -> str:
    """Return the path of a ``secret`` or ``config`` in its container."""
    return _clean(posixpath.join(_DIRECTORIES[kind], target))


def mount_paths(spec: specs_pb2.ContainerSpec) -> set[str]:
    """Return the paths of a container's mounts. A mount hides a secret or config at its path."""
    return {_clean(mount.target) for mount in spec.mounts}


def _clean(path: str) -> str:
    """Normalize a path as the engine does before it compares mount points."""
    return posixpath.normpath("/" + path.lstrip("/"))
