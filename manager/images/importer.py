"""Turns an engine's image into blobs. This blocks, so it runs in a thread.

From containerd's store, only the config and the unknown layers are read. Other stores have to
export the whole image. Engines name the files in that archive differently, but all write a
``manifest.json`` that lists the config and the layers. It comes last, so every unknown file has to
be kept until then.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import json
import os
import posixpath
import secrets
import tarfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import IO, Any, Final

import structlog

from manager.images.content_store import ContentStore, Manifest, UnusableStoreError, open_store
from manager.images.engine import EngineExport, Platform
from manager.images.host import HostSockets
from swarm.api.overswarm.v1.images_pb2 import Blob, ImageRecord, PushImageRequest
from swarm.errors import InvalidArgumentError, NotFoundError, PreconditionError, UnavailableError
from swarm.images import config
from swarm.images.blobs import CHUNK_BYTES, BlobDirectory, BlobWriter, disk_errors
from swarm.images.reference import DIGEST, Reference, architecture_of, check_name, repository_of

SAMPLE_BYTES: Final = 16 << 10
"""Size of the sample that decides whether a chunk is worth compressing."""

_MAGIC: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_REPAIR: Final = (
    "remove the images that share its layers from the engine, and build or pull the image again"
)

log = structlog.get_logger(__name__)


class Importer:
    """Imports one image. Another thread may read :attr:`progress` and call :meth:`abort`.

    Args:
        host: leads to the source.
        blobs: the destination.
        known_layers: the layers that are stored already, by their uncompressed digests.

    Attributes:
        progress: the current step, its finished bytes, and their total or 0.
        written: the digests of the blobs that were written or reused, including temporary ones.
    """

    def __init__(
        self, host: HostSockets, blobs: BlobDirectory, known_layers: Mapping[str, Blob]
    ) -> None:
        self.progress = ("Reading the image", 0, 0)
        self.written: list[str] = []
        self._host = host
        self._engine: EngineExport | None = None
        self._blobs = blobs
        self._layers = dict(known_layers)
        self._is_aborted = False
        # The archive's entries by path.
        self._documents: dict[str, bytes] = {}
        self._digests: dict[str, str] = {}
        self._links: dict[str, str] = {}

    def abort(self) -> None:
        self._is_aborted = True
        if self._engine is not None:
            self._engine.abort()

    def run(self, request: PushImageRequest) -> ImageRecord:
        """Import an image. In a dry run, nothing is written and the result has only a reference."""
        image = request.image
        wanted = Platform.parse(request.platform) if request.platform else None
        engine = self._engine = EngineExport(self._host.engine())
        description = engine.inspect(image)
        name = request.name or _default_name(image, description)
        check_name(name)
        with disk_errors(self._blobs.root):
            config_data, paths = self._read(engine, description, wanted, dry_run=request.dry_run)
            parsed = config.parse_untrusted(config_data)
            if parsed.os != "linux":
                raise InvalidArgumentError(f"{image} is for {parsed.os:.32}: push a Linux image")
            actual = Platform(parsed.os, parsed.architecture)
            if wanted is not None and not wanted.accepts(actual):
                raise PreconditionError(
                    f"this manager's engine has {image} for {actual}: build or pull it with"
                    f" --platform {wanted}"
                )
            digest = hashlib.sha256(config_data).hexdigest()
            record = ImageRecord(reference=str(Reference(name, parsed.architecture, digest)))
            if not request.dry_run:
                record.layers.extend(self._store_layers(parsed.diff_ids, paths))
                record.config.CopyFrom(self._write([config_data]))
                record.size = record.config.size + sum(layer.size for layer in record.layers)
        return record

    def _read(
        self, engine: EngineExport, description: Any, wanted: Platform | None, *, dry_run: bool
    ) -> tuple[bytes, list[str]]:
        """Return the image's config and the paths of its layers, and store the unknown ones."""
        if config_data := self._stored_config(description["Id"]):
            return config_data, []
        native = Platform("linux", architecture_of(os.uname().machine))
        described = Platform.of(description)  # empty if the image lacks a layer
        if wanted is None or not wanted.architecture:
            wanted = None if native.accepts(described) else described
        if description.get("Descriptor") and (address := self._host.containerd(engine)):
            platform = wanted or (described if described.architecture else native)
            try:
                with open_store(*address) as store:
                    manifest = store.manifest(description["Descriptor"], platform)
                    if not dry_run:
                        self._copy_layers(store, manifest)
            except UnusableStoreError as error:
                log.info("image.needs_export", reason=str(error))
                self._host.forget()
            else:
                return manifest
        with engine.save(description["Id"], wanted) as archive:
            return self._read_archive(archive, description["Id"], keep_layers=not dry_run)

    def _stored_config(self, name: str) -> bytes | None:
        """Return the config that an ID or path names, if it and all of its layers are stored.

        The IDs of containerd's store are not the digests of configs, so they name none.
        """
        path = self._blobs.path(_digest_in(name))
        if not path.exists():
            return None
        data = path.read_bytes()
        if hashlib.sha256(data).hexdigest() != path.name:
            return None
        has_layers = self._layers.keys() >= set(config.parse_untrusted(data).diff_ids)
        return data if has_layers else None

    def _copy_layers(self, store: ContentStore, manifest: Manifest) -> None:
        diff_ids = config.parse_untrusted(manifest.config).diff_ids
        for diff_id, digest in zip(diff_ids, manifest.layers, strict=False):
            if diff_id not in self._layers and digest not in self._digests:
                with contextlib.suppress(NotFoundError):  # reported when the layers are stored
                    self._write(self._counted(store.read(digest)), expected=digest)
                    self._digests[digest] = digest

    def _read_archive(
        self, archive: tarfile.TarFile, image_id: str, *, keep_layers: bool
    ) -> tuple[bytes, list[str]]:
        """Read an export like :meth:`_read`. It ends early once the rest is known to be stored."""
        config_data = b""
        diff_ids: tuple[str, ...] = ()
        for entry in archive:
            path = posixpath.normpath(entry.name)
            self._read_entry(archive, entry, path, keep_layers=keep_layers)
            document = self._documents.get(path, b"")
            # The ID of containerd's store names a manifest or an index instead.
            if _digest_in(path) == _digest_in(image_id) and b'"rootfs"' in document:
                config_data = document
                diff_ids = config.parse_untrusted(config_data).diff_ids
            paths = {digest: path for path, digest in self._digests.items()}
            is_complete = not keep_layers or set(diff_ids) <= self._layers.keys() | paths.keys()
            if config_data and is_complete:
                return config_data, [paths.get(diff_id, "") for diff_id in diff_ids]
        return self._read_manifest()

    def _read_entry(
        self, archive: tarfile.TarFile, entry: tarfile.TarInfo, path: str, *, keep_layers: bool
    ) -> None:
        if entry.issym():  # a repeated layer
            target = posixpath.join(posixpath.dirname(path), entry.linkname)
            self._links[path] = posixpath.normpath(target)
        file = archive.extractfile(entry) if entry.isfile() else None
        if file is None:
            return
        chunks = self._chunks(file)
        head = next(chunks, b"")
        if entry.size <= config.MAX_CONFIG_BYTES and _is_text(head):
            self._documents[path] = head + b"".join(chunks)
        elif keep_layers:
            self._keep_layer(path, entry.size, chain([head], chunks))
        for _ in chunks:
            pass  # a skipped layer counts as progress, too

    def _keep_layer(self, path: str, size: int, chunks: Iterable[bytes]) -> None:
        # All engines but Docker before 25 name a layer's file after its digest.
        digest = _digest_in(path)
        if not DIGEST.fullmatch(digest):
            digest = self._write(chunks).digest
        elif self._blobs.has(digest, size):
            self.written.append(digest)
        elif digest not in self._layers:
            self._write(chunks, expected=digest)
        self._digests[path] = digest

    def _read_manifest(self) -> tuple[bytes, list[str]]:
        """Return the image's config and the paths of its layers."""
        try:
            manifest = json.loads(self._documents["manifest.json"])[0]
            paths = [self._links.get(path, path) for path in manifest["Layers"] or ()]
            name = manifest["Config"]
            config_data = self._documents.get(name) or self._stored_config(name)
        except (ValueError, LookupError, TypeError) as error:
            raise PreconditionError(
                "the engine's export has no manifest: build or pull the image again"
            ) from error
        if config_data is not None:
            return config_data, paths
        if name in self._digests:
            raise PreconditionError(
                f"the image's config is larger than {config.MAX_CONFIG_BYTES >> 20} MiB: build it"
                " with fewer steps or labels"
            )
        # If containerd lacks one layer, it leaves out the config and all others, too.
        raise PreconditionError(f"the engine's copy of the image is incomplete: {_REPAIR}")

    def _store_layers(self, diff_ids: tuple[str, ...], paths: list[str]) -> list[Blob]:
        path_of = dict(zip(diff_ids, paths, strict=False))
        for diff_id in diff_ids:
            if diff_id in self._layers:
                continue
            digest = self._digests.get(path_of.get(diff_id, ""))
            if digest is None:
                raise PreconditionError(
                    f"the engine's copy of the image lacks layer {diff_id[:12]}: {_REPAIR}"
                )
            layer = self._compress(digest) if digest == diff_id else self._describe(digest)
            layer.diff_id = diff_id
            self._layers[diff_id] = layer
        return [self._layers[diff_id] for diff_id in diff_ids]

    def _describe(self, digest: str) -> Blob:
        """Describe a layer that the engine has exported in compressed form."""
        path = self._blobs.path(digest)
        with path.open("rb") as file:
            head = file.read(4)
        for magic, compression in _MAGIC.items():
            if head.startswith(magic):
                return Blob(digest=digest, size=path.stat().st_size, compression=compression)
        raise PreconditionError(
            f"layer {digest[:12]} does not match the image's config: build or pull the image again"
        )

    def _compress(self, digest: str) -> Blob:
        path = self._blobs.path(digest)
        self.progress = (f"Compressing layer {digest[:12]}", 0, path.stat().st_size)
        with path.open("rb") as file:
            layer = self._write(map(_gzip_member, self._chunks(file)))
        layer.compression = "gzip"
        return layer

    def _chunks(self, file: IO[bytes]) -> Iterator[bytes]:
        return self._counted(iter(lambda: file.read(CHUNK_BYTES), b""))

    def _counted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self._is_aborted:
                raise UnavailableError("the push was cancelled")
            step, done, total = self.progress
            self.progress = (step, done + len(chunk), total)
            yield chunk

    def _write(self, chunks: Iterable[bytes], expected: str = "") -> Blob:
        writer = BlobWriter(self._blobs, secrets.token_hex(8))
        try:
            for chunk in chunks:
                writer.write(chunk)
            digest = writer.finish(expected)
        finally:
            writer.discard()
        self.written.append(digest)
        return Blob(digest=digest, size=writer.size)


def _default_name(image: str, description: Any) -> str:
    """Return the repository of an image. For an ID, that is the repository of its first tag."""
    repositories = [repository_of(tag) for tag in description.get("RepoTags") or ()]
    is_id = description["Id"].removeprefix("sha256:").startswith(image.removeprefix("sha256:"))
    if not is_id or image in repositories:
        return repository_of(image)
    if not repositories:
        raise InvalidArgumentError(f"the image {image} has no name: give it one with --name")
    return min(repositories)


def _digest_in(name: str) -> str:
    """Return the part of an image's ID, or of a path in an export, that may be a digest."""
    return posixpath.basename(name).removeprefix("sha256:").partition(".")[0]


def _is_text(head: bytes) -> bool:
    """Return whether a file is metadata. Every tar header contains a zero byte."""
    return b"\0" not in head and not head.startswith(tuple(_MAGIC))


def _gzip_member(chunk: bytes) -> bytes:
    """Compress one chunk of a gzip file. Data that does not shrink is stored, which is faster."""
    sample = chunk[:SAMPLE_BYTES]
    shrinks = len(zlib.compress(sample, 1)) < 0.95 * len(sample)
    return gzip.compress(chunk, compresslevel=1 if shrinks else 0, mtime=0)
