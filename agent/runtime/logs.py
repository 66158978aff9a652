"""Reads container logs in the format that ``conmon`` writes.

Each chunk of output is one line, such as ``2026-12-17T09:11:28.961073831+00:00 stdout F text``. The
tag ``F`` marks a full line. ``P`` marks a partial one, whose line break is not part of the output.
"""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path
from typing import BinaryIO, NamedTuple

from swarm.errors import HostError


class LogLine(NamedTuple):
    """A line of output.

    Attributes:
        stream: ``stdout`` or ``stderr``.
        seconds: the line's timestamp, in whole seconds since the epoch.
        nanos: nanoseconds within that second.
        attributes: the extra attributes from an engine's log driver, by name.
    """

    stream: str
    seconds: int
    nanos: int
    data: bytes
    attributes: tuple[tuple[str, str], ...] = ()


class LogReader:
    """Reads a container's log incrementally, and follows it when conmon starts a new file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: BinaryIO | None = None
        self._rest = b""

    def read(self) -> list[LogLine]:
        """Return the complete lines written since the last call.

        Raises:
            HostError: the log is damaged.
        """
        entries: list[LogLine] = []
        while True:
            if self._file is not None:
                *lines, self._rest = (self._rest + self._file.read()).split(b"\n")
                entries += [parse_line(line) for line in lines]
            try:
                current = self._path.open("rb")
            except FileNotFoundError:
                return entries
            if self._file is not None and os.path.sameopenfile(
                current.fileno(), self._file.fileno()
            ):
                current.close()
                return entries
            self.close()
            self._file = current
            self._rest = b""

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def parse_line(line: bytes) -> LogLine:
    try:
        time, stream, tag, text = line.split(b" ", 3)
        date_time = time[:19]
        nanos = time[20:29]
        zone = time[29:]
        seconds = int(datetime.fromisoformat((date_time + zone).decode()).timestamp())
        if tag != b"P":
            text += b"\n"
        return LogLine(stream.decode(), seconds, int(nanos), text)
    except ValueError as error:
        raise HostError(f"damaged container log: {line!r:.80}") from error
