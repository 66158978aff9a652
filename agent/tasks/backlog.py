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

    def add(self, service_task: ServiceTask) -> None:
        container = service_task.task.status.container
        self._waiting[service_task] = container.container_id if container else ""
        self._changes.notify()
        self.review(service_task)

    def review(self, service_task: ServiceTask) -> None:
        """Begin a waiting task now, unless it runs, is wanted and has its endpoints.

        After a migration, a task is cut off until it has been resumed.
        """
        if service_task not in self._waiting:
            return
        is_running = service_task.task.status.state is TaskState.RUNNING
        if not is_running or service_task.should_stop or service_task.backend.lacks_endpoints:
            self._release(service_task)

    def _release(self, service_task: ServiceTask) -> None:
        if self._waiting.pop(service_task, None) is not None:
            self._begin(service_task)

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
            for service_task in [
                service_task for service_task in self._waiting if service_task.task.id in exited
            ]:
                self._release(service_task)

    def _release_container(self, container_id: str) -> None:
        for service_task, its_id in tuple(self._waiting.items()):
            if its_id == container_id:
                self._release(service_task)

    async def _take_turn(self, service_task: ServiceTask) -> None:
        networks = self._host.networks
        if self._host.engine.state.value.problem or networks.is_stalled:
            self._release(
                service_task
            )  # No task would finish its turn, and each needs its guards now.
        elif networks.running and networks.running.is_catching_up:
            await asyncio.sleep(TURN_SECONDS)
        else:
            self._release(service_task)
            resuming = {TaskPhase.FINDING, TaskPhase.RESUMING}
            await service_task.changes.until(
                lambda: service_task.phase not in resuming, TURN_SECONDS
            )
