"""Waits for another thread's work without blocking the event loop."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


async def finish(work: Future[T]) -> T:
    """Wait for a thread's result, and ignore cancellation. For a task that is already ending."""
    if work.done():
        return work.result()
    waiting = asyncio.wrap_future(work)
    while not waiting.done():
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait([waiting])
    return waiting.result()
