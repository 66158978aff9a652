"""Unpacks zstd layers for Docker before 23, which cannot load them. All operations block.

Python has no module for this before 3.14, but systemd, dpkg and rpm all bring the C library.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from swarm.api.overswarm.v1.images_pb2 import Blob, ImageRecord
from swarm.errors import HostError, WireError
from swarm.images.blobs import CHUNK_BYTES, BlobDirectory, BlobWriter, disk_errors

LIBRARY: Final = "libzstd.so.1"


class _Buffer(ctypes.Structure):
    """``ZSTD_inBuffer`` or ``ZSTD_outBuffer``."""

    _fields_ = (("data", ctypes.c_void_p), ("size", ctypes.c_size_t), ("position", ctypes.c_size_t))


def without_zstd(record: ImageRecord, blobs: BlobDirectory, *, skip: int) -> ImageRecord:
    """Return a record in which plain layers replace the zstd layers above the lowest ``skip``."""
    result = ImageRecord()
    result.CopyFrom(record)
    with disk_errors(blobs.root):
        for layer in result.layers[skip:]:
            if layer.compression == "zstd":
                layer.CopyFrom(_unpack(layer, blobs))
    return result


def _unpack(layer: Blob, blobs: BlobDirectory) -> Blob:
    path = blobs.path(layer.diff_id)
    if not path.exists():
        BlobWriter(blobs, layer.diff_id).discard()  # Delete an earlier attempt's data.
        writer = BlobWriter(blobs, layer.diff_id)
        try:
            for chunk in decompress(blobs.path(layer.digest)):
                writer.write(chunk)
            writer.finish(layer.diff_id)
        finally:
            writer.discard()
    return Blob(digest=layer.diff_id, diff_id=layer.diff_id, size=path.stat().st_size)


def decompress(path: Path) -> Iterator[bytes]:
    """Yield the content of a file of zstd frames. A truncated file is not detected."""
    library = _load_library()
    stream = library.ZSTD_createDStream()
    output = ctypes.create_string_buffer(CHUNK_BYTES)
    try:
        library.ZSTD_initDStream(stream)
        with path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                data = ctypes.create_string_buffer(chunk)
                source = _Buffer(ctypes.addressof(data), len(chunk), 0)
                has_more = True
                while has_more:
                    target = _Buffer(ctypes.addressof(output), CHUNK_BYTES, 0)
                    if library.ZSTD_isError(library.ZSTD_decompressStream(stream, target, source)):
                        raise WireError("a zstd layer of the image is damaged: push it again")
                    yield ctypes.string_at(output, target.position)
                    has_more = source.position < source.size or target.position == target.size
    finally:
        library.ZSTD_freeDStream(stream)


def _load_library() -> ctypes.CDLL:
    try:
        library = ctypes.CDLL(LIBRARY)
    except OSError as error:
        raise HostError(
            "the image has zstd layers, which this node's Docker cannot load: upgrade it to 23 or"
            f" newer, or install {LIBRARY}"
        ) from error
    buffer = ctypes.POINTER(_Buffer)
    library.ZSTD_createDStream.restype = ctypes.c_void_p
    library.ZSTD_initDStream.argtypes = library.ZSTD_freeDStream.argtypes = (ctypes.c_void_p,)
    library.ZSTD_decompressStream.argtypes = (ctypes.c_void_p, buffer, buffer)
    library.ZSTD_decompressStream.restype = ctypes.c_size_t
    library.ZSTD_isError.argtypes = (ctypes.c_size_t,)
    return library
