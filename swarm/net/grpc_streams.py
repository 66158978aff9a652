"""Forwards the responses of a gRPC stream."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any


async def copy_responses(call: Any, write: Callable[[bytes], Awaitable[None]]) -> None:
    """Pass each response of ``call`` to ``write``. If this is cancelled, so is the call.

    ``grpc.aio`` never frees a message if the task that is reading or writing it is cancelled. So a
    separate task copies the messages, and it ends because the call does.
    """
    is_abandoned = False

    async def copy() -> None:
        async for message in call:
            if not is_abandoned:
                await write(message)

    task = asyncio.create_task(copy())
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        is_abandoned = True
        task.add_done_callback(_discard_error)
        call.cancel()
        raise
    task.result()


def _discard_error(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.exception()
