"""Notices a *holdup*: a healthy engine is busy with a task's container, or has missed its exit.

The process says whether a task still runs, but only the engine says how it has ended. So a
replacement waits only for the process, and a decision about the outcome waits for the engine.

If a process exits while containerd restarts, Docker shows it as running forever. A signal would end
that, but Docker then records the exit code 0, whatever it was.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from typing import Final

from agent.engines.host import HostEngine
from agent.lifecycle.supervision import first_of
from agent.runtime.watcher import Condition
from agent.tasks.container import Holdup, Progress
from swarm.contract import SHORT_ID

POLL: Final = 1.0
"""Seconds between two looks at a container that is held up."""

NOTICE_SECONDS: Final = 12.0
"""Seconds that an engine gets to report the end of a process. A probe takes less."""


class HoldupWatch:
    """Follows the holdups of one task. ``container_id`` returns "" until it has a container."""

    def __init__(self, engine: HostEngine, container_id: Callable[[], str]) -> None:
        self._engine = engine
        self._container_id = container_id

    async def follow(self) -> AsyncGenerator[Holdup | None]:
        """Yield a holdup repeatedly while it lasts, and None when it is over."""
        engine = self._engine
        while True:
            await engine.up()
            busy = engine.busy.wait(self._container_id)
            if await first_of(busy, engine.watcher.found_ended(self._container_id)) == 1:
                engine.busy.probe(self._container_id())
                await first_of(engine.busy.wait(self._container_id), asyncio.sleep(NOTICE_SECONDS))
            async with contextlib.aclosing(self._describe(self._container_id())) as holdups:
                async for holdup in holdups:
                    yield holdup
            yield None

    async def _describe(self, container_id: str) -> AsyncGenerator[Holdup]:
        engine = self._engine
        loop = asyncio.get_running_loop()
        began = loop.time()
        first = engine.busy.get(container_id)
        # The process may be one that the engine has never described, as after a restart.
        process = await asyncio.to_thread(engine.parts.processes.find, container_id)
        try:
            while engine.is_up and (busy := engine.busy.get(container_id)) is first:
                condition = engine.watcher.condition(container_id)
                if busy is not None and busy.is_unstarted:
                    progress = Progress.UNSTARTED
                elif condition is Condition.RUNNING or (process and not process.has_ended()):
                    progress = Progress.RUNNING
                elif condition is Condition.ENDED or process:
                    progress = Progress.EXITED
                else:
                    progress = Progress.MISSING
                if busy is None and progress is not Progress.EXITED:
                    return
                missed = (
                    f"container {container_id[:SHORT_ID]} has ended, but its engine has not noticed"
                )
                yield Holdup(
                    progress=progress,
                    cause=str(busy or missed),
                    is_exit_missed=busy is None,
                    seconds=loop.time() - began,
                )
                await asyncio.sleep(POLL)
        finally:
            if process is not None:
                process.close()
