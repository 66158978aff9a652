"""Marks loaded BPF programs, so that the next agent can tell whether they are still right.

A stamp is a digest in the map ``stamps``, which is bound to a program. So it disappears with that
program, whoever replaces it.
"""

from __future__ import annotations

import enum
import hashlib
import struct
from collections.abc import Mapping
from typing import Final

from agent.fastpath import libbpf

MAP: Final = "stamps"


class Stamp(enum.Enum):
    """The keys of the map, which ``cache.h`` defines.

    Attributes:
        BUILD: identifies the release and its object files, and so the layout of the other maps.
        SETUP: identifies a router's programs with their interfaces, settings and shared maps.
    """

    BUILD = struct.pack("=I", 0)
    SETUP = struct.pack("=I", 1)

    def write(self, programs: libbpf.Programs, value: bytes) -> None:
        libbpf.update(programs.map(MAP), self.value, value)

    def matches(self, maps: Mapping[str, int], value: bytes) -> bool:
        """Return whether this stamp has the given value in a program's maps."""
        return MAP in maps and libbpf.lookup(maps[MAP], self.value, len(value)) == value


def digest(*parts: bytes) -> bytes:
    """Return the value of a stamp."""
    return hashlib.sha256(b"".join(parts)).digest()
