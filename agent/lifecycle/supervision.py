"""Helpers that restart, retry and cancel the agent's asyncio tasks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import structlog

from agent.watched import wait_for
from swarm.errors import InvariantError, SwarmError, first_error
from swarm.util.backoff import Backoff

WORK_SHARE: Final = 0.25
"""Share of the time that paced loops may work while changes keep arriving."""
PAUSE_ALLOWANCE: Final = 1.0
"""Seconds of pause that paced loops may skip, so that occasional changes never wait."""
MAX_PAUSE: Final = 2.0
"""Longest time for which pacing delays a change, in seconds."""

log = structlog.get_logger(component="member")


async def supervise(
    run: Callable[[], Awaitable[None]],
    failed: Callable[[SwarmError], None],
    backoff: Backoff,
    retry: asyncio.Event | None = None,
) -> None:
    """Run a component until cancelled, restarting it with backoff after each SwarmError.

    Args:
        run: runs the component once.
        failed: called with each error. It raises the error if that is fatal.
        backoff: provides the delays between attempts.
        retry: ends a pause, if it has been set since the last attempt began.
    """
    retry = retry or asyncio.Event()
    while True:
        retry.clear()
        error = None
        try:
            # In a task of its own: before Python 3.13, a task group that fails can leave its
            # parent marked as cancelling, which would look like a stop below.
            await asyncio.ensure_future(run())
        except* InvariantError:
            raise
        except* SwarmError as errors:
            error = first_error(errors) or SwarmError(str(errors))
        # In Python 3.11, a task group that is cancelled raises the errors of its tasks instead.
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise asyncio.CancelledError
        if error is not None:
            failed(error)
            log.warning("member.failed", reason=str(error), retry_in=backoff.pause)
        await wait_for(retry, backoff.failed())


class Throttle:
    """Spaces out the rounds of some loops by how long their last rounds took.

    Changes that arrive during a pause are merged into one round of each loop, so a burst costs a
    few large updates instead of many small ones. Durations include any wait for the CPU, so an
    overloaded node merges more. All times are those of the event loop.
    """

    def __init__(self) -> None:
        self._last_end = 0.0
        self._rested_at = 0.0  # When the pause that past work has earned ends.

    def pause(self, now: float) -> float:
        """Return the seconds that a round must wait before it begins."""
        return max(0.0, self._rested_at - PAUSE_ALLOWANCE - now)

    def record(self, start: float, end: float) -> None:
        """Account for a round that has just ended. Time in which rounds overlap counts once."""
        start = max(start, self._last_end)
        self._last_end = end
        rested_at = max(self._rested_at, start) + (end - start) / WORK_SHARE
        self._rested_at = min(rested_at, end + PAUSE_ALLOWANCE + MAX_PAUSE)


class RetryLoop(asyncio.Event):
    """An event that runs a work function whenever it is set, and retries after failures.

    Args:
        subject: the name of the affected feature, for error messages.
        event: the failure's name in the log.
        pause: seconds until the retry.
        eager: new work ends the pause.

    Attributes:
        error: the latest failure; empty once a whole round has succeeded.
        throttle: paces the rounds, together with those of other loops. None for no pacing.
    """

    def __init__(self, subject: str, event: str, pause: float, *, eager: bool = False) -> None:
        super().__init__()
        self._subject = subject
        self._event = event
        self._pause = pause
        self._eager = eager
        self._has_failed = False
        self.error = ""
        self.throttle: Throttle | None = None

    async def run(self, work: Callable[[], Awaitable[float | None]]) -> None:
        """Run until cancelled. ``work`` may return a delay in seconds until its next run."""
        now = asyncio.get_running_loop().time
        while True:
            if self.throttle and (pause := self.throttle.pause(now())):
                await asyncio.sleep(pause)
            start = now()
            self.clear()
            self._has_failed = False
            due = None
            try:
                due = await work()
            except SwarmError as error:
                self.failed(error)
            if self.throttle:
                self.throttle.record(start, now())
            if not self._has_failed:
                self.error = ""
                await wait_for(self, due)
            elif self._eager:
                await wait_for(self, self._pause)
            else:
                await asyncio.sleep(self._pause)

    def failed(self, reason: object, **context: object) -> None:
        """Record a failure and schedule the retry, even if the work was done outside the loop."""
        log.warning(self._event, component="networks", reason=str(reason), **context)
        if not self.error:
            self.set()
        self._has_failed = True
        self.error = f"{self._subject}: {reason}"


async def cancel(task: asyncio.Task[None] | None) -> None:
    """Cancel a task, if there is one, and wait for it to finish."""
    if task is not None:
        task.cancel()
        await asyncio.wait({task})


async def first_of(*work: Awaitable[object]) -> int:
    """Run awaitables until the first one finishes, and cancel the rest.

    Return the index of the one that finished, or raise its exception.
    """
    tasks = [asyncio.ensure_future(awaitable) for awaitable in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first = next(task for task in tasks if task.done())
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    first.result()
    return tasks.index(first)
