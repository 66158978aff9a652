"""Limits how many queries are forwarded at a time, and queues the rest of a burst."""

from __future__ import annotations

import asyncio
from typing import Final

QUEUE_FACTOR: Final = 3
"""Queries that may wait, for each one that may be forwarded; further ones are refused."""
QUEUE_SECONDS: Final = 4.0
"""Seconds after which a waiting query is refused, as in Docker."""


class OverloadedError(Exception):
    """The queue is full, or a query has waited in it for too long."""


class Quota:
    """Lets ``size`` tasks into its block at a time, in order. Entering raises OverloadedError."""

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
