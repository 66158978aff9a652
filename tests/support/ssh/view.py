"""Holds a mount namespace in which a lab host has accounts and files of its own.

Usage: ``view.py ETC HIDDEN KEPT``. The files in the directory ETC replace those in ``/etc``.
HIDDEN and KEPT are lists of directories, separated by colons. The first become empty, except for
the second, which any user can then reach. It prints a line when it is ready, and ends with stdin.
"""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path

from swarm.linux import libc


def is_closed(directory: Path) -> bool:
    return not directory.stat().st_mode & stat.S_IXOTH


def hide(hidden: set[Path], kept: set[Path]) -> None:
    for directory in set(filter(is_closed, kept)):
        kept = kept - {directory} | set(filter(Path.is_dir, directory.iterdir()))
    parents = {parent for path in kept for parent in path.parents}
    hidden |= set(filter(is_closed, parents))
    sources = {path: os.open(path, os.O_PATH) for path in kept if hidden & set(path.parents)}
    for directory in sorted(hidden):
        directory.mkdir(parents=True, exist_ok=True)
        libc.mount_tmpfs(str(directory), "mode=1777" if directory.name == "tmp" else "mode=755")
    for path, source in sorted(sources.items()):
        path.mkdir(parents=True, exist_ok=True)
        libc.mount(f"/proc/self/fd/{source}", str(path), flags=libc.MS_BIND | libc.MS_REC)


def main(etc: str, hidden: str, kept: str) -> None:
    os.umask(0o022)
    libc.unshare(libc.CLONE_NEWNS)
    libc.mount("none", "/", flags=libc.MS_PRIVATE | libc.MS_REC)
    for file in Path(etc).iterdir():
        libc.mount(str(file), f"/etc/{file.name}", flags=libc.MS_BIND)
    hide(set(map(Path, hidden.split(":"))), set(map(Path, kept.split(":"))))
    os.write(1, b"ready\n")
    sys.stdin.read()


if __name__ == "__main__":
    main(*sys.argv[1:])
