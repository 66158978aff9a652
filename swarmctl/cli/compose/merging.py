"""Puts the log lines of many tasks into the order of time. This module knows no daemon."""

from __future__ import annotations

import contextlib
import heapq
import marshal
from collections.abc import Iterator
from typing import Final, NamedTuple

MAX_HELD_BYTES: Final = 32 << 20
"""Memory for lines that wait to be sorted. Further ones go to temporary files."""

MAX_LINE: Final = 1 << 20
"""Length beyond which the parts of a line are no longer joined."""

_LINE_OVERHEAD: Final = 300


class Line(NamedTuple):
    """A log line, or a part of one. ``time`` has a fixed width, and so sorts as a string."""

    time: bytes
    task_id: bytes
    stream: int
    text: bytes


_Entry = tuple[bytes, int, bytes, bytes, int, bytes]
"""A line, preceded by its sort key: the latest time of its task, and a serial number."""


class Sorter:
    """Collects lines, and returns them by time. The lines of one task keep their order."""

    def __init__(self) -> None:
        self.latest: dict[bytes, bytes] = {}
        """The latest time that each task has logged."""
        self._parts: dict[tuple[bytes, int], Line] = {}
        self._held: list[_Entry] = []
        self._held_bytes = 0
        self._count = 0
        self._runs: list[Iterator[_Entry]] = []

    def add(self, line: Line) -> None:
        key = line.task_id, line.stream
        self.latest[line.task_id] = max(line.time, self.latest.get(line.task_id, b""))
        if start := self._parts.pop(key, None):
            line = start._replace(text=start.text + line.text)
        if line.text.endswith(b"\n") or len(line.text) >= MAX_LINE:
            self._hold(line)
        else:  # Engines split long lines.
            self._parts[key] = line

    def end_lines(self) -> None:
        """Stop waiting for the rest of the lines that have no line break."""
        for line in self._parts.values():
            self._hold(line)
        self._parts.clear()

    def take(self) -> Iterator[Line]:
        """Remove and return the complete lines."""
        entries = heapq.merge(*self._runs, self._take_held())
        self._runs = []
        return (Line(*entry[2:]) for entry in entries)

    def _hold(self, line: Line) -> None:
        self._count += 1
        self._held.append((self.latest[line.task_id], self._count, *line))
        self._held_bytes += len(line.text) + _LINE_OVERHEAD
        if self._held_bytes > MAX_HELD_BYTES:
            self._runs.append(_spooled(self._take_held()))

    def _take_held(self) -> list[_Entry]:
        held, self._held, self._held_bytes = self._held, [], 0
        return sorted(held)


def _spooled(entries: list[_Entry]) -> Iterator[_Entry]:
    """Move entries to a temporary file, and return an iterator that reads them back."""
    import tempfile  # slow to import

    file = tempfile.TemporaryFile()  # noqa: SIM115  # closed by read()
    file.writelines(map(marshal.dumps, entries))
    file.seek(0)

    def read() -> Iterator[_Entry]:
        with file, contextlib.suppress(EOFError):
            while True:
                yield marshal.load(file)  # noqa: S302  # our own data

    return read()
