"""The filters of ``docker network ls`` and ``docker network prune``, applied to networks in their JSON form."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

from swarm.docker.convert import Json
from swarmctl.engineapi.errors import RefusedError

Filters = Mapping[str, Sequence[str]]

MAX_REPETITIONS: Final = 4
MAX_GROUPS: Final = 4
"""In the regular expression of a filter. Matching time grows exponentially with both."""

_UNITS: Final = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
_DURATION: Final = re.compile(r"(\d{1,12}(?:\.\d{1,9})?)(h|ms|m|s|us|ns)")


def matches(network: Json, filters: Filters) -> bool:
    """Return whether a network passes all filters except ``dangling`` and ``until``."""
    tests: dict[str, Callable[[str], object]] = {
        "driver": lambda text: text == network["Driver"],
        "name": lambda text: _search(text, network["Name"]),
        "id": lambda text: _search(text, network["Id"]),
        "scope": lambda text: text == network["Scope"],
        "type": lambda text: text == "custom",
    }
    labels, excluded = network["Labels"] or {}, filters.get("label!")
    return (
        all(any(map(test, filters[name])) for name, test in tests.items() if filters.get(name))
        and has_labels(labels, filters.get("label", ()))
        and not (excluded and has_labels(labels, excluded))
    )


def dangling(values: Sequence[str]) -> bool:
    """Return the value of the ``dangling`` filter."""
    if len(values) != 1 or values[0].lower() not in {"1", "0", "true", "false"}:
        raise RefusedError(400, f"invalid value for 'dangling' filter: {list(values)}")
    return values[0].lower() in {"1", "true"}


def until(values: Sequence[str]) -> float:
    """Return the ``until`` filter in seconds since the epoch. It is a duration, a date or a Unix time."""
    if not values:
        return float("inf")
    if len(values) > 1:
        raise RefusedError(400, "more than one until filter specified")
    (text,) = values
    if text and not _DURATION.sub("", text):
        ago = sum(float(count) * _UNITS[unit] for count, unit in _DURATION.findall(text))
        return time.time() - ago
    try:
        if re.fullmatch(r"\d+(\.\d+)?", text):
            return float(text)
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError) as error:
        raise RefusedError(
            400, f"invalid until filter {text[:64]!r}: give a duration such as 24h, or a timestamp"
        ) from error


def created(network: Json) -> float:
    """Return when a network was created, in seconds since the epoch."""
    return datetime.fromisoformat(network["Created"]).astimezone(UTC).timestamp()


def has_labels(labels: Mapping[str, str], texts: Sequence[str]) -> bool:
    """Return whether all of ``texts``, which are ``key`` or ``key=value``, are among the labels."""
    return all(
        key in labels and (not equals or labels[key] == value)
        for key, equals, value in (text.partition("=") for text in texts)
    )


def _search(pattern: str, text: str) -> bool:
    repetitions = sum(map(pattern.count, "*+?{"))
    repeats_group = re.search(r"\)[*+{]", pattern)
    if repeats_group or repetitions > MAX_REPETITIONS or pattern.count("(") > MAX_GROUPS:
        raise RefusedError(
            400,
            f"the filter {pattern[:64]!r} is too complex: use at most {MAX_REPETITIONS} repetitions"
            f" and {MAX_GROUPS} groups, and do not repeat a group",
        )
    try:
        return re.search(pattern, text) is not None
    except re.error:
        return False  # as dockerd
