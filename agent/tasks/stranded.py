"""Reports and stops tasks while the node's networks cannot start.

The :class:`~agent.tasks.runner.TaskRunner` needs those networks. But the managers still get the
node's heartbeats, and so rely on it to say when a task has ended. The runner cleans up later.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import structlog

from agent.engines.host import HostEngine
from agent.keeper.order_files import record_stop_signal
from agent.lifecycle.supervision import first_of
from agent.runtime.runtime import Runtime
from agent.runtime.spec import State
from agent.session.events import SessionPhase
from agent.session.service import Session
from agent.tasks.container import ContainerLostError, ExistingContainer
from agent.tasks.endpoints import overlays
from agent.tasks.process import RuntimeContainer
from agent.tasks.status import MESSAGES, container_status, explain_absence, may_give_up, outcome_of
from agent.tasks.stop_signal import StopSignal
from agent.watched import Changes, next_poll
from swarm.compat_messages import split_warnings
from swarm.errors import SwarmError
from swarm.model import Task, TaskState, TaskStatus
from swarm.settings.stop_grace import stop_grace_of

PATIENCE: Final = 5.0
"""Seconds for which the networks may be stuck before any task is given up. Two retries fit in."""

INTERVAL: Final = 2.0
"""Seconds between inspections of a container."""

log = structlog.get_logger(component="tasks")


@dataclass(frozen=True, kw_only=True)
class StrandedTasks:
    """The tasks of a node without a task runner.

    Attributes:
        is_stuck: returns whether there is no runner because the networks fail or hang.
        changes: is notified when that changes.
    """

    session: Session
    engine: HostEngine
    runtime: Runtime
    run_dir: Path
    is_stuck: Callable[[], bool]
    changes: Changes

    async def run(self) -> None:
        """Watch the assigned tasks whenever the networks are stuck, until cancelled."""

        def has_recovered() -> bool:
            return not self.is_stuck()

        while True:
            await self.changes.until(self.is_stuck)
            if not await self.changes.until(has_recovered, PATIENCE):
                await first_of(self._watch_all(), self.changes.until(has_recovered))

    async def _watch_all(self) -> None:
        known: set[str] = set()
        async with asyncio.TaskGroup() as group:
            async for tasks in self.session.changes.values(self.session.tasks):
                for task in tasks:
                    is_active = task.status.state <= TaskState.RUNNING
                    if is_active and task.spec.attachment is None and task.id not in known:
                        known.add(task.id)
                        group.create_task(self._watch(task.id, self._container(task)))

    def _container(self, task: Task) -> ExistingContainer:
        if task.spec.container is None:
            return RuntimeContainer(self.runtime, task)
        # Imported lazily, so that hosts without image tasks never load the HTTP library.
        from agent.tasks.engine_container import EngineContainer

        return EngineContainer(self.engine, task)

    async def _watch(self, task_id: str, container: ExistingContainer) -> None:
        """Inspect a task's container until its end has been reported."""
        last_error = ""
        while task := self.session.task(task_id):
            try:
                if outcome := await self._outcome(task, container):
                    self._report(task, container, *outcome)
                    return
            except ContainerLostError as lost:
                self._report(task, container, TaskState.SHUTDOWN, str(lost))
                return
            except SwarmError as error:
                if str(error) != last_error:
                    log.warning("task.unobserved", task=task_id, reason=str(error))
                last_error = str(error)
            await next_poll(INTERVAL)

    async def _outcome(
        self, task: Task, container: ExistingContainer
    ) -> tuple[TaskState, str] | None:
        """Stop a task if it should stop. Return its final state and error, if it has ended."""
        observed = await container.observe()
        if not self.is_stuck():  # The runner has just taken over.
            return None
        if observed is None or observed.state is State.CREATED:
            if task.status.state >= TaskState.STARTING:
                return TaskState.FAILED, explain_absence(task.status, observed)
            has_managers = self.session.phase is SessionPhase.ACTIVE  # Only they can replace it.
            if not has_managers or not may_give_up(task):
                return None
            # The runner may appear before the managers have answered, and must not start the task.
            record_stop_signal(self.run_dir, task.id, time.monotonic())
            return TaskState.SHUTDOWN, "the node's networks could not start"
        stop_signal = StopSignal.of_task(self.run_dir, task.id)
        if observed.state.over and not stop_signal.was_sent:
            await container.check_exit()
            return outcome_of(observed)
        if self._should_stop(task) or stop_signal.was_sent:
            await stop_signal.stop(container, stop_grace_of(task))
            return TaskState.SHUTDOWN, ""
        return None

    def _should_stop(self, task: Task) -> bool:
        """Return whether a task is unwanted, and clients would not keep using it after its stop.

        Without gossip, no task can be withdrawn. Other nodes use all tasks of this node until the
        service has one elsewhere, so scaling down to some of them has to wait.
        """
        if task.desired_state is TaskState.REMOVE and overlays(task):
            peers = (other for other in self.session.tasks() if other.service_id == task.service_id)
            return all(peer.desired_state is not TaskState.RUNNING for peer in peers)
        return task.desired_state > TaskState.RUNNING

    def _report(self, task: Task, container: ExistingContainer, state: TaskState, err: str) -> None:
        observed = container.observed
        last_message = MESSAGES[TaskState.RUNNING]
        if observed is None or observed.state is State.CREATED:
            observed = None
            last_message, _ = split_warnings(task.status.message)
        status = TaskStatus(
            timestamp=time.time_ns(),
            state=state,
            message=MESSAGES.get(state, last_message),
            err=err,
            container=container_status(observed),
        )
        log.warning("task.stranded", task=task.id, state=state.name, reason=err)
        self.session.report(task.id, status)
