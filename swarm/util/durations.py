"""Units of time in nanoseconds, and the parser of durations."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from swarm.errors import InvalidArgumentError

MILLISECOND: Final = 1_000_000
SECOND: Final = 1000 * MILLISECOND
MINUTE: Final = 60 * SECOND
HOUR: Final = 60 * MINUTE
DAY: Final = 24 * HOUR

UNITS: Final[Mapping[str, int]] = {
    "ns": 1,
    "us": 1000,
    "\u00b5s": 1000,  # the micro sign
    "\u03bcs": 1000,  # the Greek letter
    "ms": MILLISECOND,
    "s": SECOND,
    "m": MINUTE,
    "h": HOUR,
}
"""The units that Go knows."""

_TERM: Final = r"(?=\.?[0-9])([0-9]{0,19})(?:\.([0-9]{0,30}))?([^0-9.]{1,2})(?![^0-9.])"


def parse_duration(text: str, units: Mapping[str, int] = UNITS) -> int:
    """Return the nanoseconds of a duration such as ``1h30m``, as Go's ``time.ParseDuration`` does.

    The caller checks the range: the result may be negative, or exceed 64 bits.

    Raises:
        InvalidArgumentError: the text is not a duration.
    """
    unsigned = text[1:] if text.startswith(("+", "-")) else text
    if unsigned == "0":
        return 0
    terms = re.findall(_TERM, unsigned) if re.fullmatch(f"(?:{_TERM})+", unsigned) else []
    if not terms or any(unit not in units for _, _, unit in terms):
        raise InvalidArgumentError(f"{text[:64]!r} is not a duration such as 90s, 1h30m or 2160h")
    total = 0
    for whole, fraction, unit in terms:
        total += int(whole + fraction) * units[unit] // 10 ** len(fraction)
    return -total if text.startswith("-") else total
