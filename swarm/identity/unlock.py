"""Generates, formats and parses the keys that unlock autolocked managers.

A key has 32 bytes, and is written as ``SWMKEY-1-`` followed by unpadded base64.

Source: SwarmKit ``manager/encryption``.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Callable
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.util.text import unwrap

KEY_BYTES: Final = 32
PREFIX: Final = "SWMKEY-1-"


def new_unlock_key(entropy: Callable[[int], bytes] = secrets.token_bytes) -> bytes:
    return entropy(KEY_BYTES)


def format_unlock_key(key: bytes) -> str:
    return PREFIX + base64.b64encode(key).decode("ascii").rstrip("=")


def parse_unlock_key(text: str) -> bytes:
    """Parse an unlock key; quotes, white space and invisible characters are ignored.

    Raises:
        InvalidArgumentError: the text is not an unlock key.
    """
    text = unwrap(text)
    try:
        key = base64.b64decode(text.removeprefix(PREFIX) + "=", validate=True)
    except ValueError:
        key = b""
    if len(key) != KEY_BYTES or format_unlock_key(key) != text:
        raise InvalidArgumentError(
            f"invalid key string: an unlock key is {PREFIX} and 43 characters; was it cut off?"
        )
    return key
