"""Runs the leader-only background tasks, called duties, while this manager is the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeAlias

import structlog

from manager.rpc.leader import LeaderTracker
from manager.store import Store, Transaction
from swarm.errors import InvariantError, SwarmError

RESTART_SECONDS: Final = 0.1
"""Delay before the leader's background tasks are restarted after a failure, in seconds."""

WRITE_RETRY_SECONDS: Final = 10.0

Duty: TypeAlias = Callable[[], Awaitable[None]]

log = structlog.get_logger(__name__)


async def run_while_leading(
    leader: LeaderTracker, read_barrier: Callable[[], Awaitable[object]], duties: Sequence[Duty]
) -> None:
    """Run the background tasks in ``duties`` whenever this manager leads, until cancelled."""
    async with asyncio.TaskGroup() as group:
        over = asyncio.Event()
        try:
            while True:
                term = leader.current
                if term is None or not term.is_self:
                    await leader.wait_for_change()
                    continue
                over = asyncio.Event()
                task = group.create_task(_run_duties(read_barrier, duties, over))
                while leader.current == term:
                    await leader.wait_for_change()
                over.set()
                task.cancel()
                await asyncio.wait([task])
        finally:
            over.set()


async def _run_duties(
    read_barrier: Callable[[], Awaitable[object]], duties: Sequence[Duty], over: asyncio.Event
) -> None:
    """Run the leader's background tasks, and restart all of them if one fails.

    ``over`` is set before this task is cancelled. In Python 3.11, a task group whose child fails at
    that moment raises the failure and swallows the cancellation.
    """
    while True:
        try:
            await read_barrier()
            async with asyncio.TaskGroup() as group:
                for duty in duties:
                    group.create_task(_call(duty))
        except* InvariantError:
            raise
        except* SwarmError as failed:
            log.warning("leader.duty_failed", detail=str(failed.exceptions[0]))
        if over.is_set():
            return
        await asyncio.sleep(RESTART_SECONDS)


async def _call(duty: Duty) -> Any:
    await duty()


async def transact_until_successful(store: Store, build: Callable[[Transaction], None]) -> None:
    """Commit a transaction, retrying after failures such as those caused by a leader change."""
    while True:
        try:
            return await store.transact(build)
        except InvariantError:
            raise
        except SwarmError as error:
            log.warning("leader.write_failed", detail=str(error))
            await asyncio.sleep(WRITE_RETRY_SECONDS)
