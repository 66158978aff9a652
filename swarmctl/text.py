"""Helpers for text that users read."""

from __future__ import annotations

import re


def printable(text: str) -> str:
    """Replace control characters, with which another node could change the terminal."""
    return "".join(each if each.isprintable() else "?" for each in text)


def natural(text: str) -> list[tuple[int, int | str]]:
    """Return a sort key that puts ``w2`` before ``w10``."""
    return [
        (0, int(part)) if part.isdigit() else (1, part.lower())
        for part in re.split(r"(\d+)", text)
        if part
    ]
