"""The service tasks that managers have assigned to this node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from agent.networks import Networks
from agent.runtime.runtime import Runtime
from agent.runtime.spec import State
from agent.session.service import Session
from agent.tasks.container import TaskContainer, TaskRuntime
from agent.tasks.images import Images
from agent.tasks.logs import LogPublisher
from agent.tasks.process import Processes
from agent.tasks.task import ServiceTask, TaskTiming
from swarm.errors import SwarmError
from swarm.model import Task

log = structlog.get_logger(component="tasks")


CLEANUP_SECONDS: Final = 60.0
"""Interval at which containers of tasks that are gone are looked for, and also when the engine returns."""


class TaskRunner:
    """Runs service tasks.

    Args:
        session: the session with a manager.
        networks: this node's networks.
        runtime: runs commands. It must already have recovered the containers of an earlier agent.
        images: runs images.
        timing: timeouts of the task lifecycle.
    """

    def __init__(
        self,
        *,
        session: Session,
        networks: Networks,
        runtime: Runtime,
        images: Images,
        timing: TaskTiming | None = None,
    ) -> None:
        self._session = session
        self._networks = networks
        self._processes = Processes(runtime, networks)
        self._images = images
        self._timing = timing or TaskTiming()
        self._tasks: dict[str, ServiceTask] = {}
        self._runs: set[asyncio.Task[None]] = set()
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        """Run tasks until cancelled; their commands continue.

        Raises:
            InvariantError: a bug was found.
        """
        async with self._group as group:
            for task_id in await self._processes.task_ids():
                # Managers may have missed the end of a command.
                self._service_task(Task(id=task_id), self._processes).report_container()
            group.create_task(LogPublisher(self._session, self._containers).run())
            group.create_task(self._delete_orphans())
            async for tasks in self._session.changes.values(self._session.tasks):
                for task_id, known in self._tasks.items():
                    known.update(self._session.task(task_id))
                for task in tasks:
                    if task.spec.attachment is None and task.id not in self._tasks:
                        self._start(task)

    async def leave(self) -> None:
        """Stop and delete all tasks before this node leaves the cluster."""
        for run in self._runs:
            run.cancel()
        await self._delete_unless(lambda _: False)

    def _start(self, task: Task) -> None:
        runtime = self._processes if task.spec.container is None else self._images
        self._tasks[task.id] = self._service_task(task, runtime)
        run = self._group.create_task(self._run(task.id))
        self._runs.add(run)
        run.add_done_callback(self._runs.discard)

    async def _run(self, task_id: str) -> None:
        await self._tasks[task_id].run()
        del self._tasks[task_id]
        if (
            task := self._session.task(task_id)
        ) is not None:  # it has been assigned again meanwhile
            self._start(task)

    def _containers(self) -> list[tuple[Task, TaskContainer]]:
        """Return the containers that have been started; a log that is followed earlier would end at once."""
        return [
            (each.task, each.container)
            for each in self._tasks.values()
            if each.container.observed and each.container.observed.state is not State.CREATED
        ]

    async def _delete_orphans(self) -> None:
        """Delete the containers of tasks that no longer exist, now and whenever the engine may show others."""
        session, engine = self._session, self._images.engine.state
        await session.changes.until(lambda: session.has_all_tasks)
        while True:
            seen = engine.value
            await self._delete_unless(lambda key: key in self._tasks or session.task(key))
            if engine.value == seen:
                await engine.changed(CLEANUP_SECONDS)

    async def _delete_unless(self, is_needed: Callable[[str], object]) -> None:
        for runtime in (self._processes, self._images):
            try:
                task_ids = await runtime.task_ids()
            except SwarmError as error:
                log.warning("tasks.unknown", reason=str(error))
                continue
            for task_id in task_ids:
                if not is_needed(task_id):
                    log.info("task.deleting", task=task_id)
                    await self._service_task(Task(id=task_id), runtime).delete()

    def _service_task(self, task: Task, runtime: TaskRuntime) -> ServiceTask:
        return ServiceTask(
            task,
            session=self._session,
            networks=self._networks,
            container=runtime.container(task),
            timing=self._timing,
            others=self._tasks.values,
        )
