"""Resumes an earlier agent's running tasks one after another.

They serve without the agent. Resuming all of them at once would fill the event loop and the engine
with work, behind which new containers would have to wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agent.engines.inspections import TURN_SECONDS
from agent.tasks.host import ImageHost
from agent.tasks.phase import TaskPhase
from agent.tasks.task import ServiceTask
from agent.watched import Changes
from swarm.model import TaskState


class Backlog:
    """Decides when each task's lifecycle begins, and then calls ``begin``.

    Only a task that serves and is wanted waits for its turn, until something happens to it.
    """

    def __init__(self, host: ImageHost, begin: Callable[[ServiceTask], None]) -> None:
        self._host = host
        self._begin = begin
        self._waiting: dict[ServiceTask, str] = {}  # with the ID of each task's container
        self._changes = Changes()

    def add(self, own: ServiceTask) -> None:
        container = own.task.status.container
        self._waiting[own] = container.container_id if container else ""
        self._changes.notify()
        self.review(own)

    def review(self, own: ServiceTask) -> None:
        """Begin a waiting task now, unless it runs, is wanted and has its endpoints.

        After a migration, a task is cut off until it has been resumed.
        """
        if own not in self._waiting:
            return
        is_running = own.task.status.state is TaskState.RUNNING
        if not is_running or own.should_stop or own.backend.lacks_endpoints:
            self._release(own)

    def _release(self, own: ServiceTask) -> None:
        if self._waiting.pop(own, None) is not None:
            self._begin(own)

    async def run(self) -> None:
        """Give the waiting tasks their turns until cancelled."""
        while True:
            await self._changes.until(lambda: self._waiting)
            with self._host.engine.events() as events:
                while self._waiting:
                    await self._take_turn(next(iter(self._waiting)))
                    while not events.empty():
                        self._release_container(events.get_nowait().id)
                    self._release_exited()

    def _release_exited(self) -> None:
        """Begin the tasks that have ended without an event, because no agent was listening."""
        networks = self._host.networks.running
        if networks and (exited := networks.store.exited_tasks):
            for own in [own for own in self._waiting if own.task.id in exited]:
                self._release(own)

    def _release_container(self, container_id: str) -> None:
        for own, its_id in tuple(self._waiting.items()):
            if its_id == container_id:
                self._release(own)

    async def _take_turn(self, own: ServiceTask) -> None:
        networks = self._host.networks
        if self._host.engine.state.value.problem or networks.is_stalled:
            self._release(own)  # No task would finish its turn, and each needs its guards now.
        elif networks.running and networks.running.is_catching_up:
            await asyncio.sleep(TURN_SECONDS)
        else:
            self._release(own)
            resuming = {TaskPhase.FINDING, TaskPhase.RESUMING}
            await own.changes.until(lambda: own.phase not in resuming, TURN_SECONDS)
