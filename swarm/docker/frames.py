"""Output of containers as the Engine API sends it: frames with 1 byte for the stream, 3 zeros, 4 for the length, and text."""

from __future__ import annotations

import struct
from typing import Final

_HEAD: Final = struct.Struct(">BxxxL")
_STREAMS: Final = {0: "stdin", 1: "stdout", 2: "stderr"}
_NUMBERS: Final = {name: number for number, name in _STREAMS.items()}

ERROR_STREAM: Final = 3
"""The stream of the server's own error, with which the output ends."""


def frame(stream: str, data: bytes) -> bytes:
    """Return output of a stream (``stdout`` or ``stderr``) as a frame."""
    return _HEAD.pack(_NUMBERS[stream], len(data)) + data


def error_frame(text: bytes) -> bytes:
    """Return the frame that makes a client fail with a text."""
    return _HEAD.pack(ERROR_STREAM, len(text)) + text


def split_frames(data: bytes) -> tuple[list[tuple[str, bytes]], bytes]:
    """Return stream and text of the complete frames in a buffer, and the rest of it."""
    frames, start = [], 0
    while start + _HEAD.size <= len(data):
        number, length = _HEAD.unpack_from(data, start)
        end = start + _HEAD.size + length
        if end > len(data):
            break
        frames.append((_STREAMS.get(number, "stdout"), data[end - length : end]))
        start = end
    return frames, data[start:]
