"""Parses a container's log as an engine sends it: ``TIME [ATTRIBUTES] TEXT`` for each line."""

from __future__ import annotations

import re
from collections.abc import AsyncIterable, AsyncIterator
from datetime import datetime
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

from agent.tasks.container import LogLine
from swarm.docker.frames import split_frames
from swarm.errors import HostError

MAX_LINE: Final = 1 << 20
"""Bytes of a terminal's output without a line break after which they are passed on anyway."""

_TIME: Final = re.compile(rb"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.(\d{1,9}))?(Z|[+-]\d\d:\d\d) ")
"""Docker writes UTC, and Podman the host's time zone."""


async def read_lines(
    chunks: AsyncIterable[bytes], *, tty: bool, details: bool
) -> AsyncIterator[list[LogLine]]:
    """Yield the lines that each chunk completes. With a terminal, there are no frames and only one stream.

    A line without a time, such as an error of the engine, has that of the line before it.
    """
    rest, last = b"", LogLine("stdout", 0, 0, b"")
    async for chunk in chunks:
        frames, rest = (_split_lines if tty else split_frames)(rest + chunk)
        lines = [last := _parse(*frame, last, details=details) for frame in frames]
        if lines:
            yield lines
    if tty and rest:
        yield [_parse("stdout", rest, last, details=details)]


def _split_lines(data: bytes) -> tuple[list[tuple[str, bytes]], bytes]:
    *lines, rest = data.split(b"\n")
    frames = [("stdout", line + b"\n") for line in lines]
    return ([*frames, ("stdout", rest)], b"") if len(rest) > MAX_LINE else (frames, rest)


def _parse(stream: str, line: bytes, previous: LogLine, *, details: bool) -> LogLine:
    match = _TIME.match(line)
    if match is None:
        return LogLine(stream, previous.seconds, previous.nanos, line)
    second, fraction, zone = match.groups(b"")
    attributes, text = b"", line[match.end() :]
    if details:
        attributes, _, text = text.partition(b" ")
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
