"""Maps container UIDs and GIDs to host IDs when Docker runs with ``userns-remap``.

Source: subuid(5); moby ``daemon/daemon_unix.go``, ``setupDaemonRoot``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.errors import HostError, InvalidArgumentError


@dataclass(frozen=True, slots=True)
class IdMap:
    """A mapping from container UIDs or GIDs to host IDs.

    ``ranges`` lists (first host ID, count) pairs, which cover consecutive container IDs from 0.
    """

    ranges: tuple[tuple[int, int], ...] = ((0, 2**32 - 1),)

    def on_host(self, inside: int) -> int:
        offset = inside
        for first, count in self.ranges:
            if offset < count:
                return first + offset
            offset -= count
        raise InvalidArgumentError(
            f"the id {inside} does not exist in this node's containers, "
            f"which have {inside - offset} ids"
        )


def id_maps(info: Mapping[str, Any], root: Path) -> tuple[IdMap, IdMap]:
    """Return Docker's UID and GID mappings, given its ``/info`` response and root directory."""
    if "name=userns" not in (info.get("SecurityOptions") or ()):
        return IdMap(), IdMap()
    # The remapped root's IDs appear only in the name of Docker's data directory.
    match = re.search(r"/(\d+)\.(\d+)$", info.get("DockerRootDir", ""))
    if match is None:
        raise HostError("Docker runs with userns-remap, but does not report which ids it uses")
    uid, gid = match.groups()
    return _read(root / "etc/subuid", int(uid)), _read(root / "etc/subgid", int(gid))


def _read(path: Path, first: int) -> IdMap:
    """Read a subuid or subgid file, returning the ranges of the user who owns ID ``first``."""
    try:
        lines = re.findall(
            r"(?m)^[ \t]*([^#:\s]+):(\d+):(\d+)\s*$", path.read_text(errors="replace")
        )
    except OSError as error:
        raise HostError(f"cannot read {path}, which userns-remap uses: {error.strerror}") from error
    owner = next((name for name, start, _ in lines if int(start) == first), None)
    if owner is None:
        raise HostError(f"{path} lacks the range from {first} that Docker uses: restart Docker")
    ranges = [(int(start), int(count)) for name, start, count in lines if name == owner]
    first_listed, _ = ranges[0]
    if first_listed != first:
        ranges.sort()  # Older engines sort the ranges.
    return IdMap(tuple(ranges))
