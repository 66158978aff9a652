"""Parses the label that names the mounts of a service that several writers may use."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import Final

from swarm.errors import InvalidArgumentError

SHARED_MOUNTS_LABEL: Final = "overswarm.shared-mounts"
"""Service label that holds paths in the container, separated by commas.

A task's container gets a copy, and a standalone container can have it too.
"""

GUARDED_LABEL: Final = "overswarm.guarded"
"""Label of a task's container whose service got its data when second writers were refused.

Stored data: before 0.14, services could begin to share data without naming it, and they still may.
"""


def normal_path(path: str) -> str:
    """Return the one spelling of a path that has no ``.``, ``..`` or needless slash."""
    return posixpath.normpath(path).replace("//", "/")  # POSIX keeps two leading slashes.


def parse_targets(key: str, value: str) -> frozenset[str]:
    """Return the normalised paths in the label's value, or raise InvalidArgumentError."""
    paths = [path.strip() for path in value.split(",")] if value.strip() else []
    for path in paths:
        if not path.startswith("/"):
            raise InvalidArgumentError(
                f"label {key} must list the mounts' paths in the container, such as"
                f" /uploads,/cache, not {path[:40]!r}"
            )
    return frozenset(map(normal_path, paths))


def shared_targets(labels: Mapping[str, str]) -> frozenset[str]:
    """Return the normalised targets that a service's labels share; none if the label is invalid."""
    try:
        return parse_targets(SHARED_MOUNTS_LABEL, labels.get(SHARED_MOUNTS_LABEL, ""))
    except InvalidArgumentError:
        return frozenset()


def is_shared(labels: Mapping[str, str], target: str) -> bool:
    """Return whether a service's labels let several writers use its mount at ``target``."""
    return normal_path(target) in shared_targets(labels)
