"""Times as Docker's API writes them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final

NO_TIME: Final = "0001-01-01T00:00:00Z"

_EPOCH: Final = datetime.fromtimestamp(0, UTC)


def format_second(seconds: int) -> str:
    """Return a Unix time in UTC, without a zone. Clients can only parse the years 1 to 9999."""
    try:
        return (_EPOCH + timedelta(seconds=seconds)).isoformat().removesuffix("+00:00")
    except OverflowError:
        return NO_TIME.removesuffix("Z")


def rfc3339(nanoseconds: int | None) -> str:
    """Return a time in UTC, without trailing zeros."""
    if nanoseconds is None:
        return NO_TIME
    seconds, fraction = divmod(nanoseconds, 10**9)
    return f"{format_second(seconds)}.{fraction:09d}".rstrip("0").rstrip(".") + "Z"
