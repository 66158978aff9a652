"""Finds, loads and untags swarm images in Docker or Podman."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import structlog

from agent.engines.host import HostEngine
from agent.images import archive
from agent.images.zstd import without_zstd
from swarm.api.overswarm.v1.images_pb2 import ImageRecord
from swarm.docker.client import EngineError
from swarm.errors import HostError
from swarm.images.blobs import BlobDirectory
from swarm.images.reference import PREFIX, Reference, is_local_tag, parse
from swarm.util.disk import on_disk
from swarm.util.files import load, write_json

SMALL_DOWNLOAD_BYTES: Final = 4 << 20
"""Size up to which downloading layers is cheaper than searching all of the engine's images."""

_ZSTD_SINCE: Final = (1, 42)
"""The API version of Docker 23, the first to load zstd layers."""

log = structlog.get_logger(component="images")


class EngineImages:
    """The images in this node's engine. Methods raise UnavailableError while it is down.

    containerd's store lists no layers for an image that was loaded without its shared ones, so
    ``layers_file`` remembers them. Losing that file only makes the next download larger.
    """

    def __init__(self, engine: HostEngine, layers_file: Path) -> None:
        self._engine = engine
        self._layers_file = layers_file
        self._layers: dict[str, Sequence[str]] = {}  # uncompressed digests by image ID
        self._has_read_layers = False
        self._layers_lock = asyncio.Lock()

    async def find(self, reference: Reference) -> str | None:
        """Return the name by which the engine can run an image, or None if it lacks the image."""
        if await self._inspect(reference.local_tag):
            return reference.local_tag
        image_id = f"sha256:{reference.digest}"
        original = await self._inspect(image_id)
        if not original:
            return None
        if not original.get("RepoTags"):
            return image_id  # removing its only tag later would delete the user's image
        query = {"repo": PREFIX + reference.name, "tag": reference.digest}
        await self._engine.call("POST", f"/images/{image_id}/tag", query=query)
        return reference.local_tag

    async def count_shared(self, record: ImageRecord) -> int:
        """Return how many of an image's lowest layers the engine has in another image.

        The result may be too low if the other layers are small.
        """
        await self._load_layers()
        diff_ids = [layer.diff_id for layer in record.layers]
        known = {key: _common_length(diff_ids, layers) for key, layers in self._layers.items()}
        closest = max(reversed(known), key=known.__getitem__, default="")
        if shared := known.get(closest):
            rest = sum(layer.size for layer in record.layers[shared:])
            if rest <= SMALL_DOWNLOAD_BYTES and await self._exists(closest):
                return shared
        current = {}
        async with self._layers_lock:
            for image in await self._list():
                layers = self._layers.get(image["Id"])
                if not layers:
                    layers = await self._layers_of(image["Id"])
                current[image["Id"]] = layers
            self._layers = current
        return max((_common_length(diff_ids, layers) for layers in current.values()), default=0)

    async def load(self, record: ImageRecord, blobs: BlobDirectory, *, skip: int) -> None:
        """Load an image without its lowest ``skip`` layers, or raise LoadError.

        The engine checks each unpacked layer against the image's config.
        """
        reference = parse(record.reference)
        try:
            problem = await self._send_archive(record, blobs, skip)
        except EngineError as error:
            problem = str(error)
        if not problem and (loaded := await self._inspect(reference.local_tag)):
            await self._remember_layers(loaded["Id"], record)
            return
        await self.untag(reference.local_tag)  # containerd's store also tags a broken image
        raise archive.LoadError(
            f"the engine cannot load the image {reference.name}: {problem or 'it gave no reason'}"
        )

    async def own_tags(self) -> list[str]:
        """Return the tags of all swarm images."""
        tags: list[str] = []
        for image in await self._list():
            tags.extend(filter(is_local_tag, image.get("RepoTags") or ()))
        return tags

    async def untag(self, tag: str) -> None:
        """Remove a tag, and its image if that has no other, unless the engine still needs it."""
        try:
            await self._engine.call("DELETE", f"/images/{tag}")
        except EngineError as error:  # usually, a stopped container uses it
            log.debug("image.not_removed", image=tag, reason=str(error))
        else:
            log.info("image.removed", image=tag)

    async def _load_layers(self) -> None:
        if not self._has_read_layers:
            saved = await on_disk(_read_layers, self._layers_file)
            self._layers = saved | self._layers
            self._has_read_layers = True

    async def _remember_layers(self, image_id: str, record: ImageRecord) -> None:
        await self._load_layers()
        async with self._layers_lock:
            self._layers[image_id] = [layer.diff_id for layer in record.layers]
            try:
                await on_disk(write_json, self._layers_file, dict(self._layers))
            except (HostError, OSError) as error:
                log.warning("image.layers_not_saved", reason=str(error))

    async def _send_archive(self, record: ImageRecord, blobs: BlobDirectory, skip: int) -> str:
        """Return the error in the engine's output, or an empty string."""
        engine = await self._engine.require()
        if not engine.version.podman and engine.version.api < _ZSTD_SINCE:
            record = await on_disk(without_zstd, record, blobs, skip=skip)
        files = archive.entries(record, blobs, skip=skip, for_podman=engine.version.podman)
        headers = {"Content-Type": "application/x-tar"}
        problem = ""
        async with engine.api.stream(
            "POST", "/images/load", archive.stream(files), query={"quiet": "1"}, headers=headers
        ) as output:
            async for line in output:
                problem = problem or _error_in(line)
        return problem

    async def _list(self) -> list[Any]:
        return await self._engine.call("GET", "/images/json") or []

    async def _exists(self, image_id: str) -> bool:
        try:
            return bool(await self._inspect(image_id))
        except EngineError:  # it is damaged
            return False

    async def _layers_of(self, image_id: str) -> list[str]:
        try:
            description = await self._inspect(image_id)
        except EngineError:  # an unrelated, damaged image must not fail the task
            return []
        layers = description.get("RootFS", {}).get("Layers") or ()
        return [layer.removeprefix("sha256:") for layer in layers]

    async def _inspect(self, image: str) -> Any:
        """Return an image's description, which is empty if the image does not exist."""
        try:
            return await self._engine.call("GET", f"/images/{image}/json")
        except EngineError as error:
            if error.code != HTTPStatus.NOT_FOUND:
                raise
        return {}


def _read_layers(path: Path) -> dict[str, Sequence[str]]:
    kind: Any = Mapping[str, tuple[str, ...]]
    try:
        return dict(load(kind, path) or {})
    except HostError as error:
        log.warning("image.layers_not_read", reason=str(error))
        return {}


def _error_in(line: bytes) -> str:
    """Return the error in a line of output. containerd's store reports some as ordinary text."""
    try:
        message = json.loads(line)
    except ValueError:
        message = {"stream": line.decode(errors="replace")}
    text: str = message.get("stream", "")
    if text.startswith("Error"):
        return text.strip()
    return str(message.get("error") or message.get("errorDetail", {}).get("message", ""))


def _common_length(first: Sequence[str], second: Sequence[str]) -> int:
    length = 0
    for one, other in zip(first, second, strict=False):
        if one != other:
            break
        length += 1
    return length
