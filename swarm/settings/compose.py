"""The service labels by which ``swarm deploy`` has tasks treated as Compose would treat them.

Changing a label replaces no task, and nodes that do not know these labels ignore them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from swarm.errors import InvalidArgumentError

HEALTH: Final = "overswarm.health"
"""Service label that holds a :class:`HealthMode`."""

CONTAINER_NAME: Final = "overswarm.container-name"
"""Service label that holds ``PROJECT-SERVICE``. Each task resolves as that name and its slot."""

MAY_FINISH: Final = "overswarm.may-finish"
"""Service label: a task that exits with status 0, and is not restarted, has succeeded."""

FIRST_NODE: Final = "overswarm.first-node"
"""Service label that holds the ID of the node to which the service is pinned only for its start."""

PINNED_NODE: Final = "overswarm.pinned-node"
"""Service label that holds the ID of the node to which ``swarm deploy`` has pinned the service.

It is empty if all constraints are the user's own.
"""

IGNORED_KEYS: Final = "overswarm.ignored-keys"
"""Service label that lists the Compose keys whose effect the service needs, but runs without."""

DIRECTORY: Final = "overswarm.directory"
"""Label of a service or config that holds the directory of its project on the server."""

PRIVATE_FILES: Final = "overswarm.private-files"
"""Service label: whether ``swarm deploy`` keeps the service's files as private as their sources."""

_HOST_NAME: Final = re.compile(r"\w[\w.-]{0,252}", re.ASCII)


class HealthMode(StrEnum):
    """What happens to a new task that runs out of retries before its health check has passed."""

    PATIENT = "patient"
    """It keeps running, as under Compose."""
    STRICT = "strict"
    """It is replaced, as in Docker's swarm mode."""


def health_mode(labels: Mapping[str, str]) -> HealthMode | None:
    """Return a service's health mode, or None if its checks work exactly as in Docker's swarm."""
    return next((mode for mode in HealthMode if mode == labels.get(HEALTH)), None)


def parse_health(key: str, value: str) -> HealthMode:
    """Return the mode that a label names, or raise InvalidArgumentError."""
    mode = health_mode({HEALTH: value})
    if mode is None:
        raise InvalidArgumentError(f"label {key}: the value must be {' or '.join(HealthMode)}")
    return mode


def container_names(labels: Mapping[str, str], slot: int) -> tuple[str, ...]:
    """Return the name that Compose would give to a task's container, if its service has one."""
    name = f"{labels.get(CONTAINER_NAME, '')}-{slot or 1}"
    return (name,) if is_host_name(name) else ()


def is_host_name(name: str) -> bool:
    return _HOST_NAME.fullmatch(name) is not None
