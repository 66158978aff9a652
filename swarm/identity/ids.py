"""Generates random IDs for nodes, clusters, networks, services and tasks."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Final

ID_LENGTH: Final = 25
DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"


def base36(number: int, width: int = 0) -> str:
    """Return a non-negative number in base 36, padded with zeros on the left."""
    digits: list[str] = []
    while number:
        number, digit = divmod(number, 36)
        digits.append(DIGITS[digit])
    return "".join(reversed(digits)).rjust(max(width, 1), "0")


def new_id(entropy: Callable[[int], bytes] = secrets.token_bytes) -> str:
    """Return a new random id: 25 characters of ``[0-9a-z]``, about 129 bits of entropy.

    Setting the top bit gives every number 27 digits. The first digit is then hardly random and is
    dropped, and so is the last.

    Source: SwarmKit ``identity/randomid.go``.
    """
    raw = bytearray(entropy(17))
    raw[0] |= 0x80
    return base36(int.from_bytes(raw, "big"))[1 : 1 + ID_LENGTH]
