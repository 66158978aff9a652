"""Refuses the containers of Docker Compose that would write to the data of a task."""

from __future__ import annotations

import contextlib
import re
from typing import Final

from swarm.docker.compose_labels import compose_project
from swarm.docker.compose_writers import USE_SWARM, check_compose_container
from swarm.docker.convert import Json, fields
from swarm.errors import PreconditionError, SwarmError
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.upstream.host import HostEngine

_CONFLICT: Final = 409

_START: Final = re.compile(r"/containers/([0-9a-f]{64})/start")
"""How Compose starts a container that exists already."""


def _project_of(body: Json) -> str:
    """Return the project of a container that is to be created, or "" if it is not from Compose."""
    labels = fields(body).get("labels")
    return compose_project(labels) if isinstance(labels, dict) else ""


def one_off_advice(body: Json) -> str:
    """Return what to do instead of creating this container, or "" if it is not from Compose."""
    project = _project_of(body)
    return f"If {project} is deployed on the swarm, {USE_SWARM}" if project else ""


async def check_created(call: Call, body: Json, container_id: str) -> None:
    """Remove and refuse a new container that would be a second writer.

    Only the engine knows all of its mounts, such as those of ``volumes_from``.
    """
    if not _project_of(body):
        return
    try:
        await check_compose_container(call.engine.get, container_id)
    except PreconditionError as error:
        await call.engine.forward("DELETE", f"/containers/{container_id}?v=1", None)
        raise RefusedError(_CONFLICT, str(error)) from error


async def check_start(engine: HostEngine, method: str, path: str) -> None:
    """Refuse a request that would start a second writer. All others pass."""
    if method != "POST" or not (match := _START.fullmatch(path)):
        return
    with contextlib.suppress(SwarmError):  # The engine's answer to the start says what is wrong.
        try:
            await check_compose_container(engine.get, match[1])
        except PreconditionError as error:
            raise RefusedError(_CONFLICT, str(error)) from error
