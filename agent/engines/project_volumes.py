"""Lists and removes a project's volumes on this node, for ``swarm compose down --volumes``."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

import structlog

from agent.engines.host import EnginePhase, HostEngine
from swarm.contract import SERVICE_NAME_LABEL, TASK_LABEL
from swarm.docker.replica_volumes import adopted_by
from swarm.errors import SwarmError
from swarm.reports.volumes import (
    ProjectVolume,
    ProjectVolumesQuestion,
    RemainingVolume,
    VolumeRemoval,
)
from swarm.settings.local_data import is_shared_storage
from swarm.settings.policy import STACK_LABEL

CLEANUP_SECONDS: Final = 10.0
"""How long a removal waits for the containers of ended tasks to be deleted."""

_COMPOSE_LABEL: Final = "com.docker.compose.project"
_STOPPED: Final = frozenset({"created", "exited", "dead"})

log = structlog.get_logger(component="engine")


async def find_project_volumes(
    engine: HostEngine, question: ProjectVolumesQuestion
) -> tuple[ProjectVolume, ...]:
    """Return the volumes that a question selects. Raise UnavailableError in an engine outage."""
    if engine.state.value.phase is EnginePhase.ABSENT:
        return ()
    found = []
    for volume in (await engine.call("GET", "/volumes")).get("Volumes") or ():
        project = _project_of(volume)
        is_related = bool(project) and f"{project}_".startswith(f"{question.project}_")
        if is_related or volume["Name"] in question.names:
            is_shared = is_shared_storage(volume.get("Driver", ""), volume.get("Options") or {})
            found.append(ProjectVolume(name=volume["Name"], project=project, is_shared=is_shared))
    return tuple(found)


async def remove_volumes(engine: HostEngine, removal: VolumeRemoval) -> tuple[RemainingVolume, ...]:
    """Remove volumes, and return those that remain."""
    deadline = asyncio.get_running_loop().time() + CLEANUP_SECONDS
    question = ProjectVolumesQuestion(project=removal.project, names=removal.names)
    remaining = []
    for volume in await find_project_volumes(engine, question):
        if volume.name not in removal.names:
            continue
        try:
            kept = await _remove(engine, volume, removal.project, deadline)
        except SwarmError as error:
            kept = RemainingVolume(name=volume.name, reason=str(error))
        if kept is not None:
            remaining.append(kept)
    return tuple(remaining)


async def _remove(
    engine: HostEngine, volume: ProjectVolume, project: str, deadline: float
) -> RemainingVolume | None:
    """Remove a volume and the project's stopped containers that hold it, or return why not."""
    if volume.is_shared:
        return RemainingVolume(name=volume.name, reason="it is shared storage")
    if volume.project not in {"", project}:
        return RemainingVolume(name=volume.name, reason=f"it belongs to project {volume.project}")
    listed = (await engine.call("GET", "/volumes")).get("Volumes") or ()
    existing = {entry["Name"]: entry for entry in listed}
    adopted = adopted_by(existing.get(volume.name, {}))
    names = [adopted, volume.name] if adopted in existing else [volume.name]  # A link goes last.
    users = await _users(engine, names)
    while any(map(_is_ended_task, users)) and asyncio.get_running_loop().time() < deadline:
        await asyncio.sleep(0.2)
        users = await _users(engine, names)
    for container in users:
        is_left_over = container["State"] in _STOPPED and _project_of(container) == project
        if not is_left_over:
            return _held_by(container, volume.name)
    for container in users:
        await engine.call("DELETE", f"/containers/{container['Id']}")
    for name in names:
        await engine.call("DELETE", f"/volumes/{quote(name, safe='')}")
    log.info("volume.removed", volume=volume.name, project=project)
    return None


def _held_by(container: Mapping[str, Any], volume: str) -> RemainingVolume:
    # Compatibility with 0.13: its clients find the service in exactly these words.
    reason = f"container {container['Names'][0].removeprefix('/')} uses it"
    service = (container.get("Labels") or {}).get(SERVICE_NAME_LABEL, "")
    return RemainingVolume(name=volume, reason=reason, service=service)


async def _users(engine: HostEngine, names: list[str]) -> list[Any]:
    query = {"all": "1", "filters": json.dumps({"volume": names})}
    return await engine.call("GET", "/containers/json", query=query) or []


def _is_ended_task(container: Mapping[str, Any]) -> bool:
    return TASK_LABEL in (container.get("Labels") or {}) and container["State"] != "running"


def _project_of(item: Mapping[str, Any]) -> str:
    """Return the stack or the Compose project of a volume or container, if it has one."""
    labels: dict[str, str] = item.get("Labels") or {}
    return labels.get(STACK_LABEL) or labels.get(_COMPOSE_LABEL, "")
