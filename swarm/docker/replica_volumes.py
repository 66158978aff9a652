"""Names the volumes that a replica of ``swarm deploy`` gets in place of anonymous ones.

Compose hands an anonymous volume from container to container. A *replica volume* has a name
instead, which derives from the service, the slot and the path, so it also outlives ``down``.

An engine cannot rename a volume. So a replica adopts an anonymous one through a *link*: a volume
with the replica volume's name, whose label names the adopted one. Tasks mount the adopted volume
itself, so that no prune takes it for unused. Other containers see the same files through the link.

This module does no I/O.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
from collections.abc import Mapping
from typing import Any, Final

ADOPTED_LABEL: Final = "overswarm.adopted-volume"
"""Label of a link that holds the name of the adopted volume."""

SLOT_TEMPLATE: Final = "{{.Task.Slot}}"
"""Stands for the slot in a service's spec."""

_TEMPORARY: Final = re.compile(r"(/var)?/tmp|(/var/run|/run|/dev|/sys)(/.*)?")


def is_temporary(target: str) -> bool:
    """Return whether a path is for files that no other process needs, such as locks and sockets."""
    return bool(_TEMPORARY.fullmatch(target))


def normal_target(path: str) -> str:
    """Normalise a path in a container, so that two spellings do not become two mounts."""
    return posixpath.normpath(posixpath.join("/", path))


def replica_volume(service: str, target: str, slot: int | str) -> str:
    """Return the name of the volume that a service's slot has at a path."""
    digest = hashlib.sha256(normal_target(target).encode()).hexdigest()[:8]
    return f"{service}_{digest}_{slot}"


def link_request(
    name: str, adopted: Mapping[str, Any], labels: Mapping[str, str]
) -> dict[str, Any]:
    """Return the request that creates a link. ``adopted`` is an inspected volume."""
    return {
        "Name": name,
        "Driver": "local",
        "DriverOpts": {"type": "none", "o": "bind", "device": adopted["Mountpoint"]},
        "Labels": {**labels, ADOPTED_LABEL: adopted["Name"]},
    }


def adopted_by(volume: Mapping[str, Any]) -> str:
    """Return the name of the volume that a link stands for. It is empty for any other volume."""
    return str((volume.get("Labels") or {}).get(ADOPTED_LABEL, ""))
