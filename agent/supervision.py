"""Runs parts of the agent: again after a failure, or until another one ends."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


async def first_of(*work: Awaitable[object]) -> int:
    """Run these until one ends, and cancel the others; return its index, or raise its error."""
    tasks = [asyncio.ensure_future(each) for each in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first = next(task for task in tasks if task.done())
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    first.result()
    return tasks.index(first)
