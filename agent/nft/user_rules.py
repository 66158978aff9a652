"""Saves the rules that users add to a table, and restores them after a flush or reboot."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Final, NamedTuple

from agent.nft.table import Elements, Table, replace_commands
from swarm.errors import HostError
from swarm.linux.nftables import LibraryCrashError, Nftables, NftablesError
from swarm.util.disk import DISK_TIMEOUT, DiskQueue
from swarm.util.files import replace_file

_OBJECT: Final = re.compile(
    r"^(\t(\w[\w ]*) (\S+) \{\n(.*?)^\t\}\n)", re.MULTILINE | re.DOTALL | re.ASCII
)
_RULE: Final = re.compile(r"^\t\t(?!type |comment )", re.MULTILINE)


class _Object(NamedTuple):
    """A chain, set or other named object, as nft prints it."""

    text: str
    kind: str
    name: str
    body: str

    @property
    def has_rules(self) -> bool:
        return self.kind == "chain" and _RULE.search(self.body) is not None


class UserRules:
    """Saves the rules that users add to the agent's tables, as nft scripts in ``directory``."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._disk = DiskQueue()
        self._writes: dict[Path, tuple[str, Future[None]]] = {}
        """The last script for each file, and the progress of its write."""

    def write_table(
        self, nft: Nftables, table: Table, elements: Elements, first: Sequence[str] = ()
    ) -> None:
        """Write a table, restoring any lost user rules in the same transaction.

        The transaction begins with the commands ``first``.

        Raises:
            HostError: the user's part cannot be restored, so nothing was written.
        """
        try:
            present = _list(nft, table)
        except LibraryCrashError:  # The table has rules of a newer nft, so it was not wiped.
            nft.run("\n".join([*first, *replace_commands(table, elements)]))
            return
        commands = replace_commands(table, elements)
        saved = _parse(self._read(table.name)) if _is_wiped(table, present) else []
        intact = {(obj.kind, obj.name) for obj in present if obj.kind != "chain" or obj.has_rules}
        lost = [obj for obj in saved if (obj.kind, obj.name) not in intact]
        try:
            nft.run("\n".join([*first, *commands, _script(table, lost)]))
        except NftablesError as error:
            if not lost:
                raise
            raise self._unusable(table.name, str(error)) from error

    def save(self, nft: Nftables, table: Table) -> None:
        """Save the user's additions to a table, unless another program has just wiped it."""
        path = self._path(table.name)
        try:
            present = _list(nft, table)
        except LibraryCrashError as error:
            raise HostError(
                f"your rules cannot be saved, because {error}; write them with this host's nft"
            ) from error
        if path is None or _is_wiped(table, present):
            return
        script = _script(table, [obj for obj in present if _is_users(table, obj)])
        _, earlier = self._writes.get(path, ("", None))
        is_stalled = earlier is not None and (earlier.cancel() or not earlier.done())
        write = self._disk.submit(_store, path, script)
        self._writes[path] = script, write
        if not is_stalled:  # A hanging disk delays the data plane only once.
            with contextlib.suppress(TimeoutError):
                write.result(DISK_TIMEOUT)

    def _path(self, name: str) -> Path | None:
        if self._directory is None:
            return None
        _, table_name = name.split()
        return self._directory / f"{table_name}.nft"

    def _read(self, name: str) -> str:
        path = self._path(name)
        if path is None:
            return ""
        script, write = self._writes.get(path, ("", None))
        if write is not None and not write.done():
            return script
        if not path.exists():
            return ""
        try:
            script = path.read_text(errors="replace")
        except OSError as error:
            raise self._unusable(name, str(error.strerror)) from error
        if _OBJECT.sub("", script).split() != f"table {name} {{ }}".split():
            raise self._unusable(name, "it is not formatted like the output of 'nft list table'")
        return script

    def _unusable(self, name: str, reason: str) -> HostError:
        return HostError(
            f"published ports stay closed, because your rules in {self._path(name)} cannot be"
            f" restored ({reason}); correct or delete that file"
        )


def _store(path: Path, script: str) -> None:
    try:
        if not script:
            path.unlink(missing_ok=True)
        elif not path.exists() or path.read_bytes() != script.encode():
            replace_file(path, script.encode(), durable=True)
    except OSError as error:
        raise HostError(f"cannot save your rules in {path}: {error.strerror}") from error


def _parse(script: str) -> list[_Object]:
    return [_Object(*groups) for groups in _OBJECT.findall(script)]


def _list(nft: Nftables, table: Table) -> list[_Object]:
    return _parse(nft.script(table.name))


def _script(table: Table, objects: list[_Object]) -> str:
    if not objects:
        return ""
    body = "".join(obj.text for obj in objects)
    return f"table {table.name} {{\n{body}}}\n"


def _is_wiped(table: Table, present: list[_Object]) -> bool:
    """Return whether the whole table was deleted or flushed, and the user has not refilled it."""
    chains = {obj.name for obj in present if obj.kind == "chain"}
    flushed = not chains.isdisjoint(table.chains) and not any(obj.has_rules for obj in present)
    return flushed or table.user_chain not in chains


def _is_users(table: Table, obj: _Object) -> bool:
    if (obj.kind, obj.name) == ("chain", table.user_chain):
        return obj.has_rules
    own_names = table.chains if obj.kind == "chain" else table.sets
    return obj.name not in own_names
