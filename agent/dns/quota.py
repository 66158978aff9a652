"""Limits how many queries are forwarded at a time, and queues the rest of a burst."""

from __future__ import annotations

import asyncio
from typing import Final

QUEUE_FACTOR: Final = 3
"""Length of the queue of waiting queries, as a multiple of the concurrency limit."""
QUEUE_SECONDS: Final = 4.0
"""Seconds after which a waiting query is refused, as in Docker."""


class OverloadedError(Exception):
    """The queue is full, or a query has waited in it for too long."""


class Quota:
    """An async context manager that admits ``size`` tasks at a time, in order of arrival.

    Entering raises OverloadedError if the queue is full or the wait times out.
    """

    def __init__(self, size: int) -> None:
        self._slots = asyncio.Semaphore(size)
        self._room = size * QUEUE_FACTOR

    async def __aenter__(self) -> None:
        if not self._slots.locked():
            await self._slots.acquire()
            return
        if not self._room:
            raise OverloadedError
        self._room -= 1
        try:
            async with asyncio.timeout(QUEUE_SECONDS):
                await self._slots.acquire()
        except TimeoutError as error:
            raise OverloadedError from error
        finally:
            self._room += 1

    async def __aexit__(self, *_: object) -> None:
        self._slots.release()
