"""Turns an engine's image into blobs. This blocks, so it runs in a thread.

Engines name the files in an exported archive differently, but all write a ``manifest.json`` that
lists the config and the layers. It comes last, so every unknown file has to be kept until then.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import posixpath
import secrets
import tarfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import IO, Any, Final

from manager.images.engine import EngineExport
from swarm.api.overswarm.v1.images_pb2 import Blob, ImageRecord
from swarm.errors import InvalidArgumentError, PreconditionError, UnavailableError
from swarm.images import config
from swarm.images.blobs import CHUNK_BYTES, BlobDirectory, BlobWriter, disk_errors
from swarm.images.reference import DIGEST, Reference, check_name, repository_of

SAMPLE_BYTES: Final = 16 << 10
"""Size of the sample that decides whether a chunk is worth compressing."""

_MAGIC: Final = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}


class Importer:
    """Imports one image. Another thread may read :attr:`progress` and call :meth:`abort`.

    Args:
        engine: the source.
        blobs: the destination.
        known_layers: the layers that are stored already, by their uncompressed digests.

    Attributes:
        progress: the current step, its finished bytes, and their total or 0.
        written: the digests of the blobs that were written or reused, including temporary ones.
    """

    def __init__(
        self, engine: EngineExport, blobs: BlobDirectory, known_layers: Mapping[str, Blob]
    ) -> None:
        self.progress = ("Reading the image", 0, 0)
        self.written: list[str] = []
        self._engine = engine
        self._blobs = blobs
        self._layers = dict(known_layers)
        self._is_aborted = False
        # The archive's entries by path.
        self._documents: dict[str, bytes] = {}
        self._digests: dict[str, str] = {}
        self._links: dict[str, str] = {}

    def abort(self) -> None:
        self._is_aborted = True
        self._engine.abort()

    def run(self, image: str, name: str, *, dry_run: bool) -> ImageRecord:
        """Import an image. In a dry run, nothing is written and the result has only a reference."""
        description = self._engine.inspect(image)
        name = name or _default_name(image, description)
        check_name(name)
        with disk_errors(self._blobs.root):
            config_data = self._stored_config(description["Id"])
            paths: list[str] = []
            if config_data is None:
                with self._engine.save(description["Id"]) as archive:
                    self._read_archive(archive, keep_layers=not dry_run)
                config_data, paths = self._read_manifest()
            parsed = config.parse_untrusted(config_data)
            if parsed.os != "linux":
                raise InvalidArgumentError(f"{image} is for {parsed.os:.32}: push a Linux image")
            digest = hashlib.sha256(config_data).hexdigest()
            record = ImageRecord(reference=str(Reference(name, parsed.architecture, digest)))
            if not dry_run:
                record.layers.extend(self._store_layers(parsed.diff_ids, paths))
                record.config.CopyFrom(self._write([config_data]))
                record.size = record.config.size + sum(layer.size for layer in record.layers)
        return record

    def _stored_config(self, image_id: str) -> bytes | None:
        """Return the image's config if it and all layers are stored, so that no export is needed.

        This never succeeds with containerd's store, whose IDs are not the digests of configs.
        """
        path = self._blobs.path(image_id.removeprefix("sha256:"))
        if not path.exists():
            return None
        data = path.read_bytes()
        if hashlib.sha256(data).hexdigest() != path.name:
            return None
        has_layers = self._layers.keys() >= set(config.parse_untrusted(data).diff_ids)
        return data if has_layers else None

    def _read_archive(self, archive: tarfile.TarFile, *, keep_layers: bool) -> None:
        for entry in archive:
            path = posixpath.normpath(entry.name)
            if entry.issym():  # a repeated layer
                target = posixpath.join(posixpath.dirname(path), entry.linkname)
                self._links[path] = posixpath.normpath(target)
            file = archive.extractfile(entry) if entry.isfile() else None
            if file is None:
                continue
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
        digest = posixpath.basename(path).removesuffix(".tar")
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
            return self._documents[manifest["Config"]], paths
        except (ValueError, LookupError, TypeError) as error:
            raise PreconditionError(
                "the engine's export has no manifest, or no config of at most"
                f" {config.MAX_CONFIG_BYTES >> 20} MiB: build or pull the image again"
            ) from error

    def _store_layers(self, diff_ids: tuple[str, ...], paths: list[str]) -> list[Blob]:
        path_of = dict(zip(diff_ids, paths, strict=False))
        for diff_id in diff_ids:
            if diff_id in self._layers:
                continue
            digest = self._digests.get(path_of.get(diff_id, ""))
            if digest is None:
                raise PreconditionError(
                    f"the engine has left layer {diff_id[:12]} out of its export: remove the images"
                    " that share this layer from the engine, and build or pull the image again"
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
        while chunk := file.read(CHUNK_BYTES):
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


def _is_text(head: bytes) -> bool:
    """Return whether a file is metadata. Every tar header contains a zero byte."""
    return b"\0" not in head and not head.startswith(tuple(_MAGIC))


def _gzip_member(chunk: bytes) -> bytes:
    """Compress one chunk of a gzip file. Data that does not shrink is stored, which is faster."""
    sample = chunk[:SAMPLE_BYTES]
    shrinks = len(zlib.compress(sample, 1)) < 0.95 * len(sample)
    return gzip.compress(chunk, compresslevel=1 if shrinks else 0, mtime=0)
