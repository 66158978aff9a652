"""Estimates the cost of template operations, which is charged to a budget before they run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

STEP_COST: Final = 16
"""The template budget cost of evaluating one character of an action or visiting one list item."""
ITEM_COST: Final = 4
"""The template budget cost of creating or sorting one list item."""


def call_costs(name: str, arguments: list[Any]) -> Iterator[int]:
    """Yield the cost of a template function call in increments.

    The caller can stop early, because even computing the total can take too long.
    """
    match name, arguments:
        case ("join", [str() | list() | Mapping() as items, separator]) | (
            "join",
            [separator, *items],
        ):
            yield from _sizes(items)
            yield from _sizes(separator, times=max(len(items), 1))
        case "printf", [str(form), *values]:  # each %[N] may read a value again
            yield from _sizes(form)
            yield from _sizes(values, times=1 + form.count("["))
        case "pad", [text, int(before), int(after)]:
            yield from _sizes(text)
            yield max(before, 0) + max(after, 0)
        case "eq", [first, *others] if others:
            yield from _sizes(first, times=len(others))
            yield from _sizes(others)
        case "split", [str(text), str(separator)]:
            yield from _sizes(arguments)
            yield ITEM_COST * text.count(separator)
        case _:
            yield from _sizes(arguments)


def _sizes(value: object, times: int = 1) -> Iterator[int]:
    """Yield the cost of reading each part of a value."""
    if isinstance(value, Mapping):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        yield times * STEP_COST
        for item in value:
            yield from _sizes(item, times)
    else:
        yield times * (STEP_COST + len(str(value)))
