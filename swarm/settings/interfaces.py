"""The settings of services whose tasks have their own routes and firewall."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from swarm import specs
from swarm.errors import InvalidArgumentError
from swarm.model import TaskSpec
from swarm.settings import devices

NAMES: Final = "overswarm.interface-names"
"""Service label that chooses how the interfaces of its tasks are named."""


def is_setting(_key: str, value: str) -> bool:
    """Return whether a value of :data:`NAMES` is valid."""
    return value.strip().lower() in {"docker", "default"}


def check_names(key: str, value: str) -> None:
    """Raise InvalidArgumentError unless a value of :data:`NAMES` is valid."""
    if not is_setting(key, value):
        raise InvalidArgumentError(f"label {key}: use docker or default, not {value[:40]!r}")


def has_docker_names(labels: Mapping[str, str]) -> bool:
    """Return whether a service's labels ask that all interfaces be named ``ethN``."""
    return labels.get(NAMES, "").strip().lower() == "docker"


def may_route(spec: TaskSpec, labels: Mapping[str, str]) -> bool:
    """Return whether a task has ``NET_ADMIN``, given the labels of its service."""
    container = specs.container_of(spec)
    is_admin = has_net_admin(container.capability_add, container.capability_drop)
    return is_admin or devices.parse_lenient(labels).privileged


def has_net_admin(added: Iterable[str], dropped: Iterable[str]) -> bool:
    """Return whether a container's ``--cap-add`` and ``--cap-drop`` leave it with ``NET_ADMIN``.

    Source: ``TweakCapabilities`` in Docker's ``oci/caps/utils.go``.
    """
    names = _canonical(added)
    if "ALL" in names:
        return "NET_ADMIN" not in _canonical(dropped)
    return "NET_ADMIN" in names


def _canonical(capabilities: Iterable[str]) -> set[str]:
    return {name.strip().upper().removeprefix("CAP_") for name in capabilities}
