"""Warns a user who runs Docker Compose beside the services of a deployed project.

Compose does not recognise their tasks, so it starts every service that it needs a second time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from swarm.api.docker.swarmkit.specs_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME, Mount
from swarm.contract import PROJECT_LABEL
from swarm.docker.convert import Json, fields
from swarm.reports.writers import SECOND_WRITER
from swarm.settings.local_data import is_data

_CONFIG_LABEL: Final = "com.docker.compose.config-hash"
"""A label that only Compose's containers have. Images that it has built name the project, too."""

SWARM_SERVICE_LABEL: Final = "com.docker.swarm.service.name"


def one_off_advice(body: Json) -> str:
    """Return what to do instead of creating this container, or "" if it is not from Compose."""
    labels = fields(body).get("labels")
    if not isinstance(labels, dict) or _CONFIG_LABEL not in labels:
        return ""
    project = labels.get(PROJECT_LABEL)
    return (
        f"If {project} is deployed on the swarm, use 'swarm deploy' instead of 'docker compose up',"
        " and 'swarm compose run' instead of 'docker compose run'"
    )


def shared_data_warnings(container: Json, tasks: Iterable[Json], advice: str) -> list[str]:
    """Return a warning for each service whose task containers write to a container's data."""
    own = set(_written(container))
    shared: dict[str, set[str]] = {}
    for task in tasks:
        if sources := own.intersection(_written(task)):
            shared.setdefault(task["Labels"][SWARM_SERVICE_LABEL], set()).update(sources)
    return [
        f"service {name} is running, and also writes to {', '.join(sorted(sources))}:"
        f" {SECOND_WRITER}. {advice}"
        for name, sources in sorted(shared.items())
    ]


def _written(container: Json) -> Iterator[str]:
    """Yield the volumes and host paths with data that a container mounts read-write."""
    for mount in container.get("Mounts") or ():
        source = mount.get("Name") or mount.get("Source") or ""
        kind = MOUNT_TYPE_BIND if mount.get("Type") == "bind" else MOUNT_TYPE_VOLUME
        if is_data(Mount(type=kind, source=source, read_only=not mount.get("RW"))):
            yield source
