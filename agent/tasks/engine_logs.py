"""Parses a container's log as an engine sends it: ``TIME [ATTRIBUTES] TEXT`` for each line."""

from __future__ import annotations

import re
from collections.abc import AsyncIterable, AsyncIterator, Iterable
from datetime import datetime
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

from agent.runtime.logs import LogLine
from swarm.docker.frames import split_frames
from swarm.errors import HostError

MAX_LINE: Final = 1 << 20
"""Maximum number of bytes of terminal output to buffer while waiting for a line break."""

PART_BYTES: Final = 16 << 10
"""Size of the parts into which Docker splits long log lines."""

_TIME: Final = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d) ")
"""Matches the timestamp of a log line. Docker uses UTC, and Podman the host's time zone."""


async def read_lines(
    chunks: AsyncIterable[bytes], *, tty: bool, details: bool
) -> AsyncIterator[list[LogLine]]:
    """Parse an engine's log stream, and yield the lines that each chunk completes.

    With a terminal, the stream has no frames and no separate stderr. A line without a timestamp,
    such as an error from the engine, inherits that of the previous line.
    """
    rest = b""
    parser = _Parser(details=details)
    async for chunk in chunks:
        frames, rest = _split_lines(rest + chunk) if tty else split_frames(rest + chunk)
        if frames:
            yield parser.parse(frames)
    if tty and rest:
        yield parser.parse([("stdout", rest)])


def _split_lines(data: bytes) -> tuple[list[tuple[str, bytes]], bytes]:
    *lines, rest = data.split(b"\n")
    messages = []
    for line in lines:
        messages += _parts(line + b"\n")
    *complete, rest = _parts(rest)
    if len(rest) > MAX_LINE:
        complete = [*complete, rest]
        rest = b""
    return [("stdout", message) for message in (*messages, *complete)], rest


def _parts(line: bytes) -> list[bytes]:
    """Split a long line into the parts that Docker stored, which all repeat its timestamp."""
    if len(line) <= PART_BYTES:
        return [line]
    match = _TIME.match(line)
    if match is None:
        return [line]
    timestamp = match.group()
    return [timestamp + part for part in line.removeprefix(timestamp).split(timestamp)]


class _Parser:
    """Parses consecutive log lines, reusing the previous line's prefix where possible.

    In a busy log, most prefixes differ only in their nanoseconds, which are bytes 20 to 28.
    """

    def __init__(self, *, details: bool) -> None:
        self._details = details
        self._last = LogLine("stdout", 0, 0, b"")
        self._before = self._after = b""  # the last prefix, before and after its nanoseconds

    def parse(self, frames: Iterable[tuple[str, bytes]]) -> list[LogLine]:
        lines = []
        for stream, line in frames:
            end = 29 + len(self._after)
            digits = line[20:29]
            last = self._last
            if line[:20] == self._before and line[29:end] == self._after and digits.isdigit():
                last = LogLine(stream, last.seconds, int(digits), line[end:], last.attributes)
            else:
                last = self._parse_fully(stream, line)
            self._last = last
            lines.append(last)
        return lines

    def _parse_fully(self, stream: str, line: bytes) -> LogLine:
        match = _TIME.match(line)
        self._before = b""
        if match is None:
            return LogLine(stream, self._last.seconds, self._last.nanos, line)
        second, fraction, zone = match.groups(b"")
        attributes = b""
        text = line[match.end() :]
        if self._details:
            attributes, _, text = text.partition(b" ")
        if len(fraction) == 9 and text:
            self._before, self._after = line[:20], line[29 : -len(text)]
        nanos = int(fraction.ljust(9, b"0"))
        return LogLine(stream, _epoch(second + zone), nanos, text, _attributes(attributes))


@lru_cache(maxsize=64)
def _epoch(time: bytes) -> int:
    try:
        return int(datetime.fromisoformat(time.decode()).timestamp())
    except ValueError as error:
        raise HostError(f"the engine wrote a log line with an invalid time: {time!r}") from error


@lru_cache(maxsize=64)
def _attributes(text: bytes) -> tuple[tuple[str, str], ...]:
    return tuple(parse_qsl(text.decode(errors="replace"), keep_blank_values=True, separator=","))
