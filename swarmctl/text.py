"""Helpers for text that users read."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

MAX_LISTED: Final = 5


def printable(text: str) -> str:
    """Replace control characters with ``?``, so that untrusted text cannot affect the terminal."""
    return "".join(character if character.isprintable() else "?" for character in text)


def listed(names: Iterable[str]) -> str:
    """Format names as a sorted list, abbreviating a long one with "and N more"."""
    ordered = sorted(names, key=natural)
    more = f" and {len(ordered) - MAX_LISTED} more" if len(ordered) > MAX_LISTED else ""
    return ", ".join(ordered[:MAX_LISTED]) + more


def go_time(text: str) -> str:
    """Convert a UTC timestamp from Docker's JSON to the format that Go templates print."""
    return text.replace("T", " ").replace("Z", " +0000 UTC")


def natural(text: str) -> list[tuple[int, int | str, int]]:
    """Return a sort key that puts ``w2`` before ``w10``, as docker does."""
    return [
        (0, int(part), len(part)) if part.isdecimal() else (1, part, 0)
        for part in re.split(r"(\d{1,64})", text)  # int() refuses thousands of digits
        if part
    ]
