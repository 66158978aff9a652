"""Polling helpers for tests.

Use ``until`` in a coroutine. Elsewhere, use the lab's ``wait_until``, or ``eventually``, which
extends it.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import select
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from swarmctl.lab.processes import wait_until

__all__ = ["eventually", "read_until", "until", "wait_until"]

T = TypeVar("T")
_ITERATIONS = 200
"""Event loop iterations before ``until`` lets time pass. Enough to finish work without I/O."""


async def until(
    condition: Callable[[], T],
    *,
    seconds: float = 30,
    after: Callable[[], Awaitable[object]] | None = None,
) -> T:
    """Wait until a condition is true, and return its result.

    It is checked each time that ``after`` returns, so that it cannot miss a brief state. By default
    it is polled.
    """
    pauses = itertools.chain(itertools.repeat(0, _ITERATIONS), itertools.repeat(0.005))
    async with asyncio.timeout(seconds):
        while not (found := condition()):
            await (after() if after else asyncio.sleep(next(pauses)))
    return found


def eventually(read: Callable[[], T], wanted: Any, *, seconds: float = 90) -> T:
    """Wait until ``read`` returns a value that equals or satisfies ``wanted``, and return it."""
    is_wanted = wanted if callable(wanted) else lambda value: value == wanted
    seen: list[T] = []

    def check() -> bool:
        seen[:] = [read()]
        return bool(is_wanted(seen[0]))

    wait_until(check, seconds=seconds, what=lambda: f"saw {seen[0]!r} instead of {wanted!r}")
    return seen[0]


def read_until(descriptor: int, wanted: bytes) -> bytes:
    """Read from a pipe or a terminal until ``wanted`` has arrived, and return all of it."""
    seen = bytearray()

    def has_arrived() -> bool:
        if select.select([descriptor], [], [], 0)[0]:
            seen.extend(os.read(descriptor, 65536))
        return wanted in seen

    wait_until(has_arrived, seconds=120, what=lambda: f"no {wanted!r} in {seen[-500:]!r}")
    return bytes(seen)
