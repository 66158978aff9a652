"""Parsers for boolean and duration values in labels."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Final

from swarm.errors import InvalidArgumentError
from swarm.util.durations import parse_duration

_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}
"""Accepted spellings of booleans, from YAML 1.1 and Go's ``strconv.ParseBool``."""


def boolean_of(labels: Mapping[str, str], key: str) -> bool | None:
    """Return the value of a boolean label; None if it is missing or invalid."""
    return _BOOLEANS.get(labels.get(key, "").strip().lower())


def is_on(labels: Mapping[str, str], key: str) -> bool:
    return boolean_of(labels, key) is True


def parse_boolean(key: str, value: str) -> bool:
    """Return the value of a boolean label, or raise InvalidArgumentError."""
    parsed = boolean_of({key: value}, key)
    if parsed is None:
        raise InvalidArgumentError(f"label {key} must be true or false, not {value[:40]!r}")
    return parsed


def parse_time_limit(key: str, value: str) -> int:
    """Return a label's positive duration in nanoseconds, or raise InvalidArgumentError."""
    with contextlib.suppress(InvalidArgumentError):
        if (duration := parse_duration(value)) > 0:
            return duration
    raise InvalidArgumentError(
        f"label {key} must be a positive duration such as 90s or 1h30m, not {value[:40]!r}"
    )
