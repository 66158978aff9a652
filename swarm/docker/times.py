"""Formats timestamps as Docker's API does."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

from swarm.util.durations import SECOND

NO_TIME: Final = "0001-01-01T00:00:00Z"

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


def format_second(seconds: int) -> str:
    """Format a Unix time as ISO 8601 in UTC, without a time zone suffix.

    Times outside the years 1 to 9999, which clients cannot parse, become Go's zero time.
    """
    try:
        return (_EPOCH + timedelta(seconds=seconds)).isoformat().removesuffix("+00:00")
    except OverflowError:
        return NO_TIME.removesuffix("Z")


def rfc3339(nanoseconds: int | None) -> str:
    """Format nanoseconds since the epoch as RFC 3339 in UTC, without trailing zeros."""
    if nanoseconds is None:
        return NO_TIME
    seconds, fraction = divmod(nanoseconds, SECOND)
    return f"{format_second(seconds)}.{fraction:09d}".rstrip("0").rstrip(".") + "Z"
