"""Reads and writes the parameters of requests as dockerd does."""

from __future__ import annotations

import json
from typing import Final

from swarm.docker.convert import Json
from swarm.util.untrusted import json_untrusted
from swarmctl.engineapi.errors import RefusedError

_FALSE: Final = frozenset({"", "0", "no", "false", "none"})


def is_true(value: str) -> bool:
    """Parse a Boolean query parameter as dockerd does."""
    return value.strip().lower() not in _FALSE


def set_key(body: Json, key: str, value: object) -> None:
    """Set a key in a JSON object, replacing any existing key that differs only in case."""
    for other in [name for name in body if name.lower() == key.lower()]:
        del body[other]
    body[key] = value


def parse_filters(data: str) -> dict[str, list[str]]:
    """Return the distinct values of each filter; clients send them as lists or as maps."""
    try:
        filters = json_untrusted(data or "{}")
        return {
            name: list(dict.fromkeys(map(str, values or ())))
            for name, values in (filters or {}).items()
        }
    except (ValueError, TypeError, AttributeError) as error:
        raise RefusedError(400, "invalid filter") from error


def format_filters(filters: dict[str, list[str]]) -> str:
    return json.dumps({name: dict.fromkeys(values, True) for name, values in filters.items()})
