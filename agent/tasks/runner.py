"""The service tasks that managers have assigned to this node."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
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
        self._group: asyncio.TaskGroup | None = None
        self._ready = asyncio.Event()
        self._complete = False  # managers have sent all tasks of this node

    async def run(self) -> None:
        """Run tasks until cancelled; their commands continue.

        Raises:
            InvariantError: a bug was found.
        """
        try:
            async with asyncio.TaskGroup() as group:
                self._group = group
                for task_id in await self._processes.task_ids():
                    # Managers may have missed the end of a command.
                    self._service_task(Task(id=task_id), self._processes).report_container()
                for task in self._session.tasks():
                    self.assigned(task)
                publisher = LogPublisher(self._session, self._containers)
                group.create_task(publisher.run())
                self._ready.set()
                while True:
                    await self._images.engine.state.changed(CLEANUP_SECONDS)
                    await self._delete_orphans()
        finally:
            self._group = None

    async def ready(self) -> None:
        """Wait until assignments are handled."""
        await self._ready.wait()

    async def leave(self) -> None:
        """Stop and delete all tasks before this node leaves the cluster."""
        for run in self._runs:
            run.cancel()
        for runtime in (self._processes, self._images):
            for task_id in await _task_ids(runtime):
                await self._service_task(Task(id=task_id), runtime).delete()

    def assigned(self, task: Task) -> None:
        """Handle a task that is new or has changed; attachments are ignored."""
        if task.spec.attachment is not None or self._group is None:
            return
        if task.id in self._tasks:
            self._tasks[task.id].update(task)
            return
        runtime = self._processes if task.spec.container is None else self._images
        self._tasks[task.id] = self._service_task(task, runtime)
        run = self._group.create_task(self._run(self._tasks[task.id]))
        self._runs.add(run)
        run.add_done_callback(self._runs.discard)

    def removed(self, task_id: str) -> None:
        """Handle a task that the manager has deleted."""
        if task_id in self._tasks:
            self._tasks[task_id].update(None)

    def assignments_complete(self) -> None:
        """Handle the end of a complete list of assignments: delete the tasks that are not in it."""
        if self._group is None:
            return
        self._complete = True
        for task_id in self._tasks.keys() - {task.id for task in self._session.tasks()}:
            self.removed(task_id)
        self._group.create_task(self._delete_orphans())

    def _containers(self) -> list[tuple[Task, TaskContainer]]:
        """Return the containers that have been started; a log that is followed earlier would end at once."""
        return [
            (each.task, each.container)
            for each in self._tasks.values()
            if each.container.observed and each.container.observed.state is not State.CREATED
        ]

    async def _delete_orphans(self) -> None:
        """Delete the containers of tasks that no longer exist."""
        for runtime in (self._processes, self._images):
            for task_id in await _task_ids(runtime) if self._complete else ():
                known = {*self._tasks, *(task.id for task in self._session.tasks())}
                if task_id not in known:
                    log.info("task.orphaned", task=task_id)
                    await self._service_task(Task(id=task_id), runtime).delete()

    async def _run(self, task: ServiceTask) -> None:
        await task.run()
        del self._tasks[task.task.id]
        if not task.removed:  # the manager has assigned it again meanwhile
            self.assigned(task.task)

    def _service_task(self, task: Task, runtime: TaskRuntime) -> ServiceTask:
        return ServiceTask(
            task,
            session=self._session,
            networks=self._networks,
            container=runtime.container(task),
            timing=self._timing,
            others=self._tasks.values,
        )


async def _task_ids(runtime: TaskRuntime) -> Collection[str]:
    """Return the tasks that a runtime has containers of; none while it does not answer."""
    try:
        return await runtime.task_ids()
    except SwarmError as error:
        log.warning("tasks.unknown", reason=str(error))
        return ()
