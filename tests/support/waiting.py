"""The ways in which tests wait: ``until`` in a coroutine, and the lab's ``wait_until`` elsewhere, which ``eventually`` extends."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from swarmctl.lab.processes import wait_until

__all__ = ["eventually", "until", "wait_until"]

T = TypeVar("T")
_ITERATIONS = 200
"""Iterations of the event loop before ``until`` lets time pass: more than work without I/O needs."""


async def until(
    condition: Callable[[], T],
    *,
    seconds: float = 30,
    after: Callable[[], Awaitable[object]] | None = None,
) -> T:
    """Wait until a condition is true, and return its result.

    It is checked each time that ``after`` returns, so that it cannot miss a brief state. By default it is polled.
    """
    pauses = itertools.chain(itertools.repeat(0, _ITERATIONS), itertools.repeat(0.005))
    async with asyncio.timeout(seconds):
        while not (found := condition()):
            await (after() if after else asyncio.sleep(next(pauses)))
    return found


def eventually(read: Callable[[], T], wanted: Any, *, seconds: float = 90) -> T:
    """Wait until ``read`` returns ``wanted``, or a value for which the function ``wanted`` is true; return that value."""
    is_wanted = wanted if callable(wanted) else lambda value: value == wanted
    seen: list[T] = []

    def check() -> bool:
        seen[:] = [read()]
        return bool(is_wanted(seen[0]))

    wait_until(check, seconds=seconds, what=lambda: f"saw {seen[0]!r} instead of {wanted!r}")
    return seen[0]
