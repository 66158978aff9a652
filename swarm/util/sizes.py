"""Parses and formats numbers of bytes, as Docker does."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from swarm.errors import InvalidArgumentError

MAX_SIZE: Final = (1 << 63) - 1
"""The largest size that the fields of a spec can hold, in bytes."""

_PREFIXES: Final = ("", "k", "m", "g", "t", "p")
_SIZE: Final = r"([0-9]{1,19})(?:\.([0-9]{0,30}))? ?(?:([kmgtp])i?)?b?"


def parse_size(text: str) -> int:
    """Return the bytes of a size such as ``512``, ``1.5g``, ``1gb`` or ``1GiB``.

    Every unit is a power of 1024.

    Raises:
        InvalidArgumentError: the text is not a size, or exceeds :data:`MAX_SIZE`.
    """
    match = re.fullmatch(_SIZE, text, re.ASCII | re.IGNORECASE)
    if match is None:
        raise InvalidArgumentError(f"{text[:64]!r} is not a size such as 512m or 1.5g")
    whole, fraction, prefix = match.groups(default="")
    unit = 1 << (10 * _PREFIXES.index(prefix.lower()))
    size: int = int(whole + fraction) * unit // 10 ** len(fraction)
    if size > MAX_SIZE:
        raise InvalidArgumentError(f"{text!r} is too large: give a size below 8192p")
    return size


def show_size(size: float) -> str:
    """Format bytes in powers of 1000, as ``docker images`` does: ``49.2MB``."""
    return _show(size, 1000, ("B", "kB", "MB", "GB", "TB", "PB"), digits=3)


def show_binary_size(size: float) -> str:
    """Format bytes in powers of 1024, as ``docker stats`` does for memory: ``46.92MiB``."""
    return _show(size, 1024, ("B", "KiB", "MiB", "GiB", "TiB", "PiB"), digits=4)


def _show(size: float, base: int, units: Sequence[str], *, digits: int) -> str:
    for unit in units:
        rounded = float(f"{size:.{digits}g}")
        if rounded < base or unit == units[-1]:
            break
        size /= base
    return f"{rounded:g}{unit}"
