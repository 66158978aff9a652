"""Reads the sources of bind mounts.

:func:`survey`, :func:`compare` and :func:`create` run on the server.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from swarm.docker.convert import Json
from swarm.docker.file_archive import (
    MAX_ENTRIES,
    MAX_UNPACKED,
    Entry,
    Kind,
    Readers,
    pack,
    serialize,
)
from swarm.util.files import public_directory
from swarmctl.deploy.files import MAX_BYTES
from swarmctl.deploy.trees import Difference, Found, Owner, Presence, Tree

_LEFT_OUT: Final = frozenset({".git", ".DS_Store"})
_PLACEHOLDERS: Final = frozenset({".gitkeep", ".keep", ".gitignore"})
_TOO_LARGE: Final = (
    f"it exceeds {MAX_BYTES['secret'] // 1024} KiB compressed, {MAX_UNPACKED >> 20} MiB"
    f" uncompressed or {MAX_ENTRIES} entries"
)


def read_tree(path: Path, *, with_entries: bool) -> Tree:
    """Return what a path holds on this machine."""
    try:
        is_file = not stat.S_ISDIR(path.stat().st_mode)
        tree = Tree(exists=True, is_file=is_file, has_content=_has_content(path))
        if not with_entries:
            return tree
        if not tree.has_content:
            return replace(tree, obstacle="it is empty here")
        return _with_entries(tree, path)
    except (FileNotFoundError, NotADirectoryError):
        return Tree(obstacle="it does not exist here")
    except OSError as error:
        obstacle = f"{error.filename} cannot be read ({error.strerror})"
        return Tree(exists=True, has_content=True, obstacle=obstacle)


def is_own(status: os.stat_result) -> bool:
    """Return whether a file has this user's IDs, which mean nothing on another machine."""
    return status.st_uid == os.getuid() and status.st_gid in {os.getgid(), *os.getgroups()}


def digests(entries: Iterable[Entry]) -> dict[str, str]:
    """Return what :func:`survey` needs to compare some files with the server's."""
    return {entry.name: hashlib.sha256(entry.data).hexdigest() for entry in entries}


def survey(_host: str | None, paths: Mapping[str, Mapping[str, str] | None]) -> Json:
    """Return the fields of a :class:`Found` for each path, given the digests to compare it with."""
    answer = {path: asdict(_look(Path(path), theirs)) for path, theirs in paths.items()}
    for fields in answer.values():
        del fields["difference"]  # Compatibility with 0.13: its clients accept no further field.
    return answer


def compare(_host: str | None, paths: Mapping[str, Mapping[str, str]]) -> Json:
    """Return the latest :class:`Difference` from the given digests for each path, or None."""
    return {
        path: max(_differences(Path(path), theirs), key=lambda it: it.changed_at, default=None)
        for path, theirs in paths.items()
    }


def create(_host: str | None, directories: Sequence[str]) -> None:
    """Create missing directories. If that fails, the engine creates them or fails the task."""
    for directory in directories:
        with contextlib.suppress(OSError):
            public_directory(Path(directory))


def _with_entries(tree: Tree, root: Path) -> Tree:
    entries = []
    left_out: set[str] = set()
    size = 0
    owner = None
    for name, mode in _walk(root, left_out):
        if not (stat.S_ISDIR(mode) or stat.S_ISREG(mode) or stat.S_ISLNK(mode)):
            return replace(tree, obstacle=f"{root / name} is a socket, pipe or device")
        entries.append(_entry(root, name, mode))
        size += len(entries[-1].data)
        if size > MAX_UNPACKED or len(entries) > MAX_ENTRIES:
            return replace(tree, obstacle=_TOO_LARGE)
        is_private = entries[-1].readers is not Readers.ALL
        if is_private and not is_own(status := (root / name).stat()):
            owner = owner or Owner(status.st_uid, status.st_gid)
    if len(serialize(entries)) > MAX_UNPACKED or len(pack(entries)) >= MAX_BYTES["secret"]:
        return replace(tree, obstacle=_TOO_LARGE)
    return replace(tree, entries=entries, owner=owner, left_out=frozenset(left_out))


def _walk(root: Path, left_out: set[str] | None = None) -> Iterator[tuple[str, int]]:
    """Yield the name and mode of a path and of all below it. Only the path itself may be a link."""
    waiting = [""]
    while waiting:
        name = waiting.pop()
        mode = (root / name).stat(follow_symlinks=not name).st_mode
        yield name, mode
        if stat.S_ISDIR(mode):
            children = {child.name for child in (root / name).iterdir()}
            if left_out is not None:
                left_out |= children & _LEFT_OUT
            for child in sorted(children - _LEFT_OUT, key=os.fsencode, reverse=True):
                waiting.append(f"{name}/{child}" if name else child)


def _entry(root: Path, name: str, mode: int) -> Entry:
    if stat.S_ISLNK(mode):
        target = os.readlink(bytes(root / name))  # noqa: PTH115 - Path would normalise it
        return Entry(name, Kind.LINK, target)
    readers = Readers.ALL
    if not mode & stat.S_IROTH:
        readers = Readers.GROUP if mode & stat.S_IRGRP else Readers.NONE
    if not stat.S_ISREG(mode):
        return Entry(name, Kind.DIRECTORY, readers=readers)
    with (root / name).open("rb") as file:
        data = file.read(MAX_UNPACKED + 1)
    return Entry(name, Kind.PROGRAM if mode & stat.S_IXUSR else Kind.FILE, data, readers)


def _has_content(root: Path) -> bool:
    return any(_is_content(name, mode) for name, mode in _walk(root))


def _is_content(name: str, mode: int) -> bool:
    return not stat.S_ISDIR(mode) and name.rpartition("/")[2] not in _PLACEHOLDERS


def _look(root: Path, theirs: Mapping[str, str] | None) -> Found:
    try:
        is_directory = stat.S_ISDIR(root.stat().st_mode)
    except (FileNotFoundError, NotADirectoryError):
        return Found(presence=Presence.MISSING)
    except OSError:
        return Found(presence=Presence.UNKNOWN)
    try:
        found = Found(
            presence=Presence.PRESENT, is_directory=is_directory, has_content=_has_content(root)
        )
        return _compared(found, root, theirs) if theirs and found.has_content else found
    except OSError:  # such as a database's directory, which only its own user may read
        presence = Presence.UNKNOWN if theirs else Presence.PRESENT
        return Found(presence=presence, is_directory=is_directory, has_content=True)


def _differences(root: Path, theirs: Mapping[str, str]) -> Iterator[Difference]:
    for name, digest in theirs.items():
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            status = (root / name).stat(follow_symlinks=not name)
            with contextlib.suppress(PermissionError):  # What cannot be read may differ.
                if digests([_entry(root, name, status.st_mode)])[name] == digest:
                    continue
            yield Difference(str(root / name), status.st_mtime)


def _compared(found: Found, root: Path, theirs: Mapping[str, str]) -> Found:
    extras = (name for name, mode in _walk(root) if _is_content(name, mode) and name not in theirs)
    extra = next(extras, "")
    try:
        modes = {name: (root / name).stat(follow_symlinks=not name).st_mode for name in theirs}
        differs = digests(_entry(root, name, mode) for name, mode in modes.items()) != theirs
    except OSError:
        differs = True
    return replace(found, extra=extra and str(root / extra), differs=differs)
