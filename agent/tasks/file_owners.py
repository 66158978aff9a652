"""Finds out who runs a container's command, so that its private files can be given to that user.

The user may be the image's, and only the image's ``passwd`` and ``group`` files define names.
"""

from __future__ import annotations

import io
import posixpath
import tarfile
from collections.abc import Sequence
from typing import Final, NamedTuple

from agent.engines.adapter import Adapter
from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.client import EngineError

MAX_TABLE: Final = 4 << 20
"""Bytes of an image's ``passwd`` or ``group`` file that are read."""
MAX_LINKS: Final = 8
"""Number of symbolic links that are followed to such a file."""

_NOT_FOUND: Final = 404


class Reader(NamedTuple):
    """The IDs with which a container's command opens files."""

    uid: int
    gids: frozenset[int]


async def find_reader(
    engine: Adapter, container_id: str, spec: specs_pb2.ContainerSpec
) -> Reader | None:
    """Return who runs a created container, or None if that user is unknown or can read any file."""
    description = await engine.api.call("GET", f"/containers/{container_id}/json")
    passwd = await _read(engine, container_id, "/etc/passwd")
    group = await _read(engine, container_id, "/etc/group")
    reader = reader_of(description["Config"].get("User") or "", spec.groups, passwd, group)
    return None if reader and reader.uid == 0 and _overrides_modes(spec) else reader


def reader_of(user: str, added: Sequence[str], passwd: str, group: str) -> Reader | None:
    """Resolve ``NAME|UID[:GROUP|GID]`` and some added groups. Return None for an unknown user."""
    name, _, primary = user.partition(":")
    groups = _rows(group)
    account = _find(_rows(passwd), name or "0")
    uid = _number(account[2] if account else name or "0")
    if uid is None:
        return None
    wanted = [*added, primary or (account[3] if account else "0")]
    if account and not primary:
        wanted += [row[2] for row in groups if account[0] in row[3].split(",")]
    numbers = (_number(row[2] if (row := _find(groups, text)) else text) for text in wanted)
    return Reader(uid, frozenset(gid for gid in numbers if gid is not None))


def _overrides_modes(spec: specs_pb2.ContainerSpec) -> bool:
    """Return whether root keeps ``DAC_OVERRIDE``, which containers have by default."""
    added = {name.upper().removeprefix("CAP_") for name in spec.capability_add}
    dropped = {name.upper().removeprefix("CAP_") for name in spec.capability_drop}
    return "DAC_OVERRIDE" in added or dropped.isdisjoint({"ALL", "DAC_OVERRIDE"})


def _rows(table: str) -> list[list[str]]:
    return [[*line.strip().split(":"), "", "", ""] for line in table.split("\n")]


def _find(rows: Sequence[list[str]], text: str) -> list[str] | None:
    column = 0 if _number(text) is None else 2
    return next((row for row in rows if row[column] == text), None)


def _number(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 10 else None


async def _read(engine: Adapter, container_id: str, path: str) -> str:
    """Return the text of a container's file, or an empty string if it has no such file."""
    for _ in range(MAX_LINKS):
        content = b""
        url = f"/containers/{container_id}/archive"
        try:
            async with engine.api.stream("GET", url, query={"path": path}) as stream:
                while len(content) < MAX_TABLE and (chunk := await stream.read(MAX_TABLE)):
                    content += chunk
            with tarfile.open(fileobj=io.BytesIO(content), mode="r:") as archive:
                member = archive.next()
        except tarfile.TarError:
            break
        except EngineError as error:
            if error.code != _NOT_FOUND:
                raise
            break
        if member is None:
            break
        if not member.issym():
            return content[member.offset_data :][: member.size].decode(errors="replace")
        path = posixpath.join(posixpath.dirname(path), member.linkname)
    return ""
