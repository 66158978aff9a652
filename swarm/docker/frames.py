"""Encodes and decodes the Engine API's multiplexed stream of container output.

A frame consists of a stream number (1 byte), three zero bytes, a length (4 bytes) and the data.
"""

from __future__ import annotations

import struct
from typing import Final

_HEAD: Final = struct.Struct(">BxxxL")
_STREAMS: Final = {0: "stdin", 1: "stdout", 2: "stderr"}
_NUMBERS: Final = {name: number for number, name in _STREAMS.items()}

ERROR_STREAM: Final = 3
"""Stream number of a frame that reports a server error and ends the output."""


def frame(stream: str, data: bytes) -> bytes:
    """Encode ``stdout`` or ``stderr`` data as a frame of Docker's multiplexed stream."""
    return _HEAD.pack(_NUMBERS[stream], len(data)) + data


def error_frame(text: bytes) -> bytes:
    """Encode an error frame, which makes the Docker client fail with the message ``text``."""
    return _HEAD.pack(ERROR_STREAM, len(text)) + text


def split_frames(data: bytes) -> tuple[list[tuple[str, bytes]], bytes]:
    """Decode a buffer into (stream name, data) frames, and also return the leftover bytes."""
    frames = []
    start = 0
    while start + _HEAD.size <= len(data):
        number, length = _HEAD.unpack_from(data, start)
        end = start + _HEAD.size + length
        if end > len(data):
            break
        frames.append((_STREAMS.get(number, "stdout"), data[end - length : end]))
        start = end
    return frames, data[start:]
