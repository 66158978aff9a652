"""The service tasks that managers have assigned to this node."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from functools import partial
from typing import Final

import structlog

from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.lifecycle.supervision import first_of
from agent.runtime.runtime import Runtime
from agent.runtime.session import CommandSession
from agent.runtime.spec import State
from agent.tasks import lifecycle
from agent.tasks.backlog import Backlog
from agent.tasks.container import Command, Observed, ResumeAgainError, TaskContainer
from agent.tasks.exec import serve_commands
from agent.tasks.host import ImageHost
from agent.tasks.listening import ListeningCheck, listening_versions
from agent.tasks.logs import publish_logs
from agent.tasks.one_off import OneOff, OneOffProcess
from agent.tasks.phase import TaskPhase
from agent.tasks.process import ProcessContainer, found_tasks
from agent.tasks.secrets import remove_others
from agent.tasks.spec import workload_id
from agent.tasks.start_limiter import StartLimiter
from agent.tasks.stop_signal import StopSignal
from agent.tasks.stopping import delete, stop_for_leave
from agent.tasks.task import ServiceTask
from agent.tasks.timing import TaskTiming
from agent.watched import Changes
from swarm.errors import PermissionDeniedError, PreconditionError, SwarmError, UnavailableError
from swarm.model import Task, TaskState, TaskStatus
from swarm.settings.one_off import origin_of

log = structlog.get_logger(component="tasks")


CLEANUP_SECONDS: Final = 60.0
"""Interval between searches for stray containers, which also follow each engine outage."""

QUIET_CLEANUP_ROUNDS: Final = 10
"""Number of those intervals between two searches while no task ends.

