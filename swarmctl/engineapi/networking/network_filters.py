"""Applies the filters of ``docker network ls`` and ``prune`` to networks in JSON form."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime

from swarm.docker.convert import Json
from swarm.errors import InvalidArgumentError
from swarm.util.durations import SECOND, parse_duration
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networking import expressions

Filters = Mapping[str, Sequence[str]]


async def select(networks: Iterable[Json], filters: Filters) -> list[Json]:
    """Return the networks that pass all filters except ``dangling`` and ``until``."""
    selected = [network for network in networks if matches(network, filters)]
    for key in ("Name", "Id"):
        if patterns := filters.get(key.lower()):
            texts = await expressions.search(patterns, {network[key] for network in selected})
            selected = [network for network in selected if network[key] in texts]
    return selected


def matches(network: Json, filters: Filters) -> bool:
    """Return whether a network passes the filters for its driver, scope, type and labels."""
    exact = {"driver": network["Driver"], "scope": network["Scope"], "type": "custom"}
    for name, value in exact.items():
        if filters.get(name) and value not in filters[name]:
            return False
    labels = network["Labels"] or {}
    excluded = filters.get("label!")
    if excluded and has_labels(labels, excluded):
        return False
    return has_labels(labels, filters.get("label", ()))


def dangling(values: Sequence[str]) -> bool:
    """Return the value of the ``dangling`` filter."""
    if len(values) != 1 or values[0].lower() not in {"1", "0", "true", "false"}:
        raise RefusedError(400, f"invalid value for 'dangling' filter: {list(values)}")
    return values[0].lower() in {"1", "true"}


def until(values: Sequence[str]) -> float:
    """Return the ``until`` filter in seconds since the epoch.

    It is a duration, a date or a Unix time.
    """
    if not values:
        return float("inf")
    if len(values) > 1:
        raise RefusedError(400, "more than one until filter specified")
    (text,) = values
    if re.fullmatch(r"\d+(\.\d+)?", text):  # This includes 0, which is also a duration.
        return float(text)
    with contextlib.suppress(InvalidArgumentError):
        return time.time() - parse_duration(text) / SECOND
    try:
        return datetime.fromisoformat(text).timestamp()
    except (ValueError, OverflowError) as error:
        raise RefusedError(
            400, f"invalid until filter {text[:64]!r}: give a duration such as 24h, or a timestamp"
        ) from error


def created(network: Json) -> float:
    """Return when a network was created, in seconds since the epoch."""
    return datetime.fromisoformat(network["Created"]).astimezone(UTC).timestamp()


def has_labels(labels: Mapping[str, str], texts: Sequence[str]) -> bool:
    """Return whether ``labels`` match every ``key`` or ``key=value`` filter in ``texts``."""
    for text in texts:
        key, equals, value = text.partition("=")
        if key not in labels or (equals and labels[key] != value):
            return False
    return True
