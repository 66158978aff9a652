"""Refuses a container of Docker Compose that would write to the data of a running task.

Compose does not recognise the tasks of a deployed project, so it starts every service that it needs
a second time. The Docker API socket and the network driver both ask this module.
"""

from __future__ import annotations

import json
from typing import Final

from swarm.contract import PROJECT_LABEL, SERVICE_NAME_LABEL, STACK_LABEL
from swarm.docker.compose_labels import compose_project
from swarm.docker.containers import ListedContainer
from swarm.docker.host_storage import (
    Get,
    HostStorage,
    first_overlap,
    labels_of,
    name_of,
    unshared_mounts_of,
)
from swarm.errors import PreconditionError
from swarm.settings.shared_mounts import GUARDED_LABEL
from swarm.storage import sharing_advice

_REPLACE_LABEL: Final = "com.docker.compose.replace"
"""Label of a container that Compose has created in place of an earlier one."""

USE_SWARM: Final = (
    "use 'swarm deploy' instead of 'docker compose up', and 'swarm compose run' instead of"
    " 'docker compose run'"
)


async def check_compose_container(get: Get, container_id: str) -> None:
    """Check a container that is about to start. This inspects none, so it never waits for one.

    Raises:
        PreconditionError: it is from Compose, and would be a second writer.
    """
    filters = json.dumps({"id": [container_id], "label": [PROJECT_LABEL]})
    found = await get("/containers/json", all="1", filters=filters)
    if not found:
        return
    container = found[0]
    project = compose_project(labels_of(container))
    if not project or container["State"] == "running" or not any(unshared_mounts_of(container)):
        return
    tasks = await get("/containers/json", filters=json.dumps({"label": [SERVICE_NAME_LABEL]}))
    tasks = [task for task in tasks or () if any(unshared_mounts_of(task))]
    if not tasks:
        return
    host = await HostStorage.read(get)
    own = await host.written_by(container)
    for task in tasks:
        storage = first_overlap(own, await host.written_by(task))
        if storage is None:
            continue
        labels = labels_of(task)
        problem = (
            f"{name_of(container)} would be a second writer of {storage.source}, to which service"
            f" {labels[SERVICE_NAME_LABEL]} writes"
        )
        if labels.get(STACK_LABEL) == project:
            raise PreconditionError(f"{problem}: {project} is deployed, so {USE_SWARM}")
        if GUARDED_LABEL in labels or not _has_run_before(container):
            raise PreconditionError(
                f"{problem}: mount it read-only, give it data of its own, or,"
                f" {sharing_advice(storage)}"
            )


def _has_run_before(container: ListedContainer) -> bool:
    """Return whether a container, or one that it replaces, may have been sharing its data."""
    return container["State"] != "created" or _REPLACE_LABEL in labels_of(container)
