"""A container's log, as ``conmon`` writes it: one line per chunk of output.

``2026-12-17T09:11:28.961073831+00:00 stdout F text``; ``F`` is a full line, and after ``P`` the line
break does not belong to the output.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import BinaryIO

from swarm.errors import HostError


@dataclass(frozen=True, slots=True, kw_only=True)
class LogEntry:
    stream: str
    """``"stdout"`` or ``"stderr"``."""
    at: float
    """Seconds since the epoch."""
    data: bytes


class LogReader:
    """Reads a log from its beginning. When conmon empties a full log, reading continues with the new one."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: BinaryIO | None = None
        self._rest = b""

    def read(self) -> list[LogEntry]:
        """Return the complete lines written since the last call.

        Raises:
            HostError: the log is damaged.
        """
        found: list[LogEntry] = []
        while True:
            if self._file is not None:
                *lines, self._rest = (self._rest + self._file.read()).split(b"\n")
                found += [parse_line(line) for line in lines]
            try:
                current = self._path.open("rb")
            except FileNotFoundError:
                return found
            if self._file is not None and _inode(current) == _inode(self._file):
                current.close()
                return found
            self.close()
            self._file, self._rest = current, b""

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def parse_line(line: bytes) -> LogEntry:
    try:
        time, stream, tag, text = line.split(b" ", 3)
        # datetime knows microseconds; conmon writes nanoseconds.
        at = datetime.fromisoformat(time[:26].decode() + time[29:].decode()).timestamp()
    except ValueError as error:
        raise HostError(f"damaged container log: {line!r:.80}") from error
    return LogEntry(stream=stream.decode(), at=at, data=text if tag == b"P" else text + b"\n")


def _inode(file: BinaryIO) -> int:
    return Path(f"/proc/self/fd/{file.fileno()}").stat().st_ino
