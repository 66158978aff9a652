"""Holds the state of a service task, which the steps of its lifecycle share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import TypeVar

import structlog

from agent.lifecycle.supervision import first_of
from agent.networks import Stage
from agent.networks.current import CurrentNetworks
from agent.runtime.spec import State
from agent.session.service import Session
from agent.tasks.backend import Backend
from agent.tasks.container import TaskContainer
from agent.tasks.endpoints import overlays
from agent.tasks.listening import ListeningCheck, listening_versions
from agent.tasks.names import container_name
from agent.tasks.neighbours import have_same_service, may_share_data
from agent.tasks.phase import HOLDS_NOTHING, WINDING_DOWN, TaskPhase
from agent.tasks.reporter import Reporter
from agent.tasks.silence import Holdup, Progress
from agent.tasks.start_limiter import StartLimiter
from agent.tasks.status import outcome_of
from agent.tasks.stop_signal import StopSignal
from agent.tasks.timing import TaskTiming
from agent.watched import Changes
from swarm.contract import SHORT_ID
from swarm.errors import InvariantError, SwarmError
from swarm.model import Task, TaskState, TaskVolumes
from swarm.settings.local_data import local_volumes

T = TypeVar("T")

log = structlog.get_logger(component="tasks")


class ServiceTask:
    """One service task on this node: its state, and the components that act on it.

    ``others`` is a function that returns all service tasks on this node, which share ``starts``.
    ``stop_signal`` knows whether a keeper or an earlier daemon has begun to stop the task.

    :func:`agent.tasks.lifecycle.run` takes it through the phases of :mod:`agent.tasks.phase`.

    Attributes:
        task: the latest version of the task from the managers.
        phase: what this node is doing about the task.
        holdup: why the engine does not answer about its container, if that is so.
        changes: notified when the task or its phase changes.
    """

    def __init__(
        self,
        task: Task,
        *,
        session: Session,
        networks: CurrentNetworks,
        container: TaskContainer,
        timing: TaskTiming,
        others: Callable[[], Iterable[ServiceTask]],
        starts: StartLimiter | None = None,
        stop_signal: StopSignal | None = None,
        listening: ListeningCheck = listening_versions,
    ) -> None:
        self.backend = Backend(lambda: self.task, networks, timing, listening)
        self.stop_signal = stop_signal or StopSignal()
        self.task = task
        self.assignment: Task | None = task  # None while the managers do not assign it.
        self.session = session
        self.networks = networks
        self.container = container
        self.timing = timing
        self.others = others
        self.starts = starts or StartLimiter()
        self.changes = Changes()
        self.holdup: Holdup | None = None
        self.reporter = Reporter(task, session, container, self.backend)
        self.phase = (
            TaskPhase.STRAY if task.status.state >= TaskState.COMPLETE else TaskPhase.FINDING
        )

    @property
    def name(self) -> str:
        """The task's name for users. One that was found in the runtime has only an ID."""
        if self.task.service_annotations.name:
            return container_name(self.task)
        return self.task.id[:SHORT_ID]

    def update(self, task: Task | None) -> None:
        """Apply the latest version of the task, which is None if the manager has removed it."""
        if task is not self.assignment:
            self.assignment = task
            self.task = task or self.task
            self.changes.notify()

    def enter(self, phase: TaskPhase) -> None:
        self.phase = self.phase.to(phase)
        self.changes.notify()

    @property
    def is_written_off(self) -> bool:
        """Whether the managers no longer hold back the task's replacement until it has stopped."""
        return self.assignment is None or self.task.status.state is TaskState.ORPHANED

    @property
    def is_stray(self) -> bool:
        """Whether the managers consider the task ended, although its command may still run."""
        if self.phase is TaskPhase.STRAY:
            return True
        return self.is_written_off and self.phase not in HOLDS_NOTHING

    @property
    def should_stop(self) -> bool:
        is_unwanted = self.is_written_off or self.task.desired_state > TaskState.RUNNING
        return is_unwanted or self.stop_signal.was_sent

    @property
    def may_run(self) -> bool:
        observed = self.container.observed
        if observed is None:
            return self.task.status.container is not None
        return not observed.state.over

    @property
    def may_start_late(self) -> bool:
        """Whether the engine hangs in the container's start, which cannot be cancelled."""
        return self.holdup is not None and self.holdup.progress is Progress.UNSTARTED

    @property
    def _is_serving(self) -> bool:
        """Whether the task is wanted, and was running and connected when it was last seen."""
        if self.should_stop or self.phase in WINDING_DOWN:
            return False
        if self.reporter.state is not TaskState.RUNNING:
            return False
        observed = self.container.observed
        if observed is not None and (observed.state.over or observed.unhealthy):
            return False
        if self.networks.running is None or not overlays(self.task):
            return True
        return self.backend.stage() is Stage.SERVING or self.backend.is_portless

    async def unless_stopping(self, work: Awaitable[object]) -> bool:
        """Await ``work``, but cancel it and return False if the task must stop first."""
        return await first_of(work, self.changes.until(lambda: self.should_stop)) == 0

    async def retry_while_serving(self, step: Callable[[], Awaitable[T]]) -> T:
        """Run a step, and repeat it after an error for as long as the task is serving.

        An error of the engine or the host is no reason to stop a container that works.
        """
        while True:
            try:
                return await step()
            except SwarmError as error:
                if isinstance(error, InvariantError) or not self._is_serving:
                    raise
                log.warning("task.unobserved", task=self.task.id, reason=str(error))
            await self.changes.changed(self.timing.retry)

    def strays(self) -> list[ServiceTask]:
        """Return the service's replaced tasks on this node that may still run."""
        return [other for other in self.others() if other.blocks(self.task)]

    def blocks(self, task: Task) -> bool:
        """Return whether this is a stray that another task has to wait for."""
        if not self.is_stray or not have_same_service(task, self.task):
            return False
        return not self.may_start_late or may_share_data(task, self.task)

    async def make_way(self, task: Task) -> str:
        """Wait a while for this stray to stop blocking a task. Return why it still does, or ""."""
        if await self.changes.until(lambda: not self.blocks(task), self.timing.patience):
            return ""
        text = f"waiting for the earlier task {self.name} to stop"
        return text if self.holdup is None else f"{text}: {self.holdup.cause}"

    def report_container(self) -> None:
        """Report to the managers that the container is running, or how it has exited."""
        observed = self.container.observed
        if observed is None or observed.state is State.CREATED:
            return
        if not observed.message:  # Otherwise, the runtime may have failed to start the command.
            self.reporter.note_start()
        if observed.state is State.RUNNING:
            if self.networks.running is not None:  # Only they know whether it is announced.
                self.report_running()
        elif self.stop_signal.was_sent:
            self.reporter.report(TaskState.SHUTDOWN)
        else:
            self.reporter.report(*outcome_of(observed))

    def report_running(self) -> None:
        """Report a task that is announced as running, unless the managers know its process."""
        observed = self.container.observed
        if observed is None or observed.state is not State.RUNNING:
            return
        known = self.task.status.container
        process = observed.container_id, observed.pid
        is_other = known is not None and (known.container_id, known.pid) != process
        is_news = self.task.status.state is not TaskState.RUNNING or is_other
        if is_news and (self.backend.stage() is not Stage.STARTING or self.backend.is_portless):
            self.reporter.report(TaskState.RUNNING)
        elif not is_news and _are_volumes_news(self.task, observed.volumes):
            self.session.report(self.task.id, replace(self.task.status, volumes=observed.volumes))


def _are_volumes_news(task: Task, volumes: TaskVolumes | None) -> bool:
    """Return whether the managers know a task's volumes only from a spec that misleads them.

    That happens if the task was started by an agent that reports no volumes, such as Docker's.
    """
    if volumes is None or task.status.volumes is not None:
        return False
    return bool(volumes.anonymous_paths) or volumes.has_local != bool(local_volumes(task.spec))
