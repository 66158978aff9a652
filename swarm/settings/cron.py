"""Evaluates the cron expressions of scheduled jobs. Times are nanoseconds since the epoch."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from itertools import islice
from typing import Final

from swarm.contract import SCHEDULE_LABEL, TIMEZONE_LABEL
from swarm.errors import InvalidArgumentError
from swarm.util.durations import SECOND

MAX_EXPRESSION: Final = 256
MAX_ZONE_NAME: Final = 64

_NAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}

_MAX_REPEATED: Final = 3 * 3600
"""Maximum number of past cron matches to skip when daylight saving time ends."""


def next_time(expression: str, zone_name: str, after: int) -> int:
    """Return the next time that a cron expression matches, or raise InvalidArgumentError."""
    # Most swarms have no schedules, and need not load these.
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    from cronsim import CronSim, CronSimError

    if len(zone_name) > MAX_ZONE_NAME:  # zoneinfo imports a package for each part
        raise InvalidArgumentError(
            f"label {TIMEZONE_LABEL} is longer than {MAX_ZONE_NAME} characters"
        )
    try:
        zone = UTC if zone_name == "UTC" else ZoneInfo(zone_name)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError) as error:
        raise InvalidArgumentError(
            f"label {TIMEZONE_LABEL}: unknown time zone {zone_name[:64]!r}; use a name such as"
            " Europe/Paris"
        ) from error
    if len(expression) > MAX_EXPRESSION:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL} is longer than {MAX_EXPRESSION} characters"
        )
    fields = _fields(expression)
    # As in Debian's cron, a fixed time of day follows the wall clock and so comes once a day.
    minute_and_hour = fields[-5:-3]  # An optional field for seconds comes first.
    is_fixed = not any(field.startswith("*") for field in minute_and_hour)
    start = datetime.fromtimestamp(after // SECOND, zone)
    try:
        search_start = start.replace(tzinfo=None) if is_fixed else start
        matches = CronSim(" ".join(fields), search_start)
    except (CronSimError, ValueError) as error:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL}: {expression!r} is not a cron expression"
            f" ({str(error).lower()}); for example, '30 2 * * *' is every day at 02:30"
        ) from error
    for match in islice(matches, _MAX_REPEATED):
        moment = _first_reached(match, zone) if is_fixed else match
        time = int(moment.timestamp()) * SECOND
        if time > after:
            return time
    raise InvalidArgumentError(f"label {SCHEDULE_LABEL}: {expression!r} matches no date")


def _fields(expression: str) -> list[str]:
    name = expression.strip().lower()
    if name.startswith("@") and name not in _NAMES:
        raise InvalidArgumentError(
            f"label {SCHEDULE_LABEL}: unknown schedule {expression!r};"
            f" use a cron expression or one of {', '.join(_NAMES)}"
        )
    return _NAMES.get(name, expression).split()


def _first_reached(wall: datetime, zone: tzinfo) -> datetime:
    """Return the first moment at which a time zone's clocks reach or pass a wall-clock time."""
    moment = wall.replace(tzinfo=zone, fold=0)
    while moment.astimezone(UTC).astimezone(zone) != moment:
        moment = moment.replace(second=0) + timedelta(minutes=1)
    return moment
