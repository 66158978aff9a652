"""The archive in which a file or directory travels to a task, as the content of a secret.

A reference to a secret with the mode :data:`ARCHIVE_MODE` asks the node to mount what the archive
holds. The format has no times or owners, and of the permissions only who may read an entry and
whether it is a program, so equal files always give an equal archive.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from swarm.api.docker.swarmkit.specs_pb2 import FileTarget
from swarm.docker.file_targets import FOR_USER
from swarm.errors import InvalidArgumentError

ARCHIVE_MODE: Final = 1 << 31 | 0o555
"""The mode that marks an archive. It is that of a read-only directory in Docker's API."""

MAX_ENTRIES: Final = 2000
"""Maximum number of files, directories and links in an archive."""
MAX_UNPACKED: Final = 10 * 1024 * 1024
"""Maximum size of an archive before compression, in bytes. Each task keeps a copy in memory."""

_MAGIC: Final = b"overswarm files 1\n"
_HEADER: Final = struct.Struct("!BHI")
"""An entry's readers and kind in four bits each, and the lengths of its name and data."""


class Kind(IntEnum):
    """The type of an entry."""

    DIRECTORY = 1
    FILE = 2
    PROGRAM = 3
    LINK = 4


class Readers(IntEnum):
    """Who may read an entry besides its owner."""

    ALL = 0
    GROUP = 1
    NONE = 2


_PERMISSIONS: Final = {Readers.ALL: 0o755, Readers.GROUP: 0o750, Readers.NONE: 0o700}


class Entry(NamedTuple):
    """A file with its content, a link with its target, or a directory.

    The first entry of an archive has an empty name, and the others' names are relative to it.
    """

    name: str
    kind: Kind
    data: bytes = b""
    readers: Readers = Readers.ALL

    @property
    def mode(self) -> int:
        """The permissions of the unpacked file or directory."""
        return _PERMISSIONS[self.readers] & (0o666 if self.kind is Kind.FILE else 0o777)


def is_archive(target: FileTarget) -> bool:
    return target.mode & ~FOR_USER == ARCHIVE_MODE


def serialize(entries: Iterable[Entry]) -> bytes:
    """Return an archive before compression, which unlike the result is the same on every host."""
    parts = [_MAGIC]
    for entry in entries:
        name = os.fsencode(entry.name)
        first = entry.readers << 4 | entry.kind
        parts += [_HEADER.pack(first, len(name), len(entry.data)), name, entry.data]
    return b"".join(parts)


def pack(entries: Iterable[Entry]) -> bytes:
    return zlib.compress(serialize(entries))


def unpack(archive: bytes) -> list[Entry]:
    """Return an archive's entries. Each is new, and lies in a directory that comes before it.

    Raises:
        InvalidArgumentError: the archive is damaged, too large, or leads outside itself.
    """
    try:
        return _parse(archive)
    except (ValueError, struct.error, zlib.error) as error:
        raise InvalidArgumentError(f"it is not a valid archive of files: {error}") from error


def _parse(archive: bytes) -> list[Entry]:
    decompressor = zlib.decompressobj()
    data = decompressor.decompress(archive, MAX_UNPACKED + 1)
    if len(data) > MAX_UNPACKED or not decompressor.eof:
        raise ValueError("it is too large or incomplete")
    if not data.startswith(_MAGIC):
        raise ValueError("its format is unknown")
    entries: dict[str, Entry] = {}
    offset = len(_MAGIC)
    while offset < len(data) or not entries:
        first, name_length, data_length = _HEADER.unpack_from(data, offset)
        start = offset + _HEADER.size
        middle = start + name_length
        offset = middle + data_length
        if offset > len(data) or len(entries) == MAX_ENTRIES:
            raise ValueError("it is too large or incomplete")
        name = os.fsdecode(data[start:middle])
        entry = Entry(name, Kind(first & 0xF), data[middle:offset], Readers(first >> 4))
        if not _fits(entry, entries):
            raise ValueError(f"the entry {entry.name!r:.80} is not allowed")
        entries[entry.name] = entry
    return list(entries.values())


def _fits(entry: Entry, earlier: dict[str, Entry]) -> bool:
    if not earlier:  # The engine would follow a link in this place to any path of the host.
        return not entry.name and entry.kind is not Kind.LINK
    if entry.kind is Kind.LINK and (not entry.data or b"\0" in entry.data):
        return False
    if entry.name in earlier or entry.name.startswith("/") or "\0" in entry.name:
        return False
    parent, _, name = entry.name.rpartition("/")
    is_in_directory = parent in earlier and earlier[parent].kind is Kind.DIRECTORY
    return is_in_directory and name not in {"", ".", ".."}
