"""Labels that set how the connections of a service are distributed among its tasks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from swarm.errors import InvalidArgumentError

AFFINITY: Final = "overswarm.affinity"
PREFER: Final = "overswarm.prefer"
WEIGHT: Final = "overswarm.weight"
GRACE: Final = "overswarm.grace"

KEYS: Final = (AFFINITY, PREFER, WEIGHT, GRACE)

MAX_WEIGHT: Final = 16
MAX_GRACE: Final = 3600


@dataclass(frozen=True, slots=True, kw_only=True)
class Balancing:
    """A service's load-balancing settings. ``grace`` is in seconds, or None if it is not set."""

    sticky: bool = False
    prefer_local: bool = False
    weight: int = 1
    grace: int | None = None


def parse(*labels: Mapping[str, str]) -> Balancing:
    """Parse the load-balancing labels of a service and a task. Later mappings take precedence.

    Raises:
        InvalidArgumentError: a label has an invalid value.
    """
    merged: dict[str, str] = {}
    for mapping in labels:
        merged.update(mapping)
    return Balancing(
        sticky=_choice(merged, AFFINITY, "client"),
        prefer_local=_choice(merged, PREFER, "local"),
        weight=_number(merged, WEIGHT, 1, MAX_WEIGHT) or 1,
        grace=_number(merged, GRACE, 0, MAX_GRACE),
    )


def parse_lenient(*labels: Mapping[str, str]) -> Balancing:
    """Parse load-balancing labels, ignoring those with invalid values."""
    valid: dict[str, str] = {}
    for mapping in labels:
        valid |= {key: value for key, value in mapping.items() if _is_valid(key, value)}
    return parse(valid)


def _is_valid(key: str, value: str) -> bool:
    if key not in {AFFINITY, PREFER, WEIGHT, GRACE}:
        return False
    try:
        parse({key: value})
    except InvalidArgumentError:
        return False
    return True


def _choice(labels: Mapping[str, str], label: str, choice: str) -> bool:
    value = labels.get(label, "none")
    if value not in {choice, "none"}:
        raise InvalidArgumentError(
            f"label {label} must be {choice!r} or 'none', not {value[:60]!r}"
        )
    return value == choice


def _number(labels: Mapping[str, str], label: str, low: int, high: int) -> int | None:
    if label not in labels:
        return None
    text = labels[label]
    if not (text.isascii() and text.isdecimal() and len(text) < 6 and low <= int(text) <= high):
        raise InvalidArgumentError(
            f"label {label} must be a number from {low} to {high}, not {text[:60]!r}"
        )
    return int(text)
