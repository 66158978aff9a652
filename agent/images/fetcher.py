"""Provides swarm images to this node's tasks, and removes them once the managers have."""

from __future__ import annotations

import asyncio
import contextlib
import random
import shutil
import time
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import structlog

from agent.engines.host import HostEngine
from agent.images.archive import LoadError
from agent.session.service import Session
from swarm.api.overswarm.v1.images_pb2 import ImageTags
from swarm.contract import IMAGES, MANAGER_CONFIG
from swarm.errors import SwarmError
from swarm.images.blobs import BlobDirectory
from swarm.images.download import CALL_SECONDS, Download, Progress, connect
from swarm.images.reference import RETENTION_SECONDS, Reference
from swarm.net.dialer import TlsDialer
from swarm.util.disk import on_disk
from swarm.util.files import private_directory

if TYPE_CHECKING:
    from agent.images.engine import EngineImages

DOWNLOADS: Final = "downloads"
"""Directory in the state directory for the blobs that the engine has not loaded yet."""

LAYERS_FILE: Final = "image-layers.json"

CLEANUP_SECONDS: Final = 600.0
SETTLE_SECONDS: Final = 15.0
"""Time from the arrival of a new image to a clean-up, in which its deployment frees older ones."""

RESUME_SECONDS: Final = 3600
"""How long an interrupted download is kept for the next attempt."""

TAGS_AT_ONCE: Final = 1000

log = structlog.get_logger(component="images")


class ImageFetcher:
    """Downloads swarm images into the engine of the node ``node_id``."""

    def __init__(
        self, state_dir: Path, node_id: str, engine: HostEngine, session: Session, dialer: TlsDialer
    ) -> None:
        self._state_dir = state_dir
        self._node_id = node_id
        self._engine = engine
        self._session = session
        self._dialer = dialer
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._has_new_image = asyncio.Event()

    @cached_property
    def _images(self) -> EngineImages:
        # Imported lazily, so that hosts without an engine never load the HTTP library.
        from agent.images.engine import EngineImages

        return EngineImages(self._engine, self._state_dir / LAYERS_FILE)

    async def fetch(self, reference: Reference, progress: Progress) -> str:
        """Make sure that the engine has an image, and return its name there."""
        async with self._lock(reference.digest):
            if name := await self._images.find(reference):
                return name
            downloads = await on_disk(private_directory, self._state_dir / DOWNLOADS)
            directory = downloads / reference.digest
            addresses = {peer.node_id: peer.addr for peer in self._session.managers}
            download = Download(
                self._dialer,
                self._managers,
                reference,
                BlobDirectory(directory),
                preferred=addresses.get(self._node_id, ""),
            )
            await self._install(download, progress)
            await on_disk(shutil.rmtree, directory, ignore_errors=True)
        self._has_new_image.set()
        return reference.local_tag

    async def _install(self, download: Download, progress: Progress) -> None:
        record = await download.fetch_config()
        diff_ids = [layer.diff_id for layer in record.layers]
        shared = await self._images.count_shared(record)
        # Images that lack the same layer take turns, so that only the first one downloads it.
        first_missing = diff_ids[shared] if shared < len(diff_ids) else ""
        lock = self._lock(f"layer {first_missing}")
        has_to_wait = lock.locked()
        async with lock:
            if has_to_wait:
                shared = await self._images.count_shared(record)
            try:
                await self._load(download, progress, skip=shared)
            except LoadError as error:
                if not shared:
                    raise
                # The shared layers may have been pruned meanwhile, or were never unpacked.
                log.info("image.needs_all_layers", image=record.reference, reason=str(error))
                await self._load(download, progress, skip=0)

    async def _load(self, download: Download, progress: Progress, *, skip: int) -> None:
        record = await download.fetch(progress, skip=skip)
        await self._images.load(record, download.blobs, skip=skip)
        fetched = len(record.layers) - skip
        log.info("image.loaded", image=record.reference, fetched_layers=fetched, shared_layers=skip)

    async def run(self) -> None:
        """Remove obsolete images and files regularly and after downloads, until cancelled."""
        while True:
            await self._session.active()
            await self._remove_old_files()
            try:
                await self._engine.require()
                await self._remove_obsolete_images()
            except SwarmError as error:
                log.debug("images.cleanup_postponed", reason=str(error))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_new_image.wait(), CLEANUP_SECONDS)
                await asyncio.sleep(SETTLE_SECONDS)
            self._has_new_image.clear()

    async def _remove_obsolete_images(self) -> None:
        tags = await self._images.own_tags()
        for start in range(0, len(tags), TAGS_AT_ONCE):
            for tag in await self._find_obsolete(tags[start : start + TAGS_AT_ONCE]):
                await self._images.untag(tag)

    async def _find_obsolete(self, tags: list[str]) -> set[str]:
        addresses = self._managers()
        random.shuffle(addresses)
        for address in addresses:
            with contextlib.suppress(SwarmError):  # the manager is down
                async with connect(self._dialer, address) as stub:
                    obsolete = await stub.FindObsolete(ImageTags(tags=tags), timeout=CALL_SECONDS)
                return set(tags) & set(obsolete.tags)
        return set()

    async def _remove_old_files(self) -> None:
        for directory in await on_disk(lambda: list((self._state_dir / DOWNLOADS).glob("*"))):
            async with self._lock(directory.name):
                await _remove_if_older(directory, RESUME_SECONDS)
        # A demoted manager keeps its images for a while, in case it had the only copies.
        if not await on_disk((self._state_dir / MANAGER_CONFIG).exists):
            await _remove_if_older(self._state_dir / IMAGES, RETENTION_SECONDS)

    def _managers(self) -> list[str]:
        return [peer.addr for peer in self._session.managers]

    def _lock(self, key: str) -> asyncio.Lock:
        return self._locks.setdefault(key, asyncio.Lock())


async def _remove_if_older(directory: Path, seconds: float) -> None:
    with contextlib.suppress(OSError):
        status = await on_disk(directory.stat)
        if time.time() - status.st_mtime > seconds:
            await on_disk(shutil.rmtree, directory)
