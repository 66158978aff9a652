"""Inspects and deletes the volumes of this host's engine."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Collection
from pathlib import PurePosixPath
from typing import Any, Final
from urllib.parse import quote

from agent.engines.adapter import Adapter
from agent.engines.busy import NO_TIMEOUT
from swarm.docker.client import EngineError
from swarm.docker.replica_volumes import ADOPTED_LABEL
from swarm.linux.mounts import read_mounts
from swarm.settings.local_data import is_shared_filesystem, is_shared_storage

MAX_LISTING: Final = 256 * 1024
"""Bytes of a directory's archive in which a file is looked for. More directories count as one."""

_NOT_FOUND: Final = 404
_IN_USE: Final = 409


async def find_volume(engine: Adapter, name: str) -> dict[str, Any] | None:
    """Return the engine's description of a volume, or None if there is no such volume."""
    try:
        volume: dict[str, Any] = await engine.api.call("GET", _path(name))
    except EngineError as error:
        if error.code != _NOT_FOUND:
            raise
        return None
    return volume


async def delete_volume(engine: Adapter, name: str) -> None:
    """Delete a volume, unless a container has it."""
    try:
        await engine.api.call("DELETE", _path(name))
    except EngineError as error:
        if error.code not in {_NOT_FOUND, _IN_USE}:
            raise


async def is_adopted(engine: Adapter, name: str) -> bool:
    """Return whether a link stands for a volume."""
    filters = json.dumps({"label": [f"{ADOPTED_LABEL}={name}"]})
    answer = await engine.api.call("GET", "/volumes", query={"filters": filters})
    return bool(answer.get("Volumes"))


async def is_on_own_disk(engine: Adapter, name: str) -> bool:
    """Return whether a volume's data outlives its containers, and only this host has it."""
    volume = await find_volume(engine, name)
    if volume is None:
        return False
    options = volume.get("Options") or {}
    if is_shared_storage(volume["Driver"], options) or options.get("type") == "tmpfs":
        return False
    is_bind = "bind" in options.get("o", "") and "device" in options
    return not is_shared_filesystem(
        filesystem_of(options["device"] if is_bind else volume["Mountpoint"])
    )


def filesystem_of(path: str) -> str:
    """Return the type of the filesystem that has a path, without touching that filesystem."""
    above = [mount for mount in read_mounts() if PurePosixPath(path).is_relative_to(mount.path)]
    return (
        max(reversed(above), key=lambda mount: len(mount.path.parts)).file_system if above else ""
    )


async def has_files(engine: Adapter, container_id: str, path: str) -> bool:
    """Return whether a directory of a container has anything but further directories."""
    content = b""
    url = f"/containers/{container_id}/archive"
    try:
        async with engine.api.stream("GET", url, query={"path": f"{path}/."}) as stream:
            while len(content) < MAX_LISTING and (chunk := await stream.read(MAX_LISTING)):
                content += chunk
    except EngineError as error:
        if error.code != _NOT_FOUND:
            raise
        return False
    if len(content) >= MAX_LISTING:
        return True
    with tarfile.open(fileobj=io.BytesIO(content), mode="r:") as archive:
        return not all(member.isdir() for member in archive)


async def filled_in_image(engine: Adapter, image_id: str, paths: Collection[str]) -> set[str]:
    """Return those of some directories in which an image has files.

    Only a container shows that, so one is created. It never runs.
    """
    if engine.version.podman:  # It would fill the volumes only at the start.
        request: dict[str, Any] = {
            "image": image_id,
            "command": ["never"],
            "image_volume_mode": "ignore",
            "netns": {"nsmode": "none"},
        }
        path = "/v4.0.0/libpod/containers/create"
        created = await engine.plain.call("POST", path, request, timeout=NO_TIMEOUT)
    else:
        request = {"Image": image_id, "Cmd": ["never"], "HostConfig": {"NetworkMode": "none"}}
        created = await engine.api.call("POST", "/containers/create", request, timeout=NO_TIMEOUT)
    try:
        return {path for path in paths if await has_files(engine, created["Id"], path)}
    finally:
        path = f"/containers/{created['Id']}"
        await engine.api.call("DELETE", path, query={"v": "1"}, timeout=NO_TIMEOUT)


def _path(name: str) -> str:
    return f"/volumes/{quote(name, safe='')}"
