"""Reads JSON request bodies by the rules of Go's decoder, which dockerd uses."""

from __future__ import annotations

import base64
import itertools
import json
import re
from collections.abc import Iterable
from typing import Any, Final

from swarm.util.untrusted import MAX_OBJECTS

_SURROGATE: Final = re.compile("[\ud800-\udfff]")


def parse_untrusted(data: bytes) -> Any:
    """Parse a request body. Invalid Unicode is replaced, and repeated keys are merged.

    Raises:
        ValueError: it is malformed, too large or too deep.
    """
    numbers = itertools.count(1)

    def build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if next(numbers) > MAX_OBJECTS:
            raise ValueError(f"it has more than {MAX_OBJECTS} objects")
        return merge_pairs(pairs)

    if b"\0" in data:
        raise ValueError("it has NUL characters, as UTF-16 does: send it as UTF-8")
    text = data.decode("utf-8-sig", "surrogateescape").lstrip()
    try:
        value, end = json.JSONDecoder(object_pairs_hook=build_object).raw_decode(text)
        cleaned, replacements = _SURROGATE.subn("\ufffd", json.dumps(value, ensure_ascii=False))
        if replacements:
            value = json.loads(cleaned)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    rest = text[end:].strip()
    if rest and not rest.startswith(("}", "]")):  # dockerd overlooks a surplus bracket
        raise ValueError("unexpected content after JSON")
    return value


def merge_pairs(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object from pairs. Objects with one key are merged; otherwise the last wins."""
    result: dict[str, Any] = {}
    repeated: dict[str, list[tuple[str, Any]]] = {}
    for key, value in pairs:
        earlier = result.get(key)
        if isinstance(earlier, dict) and isinstance(value, dict):
            if key not in repeated:
                repeated[key] = list(earlier.items())
            repeated[key].extend(value.items())
        else:
            result[key] = value
            repeated.pop(key, None)
    for key, inner_pairs in repeated.items():
        result[key] = merge_pairs(inner_pairs)
    return result


def read_bytes(value: object) -> bytes:
    """Decode a ``[]byte``: either base64, which may have line breaks, or an array of numbers."""
    if isinstance(value, list):
        return bytes(value)
    if not isinstance(value, str):
        raise TypeError("expected base64")
    return base64.b64decode(value.replace("\r", "").replace("\n", ""), validate=True)
