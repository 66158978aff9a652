"""Filters for list requests. An object must match at least one value of every filter.

Source: SwarmKit ``manager/controlapi``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeVar

from manager.store import ObjectTable, TableId, name_of
from swarm.errors import InvalidArgumentError
from swarm.model import Cluster, Config, Network, Node, Secret, Service, Task
from swarm.settings.policy import STACK_LABEL

MAX_VALUES: Final = 1024
"""Maximum number of values in one filter."""

T = TypeVar("T", Cluster, Node, Network, Service, Task, Secret, Config)
V = TypeVar("V")


def select(table: ObjectTable[T], filters: Any, among: Iterable[T] | None = None) -> list[T]:
    """Return the objects that match the name and ID filters common to all list requests.

    ``among`` optionally gives candidates that were preselected by other filters. The caller must
    still apply those filters and the label filter.
    """
    names = frozenset(bounded(filters.names))
    prefixes = bounded(filters.name_prefixes)
    id_prefixes = bounded(filters.id_prefixes)
    if id_prefixes:
        among = table.with_id_prefix(id_prefixes)
    elif names:
        among = table.named(names)
    elif among is None:
        stack = filters.labels.get(STACK_LABEL)
        if stack and table.id is not TableId.NODE:
            among = table.in_stack(stack)
        elif prefixes:
            among = table.with_name_prefix(prefixes)
        else:
            among = table.all()
    return [
        item
        for item in among
        if (not names or name_of(item) in names)
        and (not prefixes or name_of(item).startswith(prefixes))
        and (not id_prefixes or item.id.startswith(id_prefixes))
    ]


def has_labels(labels: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Return whether ``labels`` includes all of ``wanted``. An empty value matches any value."""
    return all(key in labels and value in {"", labels[key]} for key, value in wanted.items())


def one_of(value: V, wanted: Iterable[V]) -> bool:
    """Return whether ``value`` is in the filter ``wanted``. An empty filter matches everything."""
    choices = bounded(wanted)
    return not choices or value in choices


def bounded(values: Iterable[V]) -> tuple[V, ...]:
    """Return a filter's values as a tuple, or raise if there are more than ``MAX_VALUES``."""
    choices = tuple(values)
    if len(choices) > MAX_VALUES:
        raise InvalidArgumentError(f"a filter has more than {MAX_VALUES} values")
    return choices
