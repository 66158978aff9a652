"""An undo log for rolling back changes to the store's state.

Transactions are built directly on the committed state and undone before anybody else sees it.
Trying out a change and applying a committed one therefore use the same code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class UndoLog:
    """A stack of calls that undo a series of changes. Its length serves as a savepoint."""

    def __init__(self) -> None:
        self._steps: list[tuple[Callable[..., object], tuple[Any, ...]]] = []

    def __len__(self) -> int:
        return len(self._steps)

    def add(self, step: Callable[..., object], *args: Any) -> None:
        """Record the call that undoes a change."""
        self._steps.append((step, args))

    def put(self, items: dict[K, V], key: K, value: V | None) -> None:
        """Set a dictionary item and record how to undo that. A value of None deletes the item."""
        self.add(_put, items, key, items.get(key))
        _put(items, key, value)

    def undo(self, length: int = 0) -> None:
        """Undo changes in reverse order until only the first ``length`` remain."""
        while len(self._steps) > length:
            step, args = self._steps.pop()
            step(*args)


def _put(items: dict[K, V], key: K, value: V | None) -> None:
    if value is None:
        items.pop(key, None)
    else:
        items[key] = value
