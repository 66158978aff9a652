"""Gives a task one stop signal and one grace period, even if another process began to stop it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from agent.keeper.order_files import record_stop_signal, stop_signals
from agent.tasks.container import TaskContainer

POLL: Final = 0.5
"""Seconds between checks of a container that an earlier process has begun to stop."""

KILL_MARGIN: Final = 2.0
"""Seconds after such a grace period in which ``OrderListener.finish_stops`` kills the container."""


class StopSignal:
    """The stop signal of one task.

    Args:
        sent_at: the monotonic time at which a keeper or an earlier daemon has sent it, if one has.
        record: saves the time at which this daemon sends it, for its successors.
    """

    def __init__(
        self, sent_at: float | None = None, record: Callable[[float], None] = lambda _: None
    ) -> None:
        self._sent_at = sent_at
        self._record = record
        self._recorded_at: float | None = None

    @classmethod
    def of_task(cls, run_dir: Path, task_id: str) -> StopSignal:
        """Return a signal that daemons and keepers share through the run directory."""
        sent_at = stop_signals(run_dir).get(task_id)
        return cls(sent_at, partial(record_stop_signal, run_dir, task_id))

    @property
    def was_sent(self) -> bool:
        """Whether an earlier process has sent the signal, so that the exit code is no failure."""
        return self._sent_at is not None

    def resume(self) -> None:
        """Treat a signal that this daemon has sent like one of an earlier process."""
        if self._sent_at is None:
            self._sent_at = self._recorded_at

    async def stop(self, container: TaskContainer, grace: float) -> None:
        """Stop a container, or wait for the end of the stop that has begun."""
        if self._sent_at is None:
            await container.stop(grace, self._record_once)
            return
        while (left := self._sent_at + grace + KILL_MARGIN - time.monotonic()) > 0:
            observed = await container.observe(patient=True)
            if observed is None or observed.state.over:
                return
            await asyncio.sleep(min(left, POLL))
        await container.stop(0)

    async def stop_directly(self, container: TaskContainer, grace: float) -> bool:
        """Like :meth:`stop`, but without the engine. Return False if the command still runs."""
        if self._sent_at is None:
            return await container.stop_directly(grace, self._record_once)
        left = max(self._sent_at + grace - time.monotonic(), 0)
        return await container.stop_directly(left, is_signalled=True)

    def _record_once(self) -> None:
        if self._recorded_at is None:
            self._recorded_at = time.monotonic()
            self._record(self._recorded_at)
