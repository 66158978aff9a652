"""Finds the end of a response body from a trusted server.

The state is plain JSON, so that another process can continue in the middle of a body. Chunks are
skipped instead of being decoded with h11, because a log has one for every line.
"""

from __future__ import annotations

from typing import Literal, TypedDict


class Body(TypedDict):
    """The position in a body.

    Attributes:
        to_skip: the number of bytes that remain of the body or of the current chunk.
        then: what follows these bytes.
        partial_line: the beginning of a chunk's size or of a trailer, decoded as Latin-1.
    """

    to_skip: int
    then: Literal["chunk", "trailer", "end"]
    partial_line: str


def fixed_body(length: int) -> Body:
    return Body(to_skip=length, then="end", partial_line="")


def chunked_body() -> Body:
    return Body(to_skip=0, then="chunk", partial_line="")


def is_complete(body: Body) -> bool:
    return body["then"] == "end" and not body["to_skip"]


def advance(body: Body, data: bytes) -> None:
    """Move the position past ``data``."""
    data = body["partial_line"].encode("latin-1") + data
    position = body["to_skip"]
    while body["then"] != "end" and (end := data.find(b"\r\n", position)) >= 0:
        line = data[position:end]
        position = end + 2
        if body["then"] == "trailer":
            body["then"] = "trailer" if line else "end"
        elif size := int(line.partition(b";")[0], 16):
            position += size + 2
        else:
            body["then"] = "trailer"
    body["partial_line"] = data[position:].decode("latin-1")
    body["to_skip"] = max(position - len(data), 0)
