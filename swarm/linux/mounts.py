"""Reads the mount table, in the format of proc_pid_mountinfo(5)."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import NamedTuple


class MountEntry(NamedTuple):
    """An entry of the mount table. ``options`` has per-mount options, not superblock options."""

    path: Path
    options: frozenset[str]
    device: int
    file_system: str


def read_mounts(process: int | str = "thread-self") -> list[MountEntry]:
    """Return the mounts of a process, including those hidden by later mounts. Raises OSError."""
    entries = []
    for line in Path(f"/proc/{process}/mountinfo").read_bytes().split(b"\n")[:-1]:
        fields = os.fsdecode(line).split(" ")
        _id, _parent, device, _root, escaped_path, options, *rest = fields
        major, minor = device.split(":")
        path = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), escaped_path)
        entries.append(
            MountEntry(
                path=Path(path),
                options=frozenset(options.split(",")),
                device=os.makedev(int(major), int(minor)),
                file_system=rest[rest.index("-") + 1],
            )
        )
    return entries


def is_on_tmpfs(path: Path) -> bool:
    device = path.stat().st_dev
    return any(mount.device == device and mount.file_system == "tmpfs" for mount in read_mounts())
