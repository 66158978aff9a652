"""Notices when the engine is silent about a task's container, and looks at its process instead.

This only collects facts. :mod:`agent.tasks.silence` decides what follows from them.

If a process exits while containerd restarts, Docker shows it as running forever. A signal would end
that, but Docker then records the exit code 0, whatever it was.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Final

from agent.lifecycle.supervision import first_of
from agent.linux.init_process import InitProcess
from agent.runtime.watcher import Condition
from agent.tasks import outage
from agent.tasks.host import ImageHost
from agent.tasks.silence import Holdup, Outage, Progress
from swarm.contract import SHORT_ID
from swarm.model import Task

POLL: Final = 1.0
"""Seconds between two looks at a container that is held up."""

SEARCH_INTERVAL: Final = 5.0
"""Seconds between two looks at a held-up container without a process. Each lists ``/proc``."""

NOTICE_SECONDS: Final = 12.0
"""Seconds that an engine gets to report the end of a process. A probe takes less."""

MONITORED_NOTICE_SECONDS: Final = 1.0
"""Seconds that an engine gets to report an exit while an update is monitoring the task."""


class SilenceWatch:
    """Follows the holdups and outages of one task, and the run of its container that they affect.

    ``container_id`` returns "" until the engine has named the task's container.
    """

    def __init__(self, host: ImageHost, task: Task, container_id: Callable[[], str]) -> None:
        self._host = host
        self._engine = host.engine
        self._watcher = host.engine.watcher
        self._task_id = task.id
        self._container_id = container_id
        self._tracked_id = task.status.container.container_id if task.status.container else ""
        self._endpoints: frozenset[str] = frozenset()

    async def note_run(self, root: Path, pid: int) -> bool:
        """Track the process that the engine has described, and return False if it is gone.

        ``pid`` is in the engine's PID namespace, and ``root`` is the engine's root directory.
        """
        if self._container_id() != self._tracked_id:
            self._watcher.forget(self._tracked_id)
            self._tracked_id = self._container_id()
        await self._watcher.track(self._tracked_id, root / f"proc/{pid}")
        return self._look(self._tracked_id) is not Progress.EXITED

    def _look(self, container_id: str, untracked: InitProcess | None = None) -> Progress:
        """Return the progress of a container, and note the endpoints of a run that is alive."""
        condition = self._watcher.condition(container_id)
        if condition is Condition.RUNNING or (untracked and not untracked.has_ended()):
            if networks := self._host.networks.running:
                attachments = networks.attachments(networks.task_container(self._task_id))
                self._endpoints = frozenset(each.endpoint_id for each in attachments)
            return Progress.RUNNING
        return Progress.EXITED if condition is Condition.ENDED or untracked else Progress.MISSING

    async def follow(
        self, is_monitored: Callable[[], bool] = lambda: False, *, holdups_only: bool = False
    ) -> AsyncGenerator[Holdup | Outage | None]:
        """Yield a silence repeatedly while it lasts, and None when it is over.

        ``is_monitored`` returns whether an update is monitoring the task at this moment.
        """
        engine = self._engine
        try:
            while True:
                if holdups_only:
                    await engine.up()
                if engine.is_up:
                    suspicion = self._suspicion(is_monitored)
                    await first_of(suspicion, engine.state.until(lambda: not engine.is_up))
                is_holdup = engine.is_up or holdups_only
                describe = self._describe_holdup if is_holdup else self._describe_outage
                async with contextlib.aclosing(describe()) as silences:
                    async for silence in silences:
                        yield silence
                yield None
        finally:
            self._watcher.forget(self._tracked_id)

    async def _suspicion(self, is_monitored: Callable[[], bool]) -> None:
        """Wait until the engine is busy with the container, or should have reported its exit."""
        busy = self._engine.busy
        signs = [busy.wait(self._container_id), self._watcher.found_ended(self._container_id)]
        if is_monitored():
            signs.append(self._watcher.exited(self._container_id))
        if await first_of(*signs) != 0:
            busy.probe(self._container_id())
            seconds = MONITORED_NOTICE_SECONDS if is_monitored() else NOTICE_SECONDS
            await first_of(busy.wait(self._container_id), asyncio.sleep(seconds))

    async def _describe_outage(self) -> AsyncGenerator[Holdup | Outage]:
        engine = self._engine
        if self._tracked_id:  # The engine may have been down since the daemon started.
            await self._watcher.find(self._tracked_id)
        while True:
            await asyncio.sleep(outage.POLL)  # There is no notification for this.
            if engine.is_up:
                return
            keeps_containers = engine.last is not None and engine.last.keeps_containers
            yield Outage(
                progress=self._look(self._tracked_id),
                endpoints=self._endpoints,
                seconds=asyncio.get_running_loop().time() - engine.state.value.since,
                is_long=outage.is_long_outage(engine, self._host.session),
                is_first_start=engine.is_starting,
                keeps_exit_code=keeps_containers or engine.state.value.is_slow,
            )

    async def _describe_holdup(self) -> AsyncGenerator[Holdup | Outage]:
        engine = self._engine
        container_id = self._container_id()
        now = asyncio.get_running_loop().time
        began = now()
        first = engine.busy.get(container_id)
        missed = f"container {container_id[:SHORT_ID]} has ended, but its engine has not noticed"
        process = None
        with contextlib.ExitStack() as opened:
            while True:
                # A restart may have begun a run that the engine has not described yet.
                if self._look(container_id, process) is not Progress.RUNNING and (
                    found := await asyncio.to_thread(engine.parts.processes.find, container_id)
                ):
                    opened.callback(found.close)
                    if not found.has_ended():
                        process, began = found, now()
                busy = engine.busy.get(container_id)
                progress = self._look(container_id, process)
                if busy is not None and busy.is_unstarted:
                    progress = Progress.UNSTARTED
                is_over = busy is None and progress is not Progress.EXITED
                if is_over or busy is not first or not engine.is_up:
                    return
                if busy is None:  # The engine may hear of the exit late, and only then get stuck.
                    engine.busy.probe(container_id)
                yield Holdup(
                    progress=progress,
                    endpoints=self._endpoints,
                    cause=str(busy or missed),
                    is_exit_missed=busy is None,
                    seconds=now() - began,
                )
                await asyncio.sleep(POLL if progress is Progress.RUNNING else SEARCH_INTERVAL)
