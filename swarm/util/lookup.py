"""Finds the object that a user refers to by id, name or id prefix."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

from swarm.errors import InvalidArgumentError

T = TypeVar("T")


def lookup(
    kind: str, reference: str, objects: Iterable[T], id_and_name: Callable[[T], tuple[str, str]]
) -> T | None:
    """Find an object by full ID, then by name, then by ID prefix, as dockerd does.

    An empty reference matches nothing. ``kind`` names the objects in the error, such as
    ``network``.

    Raises:
        InvalidArgumentError: several objects match equally well.
    """
    if not reference:
        return None
    by_name = []
    by_prefix = []
    for item in objects:
        id_, name = id_and_name(item)
        if id_ == reference:
            return item
        if name == reference:
            by_name.append(item)
        elif id_.startswith(reference):
            by_prefix.append(item)
    matches = by_name or by_prefix
    if len(matches) > 1:
        raise InvalidArgumentError(
            f"{kind} {reference} is ambiguous ({len(matches)} matches found)"
        )
    return matches[0] if matches else None
