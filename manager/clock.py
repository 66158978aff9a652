"""The manager's wall and monotonic clocks, which tests can replace."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class Clock:
    """A wall clock and a monotonic clock, both in nanoseconds.

    The wall clock is for display and certificates, and the monotonic clock is for deadlines.
    """

    wall: Callable[[], int] = time.time_ns
    monotonic: Callable[[], int] = time.monotonic_ns


def utc(nanoseconds: int) -> datetime:
    """Convert nanoseconds since the epoch to a UTC datetime."""
    return datetime.fromtimestamp(nanoseconds / 1e9, UTC)
