"""What is known about the source of a bind mount, on the user's machine and on the server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from swarm.docker.file_archive import Entry


class Owner(NamedTuple):
    """The IDs of a file's user and group."""

    uid: int
    gid: int


class Difference(NamedTuple):
    """A file that both machines have with different contents, and when the server's has changed."""

    path: str
    changed_at: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Tree:
    """A path on the machine that has the Compose file.

    Attributes:
        has_content: whether it is a file, or holds more than placeholders such as ``.gitkeep``.
        entries: its files, if they were asked for and can travel.
        obstacle: why they cannot.
        owner: the owner of the first private file that does not belong to the deploying user.
        left_out: the names that were skipped, because they differ between two checkouts.
    """

    exists: bool = False
    is_file: bool = False
    has_content: bool = False
    entries: Sequence[Entry] = field(default=(), repr=False)
    obstacle: str = ""
    owner: Owner | None = None
    left_out: frozenset[str] = frozenset()


class Presence(StrEnum):
    """Whether a path exists on the server. ``UNKNOWN`` means that the login may not look."""

    PRESENT = "present"
    MISSING = "missing"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """A path on the server.

    Attributes:
        has_content: as for a :class:`Tree`.
        extra: a file in it that the user's copy lacks, if they were compared.
        differs: whether that copy has a file that the server lacks, or has with other content.
        difference: the latest of the files with other content.
    """

    presence: Presence
    is_directory: bool = False
    has_content: bool = False
    extra: str = ""
    differs: bool = False
    difference: Difference | None = None
