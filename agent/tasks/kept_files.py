"""Starts a task with the files of an earlier task's container, after a stop or in a restart.

A container's labels, addresses and secrets belong to its task, so the earlier container cannot run
again. The engine turns it into an image instead, which lasts as long as the new task. Volumes,
secrets and configs are mounts, so they are not part of that image.

:mod:`manager.scheduler.kept_files` decides which task gets whose files.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from agent.engines.adapter import Adapter
from agent.engines.busy import NO_TIMEOUT
from agent.tasks.engine_container import PAUSE_LABEL
from swarm.contract import TASK_LABEL
from swarm.docker.client import EngineError
from swarm.model import Task

REPOSITORY: Final = "localhost/overswarm-kept-files"
"""The name of the images. Each has the ID of its task as its tag."""

_LABEL: Final = "overswarm.kept-files"
"""Marks the images even when they have lost their names. Their containers have it empty.

It holds the size in bytes of the first image since the last merge of layers, or 0 in that image.
"""

MAX_LAYERS: Final = 64
"""Number of layers at which an image's successor gets a single one. Docker allows 125."""

SPARE_BYTES: Final = 64 << 20
"""Growth up to which an image's layers are never worth merging."""

LOST: Final = "the earlier container is not on this node, so its files were not kept"

_SETTINGS: Final = ("Healthcheck", "Shell", "StopSignal", "User", "WorkingDir")
"""Settings that a container may take from its image, besides its command and the collections."""


class KeptFiles:
    """The files with which one task starts.

    Attributes:
        warnings: what the task's status should say.
    """

    def __init__(self, task: Task) -> None:
        self._task_id = task.id
        self._source = task.slot_state.files_from if task.slot_state else ""
        self._is_due = False
        self._is_postponed = False
        self.warnings: tuple[str, ...] = ()

    def stop_waiting(self) -> bool:
        """Return whether the task's container lacks the files, because theirs was still running.

        From now on they are taken even from a running container, as start-first requires.
        """
        self._is_due = True
        return self._is_postponed

    async def apply(self, engine: Adapter, request: dict[str, Any]) -> None:
        """Save the files as an image, and use it in the request that creates the container."""
        if not self._source:
            return
        found = await engine.containers(f"{TASK_LABEL}={self._source}")
        earlier = next((item for item in found if PAUSE_LABEL not in item["Labels"]), None)
        self.warnings = () if earlier else (LOST,)
        self._is_postponed = False
        if earlier is None:
            return
        if earlier["State"] not in {"exited", "stopped"} and not self._is_due:
            self._is_postponed = True
            return
        await remove_image(engine, self._task_id)  # An interrupted attempt may have left one.
        container = await engine.api.call("GET", f"/containers/{earlier['Id']}/json")
        image = await engine.api.call("GET", f"/images/{container['Image']}/json")
        merges = must_merge(image)
        changes = [f"LABEL {_LABEL}={0 if merges else _first_size(image)}"]
        if engine.version.podman:  # Early releases of Podman 4 ignore the body of a commit.
            names = filter(str.isidentifier, map(_name, request["Env"]))
            changes += [f"ENV {name}=" for name in names]
        query = {"repo": REPOSITORY, "tag": self._task_id, "changes": "\n".join(changes)}
        if merges and not engine.version.podman:
            await _import(engine, container["Id"], query)
            request.update(inherited(container["Config"], request))
        else:
            query["container"] = container["Id"]
            if merges:
                query["squash"] = "true"
            config = blanks(request)
            await engine.api.call("POST", "/commit", config, query=query, timeout=NO_TIMEOUT)
        request["Image"] = f"{REPOSITORY}:{self._task_id}"
        request["Labels"][_LABEL] = ""


def must_merge(image: Mapping[str, Any]) -> bool:
    """Return whether an image has too many layers, or may consist mostly of outdated files.

    Each start adds a layer with a whole copy of every file that has changed.
    """
    first_size = _first_size(image)
    has_grown = first_size and image["Size"] > 2 * first_size + SPARE_BYTES
    return bool(has_grown) or len(image["RootFS"].get("Layers") or ()) >= MAX_LAYERS


def _first_size(image: Mapping[str, Any]) -> int:
    """Return the size from which an image has grown, or 0 if it has no kept files."""
    size = ((image.get("Config") or {}).get("Labels") or {}).get(_LABEL, "")
    return int(size) or int(image["Size"]) if size.isdecimal() else 0


def blanks(request: Mapping[str, Any]) -> dict[str, Any]:
    """Return image settings that keep the engine from saving a task's variables and labels."""
    return {
        "Env": [f"{_name(variable)}=" for variable in request["Env"]],
        "Labels": dict.fromkeys(request["Labels"], ""),
    }


def inherited(earlier: Mapping[str, Any], request: Mapping[str, Any]) -> dict[str, Any]:
    """Return what a request needs of the earlier container's settings if its image has none."""
    settings = {key: earlier[key] for key in (*_SETTINGS, "Entrypoint", "Cmd") if earlier.get(key)}
    variables = {_name(item): item for item in (*(earlier.get("Env") or ()), *request["Env"])}
    settings["Env"] = list(variables.values())
    for key in "ExposedPorts", "Labels", "Volumes":
        settings[key] = {**(earlier.get(key) or {}), **request.get(key, {})}
    return settings


def _name(variable: str) -> str:
    return variable.partition("=")[0]


async def _import(engine: Adapter, container_id: str, name: Mapping[str, str]) -> None:
    """Have Docker save all files of a container as an image with one layer and no settings."""
    api = engine.api
    query = {**name, "fromSrc": "-"}
    async with (
        api.stream("GET", f"/containers/{container_id}/export") as files,
        api.stream("POST", "/images/create", files.iter_any(), query=query) as progress,
    ):
        async for line in progress:
            if line.strip() and (error := json.loads(line).get("error")):
                raise EngineError(500, f"cannot keep the container's files: {error}")


async def remove_image(engine: Adapter, task_id: str) -> None:
    """Remove a task's image, if it has one. The engine keeps the layers that later images need."""
    if await _remove(engine, f"{REPOSITORY}:{task_id}"):
        await remove_stray_images(engine, lambda _: True)


async def remove_stray_images(engine: Adapter, is_known: Callable[[str], bool]) -> None:
    """Remove the images of unknown tasks, and those that were left without a name."""
    query = {"all": "1", "filters": json.dumps({"label": [_LABEL]})}
    images = await engine.api.call("GET", "/images/json", query=query) or ()
    for image in sorted(images, key=lambda image: image["Created"], reverse=True):
        names = [name for name in image.get("RepoTags") or () if name != "<none>:<none>"]
        if not names and (image.get("Labels") or {}).get(_LABEL):
            await _remove(engine, image["Id"])
        for name in names:
            repository, _, task_id = name.rpartition(":")
            if repository == REPOSITORY and not is_known(task_id):
                await _remove(engine, name)


async def _remove(engine: Adapter, image: str) -> bool:
    """Remove an image. Return False if it does not exist, or something still needs it."""
    try:
        await engine.api.call("DELETE", f"/images/{image}", timeout=NO_TIMEOUT)
    except EngineError:
        return False
    return True
