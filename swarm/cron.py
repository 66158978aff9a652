"""Cron expressions. Times are nanoseconds since the epoch."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import islice
from typing import Final

from swarm.contract import SCHEDULE_LABEL, TIMEZONE_LABEL
from swarm.errors import InvalidArgumentError

SECOND: Final = 1_000_000_000
MAX_EXPRESSION: Final = 256

_MAX_REPEATED: Final = 3 * 3600
"""Matches, one per second, that can lie in the past after the clocks were set back."""


def next_time(expression: str, zone_name: str, after: int) -> int:
    """Return the first match of an expression after a given time, or raise InvalidArgumentError."""
    # Most swarms have no schedules, and need not load these.
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    from cronsim import CronSim, CronSimError

    try:
        zone = UTC if zone_name == "UTC" else ZoneInfo(zone_name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise InvalidArgumentError(
            f"label {TIMEZONE_LABEL}: unknown time zone {zone_name[:64]!r}; use a name such as"
            " Europe/Paris, and install tzdata on the managers"
        ) from error
    if len(expression) > MAX_EXPRESSION:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL} is longer than {MAX_EXPRESSION} characters"
        )
    try:
        matches = CronSim(expression, datetime.fromtimestamp(after // SECOND, zone))
    except (CronSimError, ValueError) as error:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL}: {expression!r} is not a cron expression ({str(error).lower()});"
            " for example, '30 2 * * *' is every day at 02:30"
        ) from error
    for match in islice(matches, _MAX_REPEATED):
        if (time := int(match.timestamp()) * SECOND) > after:
            return time
    raise InvalidArgumentError(f"label {SCHEDULE_LABEL}: {expression!r} matches no date")
