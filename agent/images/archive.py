"""Builds the input of ``docker load`` from an image's blobs.

Docker's classic store and Podman read ``manifest.json``. containerd's store reads ``index.json``.
None of them reads a layer that it already has on top of the same lower layers.
"""

from __future__ import annotations

import hashlib
import json
import tarfile
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path
from typing import Any, Final

from swarm.api.overswarm.v1.images_pb2 import Blob, ImageRecord
from swarm.errors import PreconditionError
from swarm.images.blobs import CHUNK_BYTES, BlobDirectory
from swarm.images.reference import parse
from swarm.util.disk import on_disk

_OCI: Final = "application/vnd.oci.image"


class LoadError(PreconditionError):
    """The engine has refused an archive, or could not unpack it."""


def entries(
    record: ImageRecord, blobs: BlobDirectory, *, skip: int, for_podman: bool
) -> dict[str, bytes | Path]:
    """Return an archive's files by name, leaving out the lowest ``skip`` layers."""
    tag = parse(record.reference).local_tag
    layer_names = [_name(layer) for layer in record.layers]
    manifest = {"Config": _name(record.config), "RepoTags": [tag], "Layers": layer_names}
    files: dict[str, bytes | Path] = {"manifest.json": _json([manifest])}
    if for_podman:
        # Podman requires a file for every layer, even if it never reads it.
        files.update(dict.fromkeys(layer_names, b""))
    else:
        files.update(_oci_layout(record, tag))
    for blob in (record.config, *record.layers[skip:]):
        files[_name(blob)] = blobs.path(blob.digest)
    return files


async def stream(files: Mapping[str, bytes | Path]) -> AsyncGenerator[bytes]:
    """Yield a tar archive in chunks."""
    for name, content in files.items():
        header = tarfile.TarInfo(name)
        if isinstance(content, bytes):
            header.size = len(content)
            yield header.tobuf() + content
        else:
            header.size = (await on_disk(content.stat)).st_size
            yield header.tobuf()
            with await on_disk(content.open, "rb", buffering=0) as file:
                while chunk := await on_disk(file.read, CHUNK_BYTES):
                    yield chunk
        if padding := -header.size % tarfile.BLOCKSIZE:
            yield bytes(padding)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _oci_layout(record: ImageRecord, tag: str) -> dict[str, bytes]:
    layers = [
        _descriptor(f"layer.v1.tar+{layer.compression}".removesuffix("+"), layer)
        for layer in record.layers
    ]
    manifest = _json(
        {
            "schemaVersion": 2,
            "mediaType": f"{_OCI}.manifest.v1+json",
            "config": _descriptor("config.v1+json", record.config),
            "layers": layers,
        }
    )
    blob = Blob(digest=hashlib.sha256(manifest).hexdigest(), size=len(manifest))
    descriptor = _descriptor("manifest.v1+json", blob)
    descriptor["annotations"] = {"io.containerd.image.name": tag}
    return {
        "oci-layout": _json({"imageLayoutVersion": "1.0.0"}),
        "index.json": _json({"schemaVersion": 2, "manifests": [descriptor]}),
        _name(blob): manifest,
    }


def _descriptor(kind: str, blob: Blob) -> dict[str, Any]:
    return {"mediaType": f"{_OCI}.{kind}", "digest": f"sha256:{blob.digest}", "size": blob.size}


def _name(blob: Blob) -> str:
    return f"blobs/sha256/{blob.digest}"


def _json(value: object) -> bytes:
    return json.dumps(value).encode()
