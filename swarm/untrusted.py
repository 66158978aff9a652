"""Parses untrusted JSON."""

from __future__ import annotations

import json
from typing import Any


def json_untrusted(data: str | bytes | bytearray) -> Any:
    """Parse JSON.

    Raises:
        ValueError: it is malformed, is nested too deeply, or contains an unpaired surrogate. Python accepts those, but
            protobuf, files and the kernel do not.
    """
    try:
        value = json.loads(data)
        json.dumps(value, ensure_ascii=False).encode()
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except UnicodeEncodeError:
        raise ValueError("a string is not valid Unicode") from None
    return value
