"""The responses that handlers return."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

JSON_TYPE: Final = "application/json"
"""The content type of JSON. Clients parse errors only if it has no parameters."""

JSON_SEQUENCE_TYPE: Final = "application/json-seq"
JSON_STREAM_TYPES: Final = ("application/jsonl", "application/x-ndjson", JSON_SEQUENCE_TYPE)
"""The formats in which a client can ask for a stream of JSON objects, in order of preference."""

Write: TypeAlias = Callable[[bytes], Awaitable[None]]


@dataclass(slots=True, kw_only=True)
class Response:
    """A response whose whole body is known."""

    status: int = 200
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamResponse:
    """A successful response whose body is sent as it is produced.

    Attributes:
        produce: writes the body. It is cancelled when the client leaves.
        follows: whether the stream waits for future data. Such a stream also ends when the client
            half-closes, as on dockerd, because that is all an SSH tunnel does when its user leaves.
        is_resumable: whether the handler can continue the stream in another process. It must keep
            what it needs for that in ``Exchange.position``.
    """

    content_type: str
    produce: Callable[[Write], Coroutine[Any, Any, None]]
    follows: bool
    is_resumable: bool = False


def answer(value: object = None, status: int = 200) -> Response:
    """Return a JSON response, or an empty one for None."""
    if value is None:
        return Response(status=status)
    body = json.dumps(value, separators=(",", ":")).encode() + b"\n"
    return Response(status=status, body=body, headers={"Content-Type": JSON_TYPE})


def answer_list(texts: Iterable[str]) -> Response:
    """Return a JSON array response built from already serialised objects."""
    return answer_text(f"[{','.join(texts)}]")


def answer_text(text: str) -> Response:
    """Return a response with already serialised JSON."""
    return Response(body=f"{text}\n".encode(), headers={"Content-Type": JSON_TYPE})
