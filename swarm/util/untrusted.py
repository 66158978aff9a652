"""Parses untrusted JSON."""

from __future__ import annotations

import itertools
import json
from typing import Any, Final

MAX_OBJECTS: Final = 1 << 17
"""Maximum number of objects in an untrusted JSON document.

Objects are slow to convert, and no valid spec can contain more than this.
"""


def json_untrusted(data: str | bytes | bytearray) -> Any:
    """Parse JSON from an untrusted source, limiting its complexity and rejecting bad Unicode.

    Raises:
        ValueError: it is malformed, too large or too deep, or contains an unpaired surrogate.
            Python accepts those, but protobuf, files and the kernel do not.
    """
    numbers = itertools.count(1)

    def count(item: object) -> object:
        if next(numbers) > MAX_OBJECTS:
            raise ValueError(f"it has more than {MAX_OBJECTS} objects")
        return item

    try:
        value = json.loads(data, object_hook=count)
        json.dumps(value, ensure_ascii=False).encode()
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except UnicodeEncodeError:
        raise ValueError("a string is not valid Unicode") from None
    return value