Listing the containers is most of the work that an idle node causes in the engine.
"""

ADOPT_SECONDS: Final = 10.0
"""How long ``service exec`` waits for a newly started agent to receive its assignments."""

INSPECT_SECONDS: Final = 30.0
"""How long ``service exec`` waits for the first inspection of a container."""

LEAVE_STEP_SECONDS: Final = 30.0
"""Seconds after which a leaving node stops waiting for its engine to delete another container."""


class TaskRunner:
    """Runs service tasks.

    Args:
        host: this node.
        runtime: runs commands. It must already have recovered the containers of an earlier agent.
        timing: timeouts of the task lifecycle.
        listening: finds the servers in a task's network namespace.
    """

    def __init__(
        self,
        host: ImageHost,
        runtime: Runtime,
        timing: TaskTiming | None = None,
        *,
        listening: ListeningCheck = listening_versions,
    ) -> None:
        self._listening = listening
        self._host = host
        self._session = host.session
        self._runtime = runtime
        self._timing = timing or TaskTiming()
        self._tasks: dict[str, ServiceTask] = {}
        self._runs: set[asyncio.Task[None]] = set()
        self._adopted = Changes()
        self._starts = StartLimiter()
        self._backlog = Backlog(host, self._begin)
        self._is_leaving = False
        self._stopping: list[ServiceTask] = []
        self._may_have_strays = False
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        """Manage the assigned tasks until cancelled. Their containers keep running afterwards.

        A normal start of the networks is awaited, because only they can drain a task.

        Raises:
            InvariantError: a bug was found.
        """
        await self._host.networks.settled()
        async with self._group as group:
            for task in found_tasks(self._runtime):
                # Managers may have missed the end of a command.
                self._service_task(task, has_image=False).report_container()
            logs = partial(publish_logs, self._session, self._containers)
            commands = partial(serve_commands, self._session, self._exec)
            group.create_task(SIDE_JOBS.run(SideJob.LOGS, logs))
            group.create_task(SIDE_JOBS.run(SideJob.EXEC, commands))
            group.create_task(self._delete_strays())
            group.create_task(self._backlog.run())
            await self._follow_assignments()

    async def _follow_assignments(self) -> None:
        session = self._session
        stand_ins: list[str] = []
        with session.changed_tasks.reader(task.id for task in session.tasks()) as changed:
            while True:
                former_stand_ins, stand_ins = stand_ins, self._stand_ins()
                for task_id in (*former_stand_ins, *changed()):
                    self._follow_assignment(task_id)
                await session.changes.changed()

    def _follow_assignment(self, task_id: str) -> None:
        task = self._session.task(task_id)
        if known := self._tasks.get(task_id):
            if not self._stands_in(known.task):
                known.update(task)
                self._backlog.review(known)
        elif task is not None and task.spec.attachment is None:
            self._start(task, has_image=task.spec.container is not None)

    @property
    def stopping(self) -> list[str]:
        """The names of the tasks that :meth:`stop_all` is waiting for."""
        return sorted(known.name for known in self._stopping)

    async def stop_all(self) -> None:
        """Give all tasks their stop signal and grace period, and start no others."""

        async def stop(known: ServiceTask) -> None:
            self._stopping.append(known)
            try:
                await stop_for_leave(known)
            finally:
                self._stopping.remove(known)

        await self._end_runs()
        async with asyncio.TaskGroup() as group:
            for known in self._tasks.values():
                group.create_task(stop(known))
            for found, has_image in await self._existing_tasks():
                if found.id not in self._tasks:  # No manager has been reached, for example.
                    task = self._session.task(found.id) or found
                    self._tasks[task.id] = self._service_task(task, has_image=has_image)
                    group.create_task(stop(self._tasks[task.id]))

    async def leave(self) -> None:
        """Delete the containers of all tasks, killing those that still run.

        A container that the engine does not delete in time is left to it.
        """
        await self._end_runs()
        async with asyncio.TaskGroup() as group:
            task_ids = {}
            for task, has_image in await self._existing_tasks():
                known = self._service_task(task, has_image=has_image)
                task_ids[group.create_task(delete(known))] = task.id
            pending = set(task_ids)
            while pending:
                done, pending = await asyncio.wait(
                    pending, timeout=LEAVE_STEP_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    break
            for deletion in pending:
                log.warning("task.leftover", task=task_ids[deletion], reason="its deletion hangs")
                deletion.cancel()
        remove_others(self._host.settings.run_dir, ())

    async def _end_runs(self) -> None:
        self._is_leaving = True
        for run in self._runs:
            run.cancel()
        if self._runs:
            await asyncio.wait(self._runs)

    def observed(self, task_id: str) -> Observed | None:
        """Return the last observed state of a task's container, or None if it has none."""
        known = self._tasks.get(task_id)
        return None if known is None else known.container.observed

    def running(self) -> list[tuple[Task, str]]:
        """Return the tasks that count as running and should go on, with their containers' IDs."""
        tasks = []
        for known in self._tasks.values():
            if known.reporter.state is TaskState.RUNNING and not known.should_stop:
                container = known.container.observed or known.task.status.container
                tasks.append((known.task, container.container_id if container else ""))
        return tasks

    def _start(self, task: Task, *, has_image: bool) -> None:
        if self._is_leaving:  # A new task would be left without its networks.
            return
        self._tasks[task.id] = self._service_task(task, has_image=has_image)
        self._backlog.add(self._tasks[task.id])
        self._adopted.notify()

    def _begin(self, known: ServiceTask) -> None:
        if not self._is_leaving:
            run = self._group.create_task(self._run(known.task.id))
            self._runs.add(run)
            run.add_done_callback(self._runs.discard)

    def _stand_ins(self) -> list[str]:
        if not self._session.unconfirmed_services:
            return []
        return [task_id for task_id, known in self._tasks.items() if self._stands_in(known.task)]

    def _stands_in(self, task: Task) -> bool:
        """Return whether to keep a task that restored managers do not know.

        It may have replaced one on a dead node after the backup, and be the only replica. It stays
        while the managers wait for that node, unless another task of its service is to start here,
        or they give away one of its addresses. Each heartbeat repeats this check.
        """
        session = self._session
        if task.service_id not in session.unconfirmed_services or session.task(task.id) is not None:
            return False
        networks = self._host.networks.running
        if networks is not None and networks.backends.has_lost_address(task.id, session.tasks()):
            return False
        return not any(
            other.service_id == task.service_id
            and other.desired_state is TaskState.RUNNING
            and other.status.state < TaskState.RUNNING
            for other in session.tasks()
        )

    async def _run(self, task_id: str) -> None:
        known = self._tasks[task_id]
        await self._session.changes.until(lambda: not self._stands_in(known.task))
        with contextlib.suppress(ResumeAgainError):
            await lifecycle.run(known)
        del self._tasks[task_id]
        self._may_have_strays = True
        if task := self._session.task(task_id):  # The task is still assigned to this node.
            self._start(task, has_image=task.spec.container is not None)

    def _containers(self) -> list[tuple[Task, TaskContainer]]:
        """Return the tasks whose containers have been started, paired with those containers.

        Following the log of an unstarted container would end at once.
        """
        started = []
        for service_task in self._tasks.values():
            observed = service_task.container.observed
            if observed is not None:
                has_started = observed.state is not State.CREATED
            else:  # It may be in the backlog.
                is_running = service_task.task.status.state is TaskState.RUNNING
                is_unseen = service_task.phase is TaskPhase.FINDING
                has_started = is_running and is_unseen and self._host.engine.is_up
            if has_started:
                started.append((service_task.task, service_task.container))
        return started

    async def _exec(self, task_id: str, command: Command) -> CommandSession:
        if not self._host.settings.service_exec:
            raise PermissionDeniedError(
                "commands in tasks are turned off by service-exec = false in its daemon.toml"
            )
        await self._adopted.until(lambda: task_id in self._tasks, ADOPT_SECONDS)
        known = self._tasks.get(task_id)
        if command.starts_task:
            if known is None or not isinstance(known.container, OneOff):
                raise PreconditionError("the node has not received the task")
            return await known.container.handshake.start(command)
        observed = known and known.container.observed
        if known is not None and observed is None:
            try:
                observed = await asyncio.wait_for(known.container.observe(), INSPECT_SECONDS)
            except TimeoutError:
                raise UnavailableError(f"the engine is busy with container {known.name}") from None
        if not known or not observed or observed.state.over:
            raise PreconditionError("the task is not running")
        return await known.container.exec(command)

    async def _delete_strays(self) -> None:
        """Delete the containers of unassigned tasks, periodically and after engine outages."""
        session = self._session
        engine = self._host.engine.state
        networks = self._host.networks
        await session.changes.until(lambda: session.has_all_tasks)
        while True:
            seen = engine.value
            self._may_have_strays = False
            for task, has_image in await self._existing_tasks():
                is_stray = task.id not in self._tasks and session.task(task.id) is None
                if is_stray and not self._is_leaving:
                    log.info("task.orphaned", task=task.id)
                    ended = replace(task, status=TaskStatus(state=TaskState.ORPHANED))
                    self._start(ended, has_image=has_image)  # Its replacements wait until it stops.
                    self._tasks[task.id].update(None)
            known = (*self._tasks, *(task.id for task in session.tasks()))
            remove_others(self._host.settings.run_dir, set(map(workload_id, known)))
            await self._delete_stray_images()
            if engine.value != seen:
                continue
            if networks.running is None:
                await first_of(engine.changed(CLEANUP_SECONDS), networks.started())
                continue
            if not seen.problem:  # During an outage, some containers may be unknown.
                networks.running.clients.keep_tasks(known)
            for _ in range(QUIET_CLEANUP_ROUNDS):
                await engine.changed(CLEANUP_SECONDS)
                if self._may_have_strays or engine.value != seen:
                    break

    async def _delete_stray_images(self) -> None:
        if not self._host.engine.can_run:
            return
        from agent.tasks.kept_files import remove_stray_images  # It loads the HTTP library.

        with contextlib.suppress(SwarmError):  # The next search tries again.
            engine = await self._host.engine.require()
            await remove_stray_images(engine, lambda task_id: task_id in self._tasks)

    async def _existing_tasks(self) -> list[tuple[Task, bool]]:
        """Return the tasks that have a container on this host, as (task, has_image) pairs."""
        tasks = [(task, False) for task in found_tasks(self._runtime)]
        try:
            tasks += [(task, True) for task in await self._host.found_tasks()]
        except SwarmError as error:
            log.warning("tasks.unknown", reason=str(error))
            self._may_have_strays = True
        return tasks

    def _container(self, task: Task, *, has_image: bool) -> TaskContainer:
        is_one_off = origin_of(task.service_annotations.labels) is not None
        if not has_image:
            kind = OneOffProcess if is_one_off else ProcessContainer
            return kind(self._runtime, self._host.networks, task)
        # Imported lazily, so that hosts without image tasks never load the HTTP library.
        from agent.tasks.adoption import AdoptedContainer
        from agent.tasks.image import ImageContainer
        from agent.tasks.one_off_image import OneOffContainer

        if is_one_off:
            return OneOffContainer(self._host, task)
        if task.status.state is TaskState.ASSIGNED:
            return ImageContainer(self._host, task)
        return AdoptedContainer(self._host, task)

    def _service_task(self, task: Task, *, has_image: bool) -> ServiceTask:
        return ServiceTask(
            task,
            session=self._session,
            networks=self._host.networks,
            container=self._container(task, has_image=has_image),
            timing=self._timing,
            listening=self._listening,
            others=self._tasks.values,
            starts=self._starts,
            stop_signal=StopSignal.of_task(self._host.settings.run_dir, task.id),
        )
