"""The images on one manager's disk: a record for each, and the blobs that they share."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import time
from collections.abc import AsyncGenerator, Container, Iterable
from pathlib import Path
from typing import Final

import structlog
from google.protobuf.message import DecodeError

from swarm.api.overswarm.v1.images_pb2 import Blob, ImageRecord
from swarm.errors import NotFoundError, SwarmError
from swarm.images.blobs import BlobDirectory, disk_errors
from swarm.images.reference import DIGEST, RETENTION_SECONDS, parse
from swarm.util.disk import on_disk
from swarm.util.durations import SECOND
from swarm.util.files import private_directory, replace_file

RESUME_SECONDS: Final = 3600
"""How long the blobs of an interrupted push or copy are kept for the next attempt."""

TOUCH_SECONDS: Final = 600
"""Interval at which the record of an image in use is rewritten with the current time."""

log = structlog.get_logger(__name__)


def blobs_of(record: ImageRecord) -> list[Blob]:
    return [] if record.removed else [record.config, *record.layers]


def has_expired(record: ImageRecord, now: int) -> bool:
    return now - record.used_at > RETENTION_SECONDS * SECOND


def _version(record: ImageRecord) -> tuple[int, bool]:
    """Return a key that orders an image's pushes and removals."""
    return record.pushed_at, record.removed


def _copy(record: ImageRecord) -> ImageRecord:
    copy = ImageRecord()
    copy.CopyFrom(record)
    return copy


class ImageStorage:
    """Keeps image records in memory and on disk. Methods raise HostError if the disk fails.

    Attributes:
        records: the images and tombstones by reference. Callers must not modify them.
    """

    def __init__(self, root: Path) -> None:
        self.blobs = BlobDirectory(root / "blobs")
        self.records: dict[str, ImageRecord] = {}
        self._root = root
        self._lock = asyncio.Lock()
        self._writers = 0
        self._released: set[str] = set()

    def load(self) -> None:
        """Read the records. A damaged one is skipped, so that its image is copied again."""
        for path in self._root.glob("*.image"):
            try:
                record = ImageRecord.FromString(path.read_bytes())
                parse(record.reference)
            except (OSError, DecodeError, SwarmError) as error:
                log.warning("image.record_damaged", file=str(path), reason=str(error))
            else:
                self.records[record.reference] = record

    async def has(self, reference: str) -> bool:
        """Return whether this manager has a complete copy of an image."""
        record = self.records.get(reference)
        if record is None or record.removed:
            return False
        return await on_disk(self._has_blobs, record)

    async def require(self, reference: str) -> ImageRecord:
        """Return the record of a complete image, or raise NotFoundError."""
        record = self.records.get(reference)
        if record is None or not await self.has(reference):
            raise NotFoundError("it has no copy of the image")
        return record

    async def lacks(self, offered: ImageRecord) -> bool:
        """Return whether another manager's image is missing here without having been removed."""
        if offered.removed or await self.has(offered.reference):
            return False
        own = self.records.get(offered.reference)
        return own is None or not own.removed or _version(own) < _version(offered)

    async def summaries(self) -> list[ImageRecord]:
        """Return the tombstones, and the records of complete images without their layers."""
        summaries = []
        for reference, record in list(self.records.items()):
            if record.removed or await self.has(reference):
                summary = _copy(record)
                summary.ClearField("layers")
                summaries.append(summary)
        return summaries

    async def layers(self) -> dict[str, Blob]:
        """Return the stored layers by the digest of their uncompressed content."""
        layers = {}
        for record in list(self.records.values()):
            for layer in record.layers:
                if layer.diff_id not in layers and await on_disk(self._has_blob, layer):
                    layers[layer.diff_id] = layer
        return layers

    @contextlib.asynccontextmanager
    async def writing(self) -> AsyncGenerator[None]:
        """Suspend the deletion of blobs, while an image that has no record yet is written."""
        async with self._lock:
            await on_disk(private_directory, self._root)
            self._writers += 1
        try:
            yield
        finally:
            self._writers -= 1

    async def add(self, record: ImageRecord) -> None:
        """Record an image whose blobs have been written."""
        async with self._lock:
            await self._save(record)

    async def merge(self, records: Iterable[ImageRecord], used: Container[str], now: int) -> None:
        """Apply the tombstones and newer times among ``records``. Images in use are kept."""
        async with self._lock:
            for record in records:
                parse(record.reference)
                own = self.records.get(record.reference)
                if record.removed:
                    is_newer = own is None or _version(own) < _version(record)
                    if is_newer and record.reference not in used and not has_expired(record, now):
                        await self._save(_copy(record))
                elif own is not None and not own.removed:
                    await self._advance(own, record, record.used_at)

    async def expire(self, used: Container[str], now: int) -> None:
        """Note which images are in use, and drop the records that have expired."""
        async with self._lock:
            for reference, record in list(self.records.items()):
                if reference in used and not record.removed:
                    if now - record.used_at > TOUCH_SECONDS * SECOND:
                        await self._advance(record, record, now)
                elif has_expired(record, now):
                    with disk_errors(self._root):
                        await on_disk(self._path(reference).unlink, missing_ok=True)
                    del self.records[reference]
                    self.release(blob.digest for blob in blobs_of(record))
                    log.info("image.expired", image=reference)

    def release(self, digests: Iterable[str]) -> None:
        """Let the next sweep delete these blobs, unless an image needs them."""
        self._released.update(digests)

    async def sweep(self) -> None:
        """Delete the files that no image needs, except those of recently interrupted transfers."""
        async with self._lock:
            if self._writers or not await on_disk(self.blobs.root.exists):
                return
            needed: set[str] = set()
            for record in self.records.values():
                needed.update(blob.digest for blob in blobs_of(record))
            released = self._released
            self._released = set()
            with disk_errors(self._root):
                await on_disk(self._delete_blobs, needed, released)

    def _delete_blobs(self, needed: set[str], released: set[str]) -> None:
        for path in self.blobs.root.iterdir():
            if path.name in needed:
                continue
            with contextlib.suppress(FileNotFoundError):
                if path.name in released or time.time() - path.stat().st_mtime > RESUME_SECONDS:
                    path.unlink()

    def _has_blobs(self, record: ImageRecord) -> bool:
        return all(map(self._has_blob, blobs_of(record)))

    def _has_blob(self, blob: Blob) -> bool:
        return bool(DIGEST.fullmatch(blob.digest)) and self.blobs.has(blob.digest, blob.size)

    async def _advance(self, record: ImageRecord, other: ImageRecord, used_at: int) -> None:
        latest = other if other.pushed_at > record.pushed_at else record
        if latest is not record or used_at > record.used_at:
            updated = _copy(record)
            updated.pushed_at = latest.pushed_at
            updated.projects[:] = latest.projects
            updated.used_at = max(record.used_at, used_at)
            await self._save(updated)

    async def _save(self, record: ImageRecord) -> None:
        await on_disk(private_directory, self._root)
        path = self._path(record.reference)
        await on_disk(replace_file, path, record.SerializeToString(), durable=True)
        previous = self.records.get(record.reference)
        if previous is not None:
            self.release(blob.digest for blob in blobs_of(previous))
        self.records[record.reference] = record

    def _path(self, reference: str) -> Path:
        return self._root / f"{hashlib.sha256(reference.encode()).hexdigest()}.image"
