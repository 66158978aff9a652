"""Parsers for boolean and duration values in labels."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from swarm.errors import InvalidArgumentError

_BOOLEANS: Final = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}
"""Accepted spellings of booleans, from YAML 1.1 and Go's ``strconv.ParseBool``."""

_SECONDS: Final = {"h": 3600, "m": 60, "s": 1, "ms": 0.001}
_TERM: Final = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(h|ms|m|s)"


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


def parse_duration(key: str, value: str) -> int:
    """Return a positive duration in nanoseconds, or raise InvalidArgumentError."""
    terms = re.findall(_TERM, value) if re.fullmatch(f"(?:{_TERM}){{1,4}}", value) else []
    duration = round(sum(float(number) * _SECONDS[unit] for number, unit in terms) * 1e9)
    if not duration:
        raise InvalidArgumentError(
            f"label {key} must be a positive duration such as 90s or 1h30m, not {value[:40]!r}"
        )
    return duration
