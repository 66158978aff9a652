"""The two clocks of a manager; tests replace them."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class Clock:
    """Wall-clock time for display and certificates, monotonic time for deadlines; both in nanoseconds."""

    wall: Callable[[], int] = time.time_ns
    monotonic: Callable[[], int] = time.monotonic_ns


def utc(nanoseconds: int) -> datetime:
    """Convert nanoseconds since the epoch."""
    return datetime.fromtimestamp(nanoseconds / 1e9, UTC)
