"""Output of containers as the Engine API sends it: frames with 1 byte for the stream, 3 zeros, 4 for the length, and text."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from typing import Final, Protocol

_HEAD: Final = struct.Struct(">BxxxL")
_STREAMS: Final = {0: "stdin", 1: "stdout", 2: "stderr"}
_NUMBERS: Final = {name: number for number, name in _STREAMS.items()}


class Reader(Protocol):
    """A stream of bytes."""

    async def readexactly(self, n: int) -> bytes:
        """Return that many bytes; raise IncompleteReadError at the end."""

    async def readline(self) -> bytes:
        """Return a line; empty at the end."""


def frame(stream: str, data: bytes) -> bytes:
    """Return output of a stream (``stdout`` or ``stderr``) as a frame."""
    return _HEAD.pack(_NUMBERS[stream], len(data)) + data


async def read_log(content: Reader, *, tty: bool) -> AsyncIterator[tuple[str, bytes]]:
    """Yield stream and text of each line. With a terminal, there are no frames and only one stream."""
    if tty:
        while line := await content.readline():
            yield "stdout", line
        return
    while True:
        try:
            number, length = _HEAD.unpack(await content.readexactly(_HEAD.size))
            yield _STREAMS.get(number, "stdout"), await content.readexactly(length)
        except asyncio.IncompleteReadError:
            return
