"""A directory of files that are named by their SHA-256 digests. All operations block."""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from swarm.errors import HostError, WireError
from swarm.images.reference import DIGEST
from swarm.util.files import sync_directory
from swarm.util.sizes import show_size

CHUNK_BYTES: Final = 512 << 10

RESERVED_BYTES: Final = 2 << 30
"""Free space that images never use, because Raft's log is on the same disk."""

RESERVED_SHARE: Final = 0.1
"""The reserved part of a small disk, where this is less than :data:`RESERVED_BYTES`."""

SYNC_BYTES: Final = 8 << 20
"""Maximum amount of unsynced data per file. A sync of Raft's log may have to wait for it."""


class CorruptBlobError(WireError):
    """The content of a blob does not match its digest."""


class BlobDirectory:
    """Stores complete blobs as ``DIGEST``, and unfinished ones as ``NAME.part``."""

    def __init__(self, root: Path) -> None:
        self.root = root

    def path(self, digest: str) -> Path:
        if not DIGEST.fullmatch(digest):
            raise WireError(f"{digest[:80]!r} is not a SHA-256 digest")
        return self.root / digest

    def has(self, digest: str, size: int) -> bool:
        try:
            return self.path(digest).stat().st_size == size
        except OSError:
            return False

    def require_space(self, size: int) -> None:
        """Raise HostError if ``size`` more bytes would use the disk's reserve."""
        disk = shutil.disk_usage(self.root)
        reserve = min(RESERVED_BYTES, int(disk.total * RESERVED_SHARE))
        if disk.free - size < reserve:
            raise HostError(
                f"not enough space for the image in {self.root}: {show_size(disk.free)} are free,"
                f" of which {show_size(reserve)} are reserved for the swarm's state."
                " Free some space on that disk"
            )


class BlobWriter:
    """Appends to an unfinished blob, after anything that an earlier writer has left there.

    Attributes:
        size: the number of bytes in the file.
    """

    def __init__(self, directory: BlobDirectory, name: str) -> None:
        self._directory = directory
        self._path = directory.root / f"{name}.part"
        self._unsynced = 0
        directory.root.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._path.touch(mode=0o600)
        with self._path.open("rb") as file:
            self._hash = hashlib.file_digest(file, "sha256")
            self.size = file.tell()

    def write(self, data: bytes) -> None:
        self._directory.require_space(len(data))
        # The position is explicit, so that a late write of a cancelled download is harmless.
        with self._path.open("r+b") as file:
            file.seek(self.size)
            file.write(data)
        self._hash.update(data)
        self.size += len(data)
        self._unsynced += len(data)
        if self._unsynced >= SYNC_BYTES:
            self._sync()

    def finish(self, expected: str = "") -> str:
        """Give the blob its final name, and return its digest.

        Raises:
            CorruptBlobError: the digest is not the ``expected`` one. The data is discarded.
        """
        digest = self._hash.hexdigest()
        if expected and digest != expected:
            self.discard()
            raise CorruptBlobError(f"the content of blob {expected[:12]} does not match its digest")
        self._sync()
        self._path.replace(self._directory.path(digest))
        sync_directory(self._directory.root)
        return digest

    def discard(self) -> None:
        """Delete the blob unless it is finished."""
        self._path.unlink(missing_ok=True)

    def _sync(self) -> None:
        with self._path.open("rb") as file:
            os.fdatasync(file.fileno())
        self._unsynced = 0


@contextlib.contextmanager
def disk_errors(directory: Path) -> Iterator[None]:
    """Convert an OSError to a HostError that names the directory of the images."""
    try:
        yield
    except OSError as error:
        raise HostError(f"cannot access the images in {directory}: {error.strerror}") from error
