"""Builds the statuses of a service task, and sends them to the managers."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import Final

from agent.networks.attachment import port_config
from agent.runtime.spec import State
from agent.session.service import Session
from agent.tasks.backend import Backend
from agent.tasks.container import Observed, TaskContainer
from agent.tasks.status import MESSAGES, container_status
from swarm.contract import ENGINE_WARNING
from swarm.model import PortStatus, PublishMode, Task, TaskReason, TaskState, TaskStatus
from swarm.status_messages import reason_of, split_warnings
from swarm.util.backoff import Backoff

HEALTH_REPORT_SECONDS: Final = (2.0, 120.0)
"""First and final interval between reports of a failing health check, which managers store."""


class Reporter:
    """Reports one task's status, and remembers what later statuses have to repeat.

    Attributes:
        state: the state that was last reported, by this agent or an earlier one.
        reason: the reason in that report.
        warnings: the engine's warnings about the container.
    """

    def __init__(
        self, task: Task, session: Session, container: TaskContainer, backend: Backend
    ) -> None:
        self._task_id = task.id
        self._session = session
        self._container = container
        self._backend = backend
        self.state = task.status.state
        self.reason = reason_of(task.status)
        self._known_container = task.status.container
        self._wait = ""
        self._message, self.warnings = split_warnings(task.status.message)
        self._has_run = self.state is TaskState.RUNNING
        self._healthy_at: int | None = None  # On the monotonic clock, in nanoseconds.

    def note_start(self) -> None:
        """Record that the command has started, so that a failure is not one of its start."""
        self._has_run = True

    def note_health(self) -> None:
        """Record the time if the container has started, and has no health check or passes it."""
        observed = self._container.observed
        if observed is not None and observed.state is not State.CREATED and observed.healthy:
            self._healthy_at = time.monotonic_ns()

    async def report_failing_checks(self) -> None:
        """Show in the status of a starting task why its health check fails, until cancelled."""
        intervals = Backoff(*HEALTH_REPORT_SECONDS)
        reported = ""
        while True:
            await asyncio.sleep(intervals.failed())
            observed = self._container.observed
            output = "" if observed is None else observed.health_output
            if output and output != reported and self.state is TaskState.STARTING:
                reported = output
                self.report(TaskState.STARTING, output)

    def report_wait(
        self, text: str, *, reason: TaskReason = TaskReason.NONE, has_process: bool = False
    ) -> None:
        """Show in the status what the task is waiting for. An empty text ends that."""
        if text != self._wait and self.state <= TaskState.RUNNING:
            self.report(self.state, text, reason=reason, has_process=has_process)
            self._wait = text

    def report(
        self,
        state: TaskState,
        err: str = "",
        *,
        reason: TaskReason = TaskReason.NONE,
        has_container: bool = True,
        has_process: bool = True,
    ) -> None:
        """Report a state. The default ``reason`` of a failure says whether the command has run."""
        observed = self._container.observed if has_container else None
        self.state = state
        self._message = MESSAGES.get(state, self._message)
        if state is TaskState.FAILED:
            reason = reason or (TaskReason.RUN_FAILED if self._has_run else TaskReason.START_FAILED)
        self.reason = reason
        self._wait = ""
        container = container_status(observed)
        if observed is None and has_container:  # The engine has not described it to this agent.
            container = self._known_container or container
        if not has_process:
            container = replace(container, pid=0)
        now = time.time_ns()
        healthy_for = self._healthy_for()
        # A run time tells the managers that the program has finished without ever listening.
        is_timed = state is TaskState.COMPLETE and self._backend.may_be_portless
        status = TaskStatus(
            timestamp=now,
            state=state,
            message=self._full_message(),
            err=err,
            container=container if state >= TaskState.STARTING else None,
            port_status=self._port_status(observed),
            run_time=healthy_for if is_timed else None,
            healthy_at=None if healthy_for is None else now - healthy_for,
            reason=reason,
            volumes=None if observed is None else observed.volumes,
        )
        self._session.report(self._task_id, status)

    def _healthy_for(self) -> int | None:
        """Return the nanoseconds since the task became healthy, or None if it never has."""
        if self._healthy_at is None and self._has_run:  # Nothing has waited for its health.
            self.note_health()
        return None if self._healthy_at is None else time.monotonic_ns() - self._healthy_at

    def _full_message(self) -> str:
        if self.state is not TaskState.FAILED:
            return ENGINE_WARNING.join((self._message, *self.warnings))
        # As on Docker's nodes, this exact message says that the task has run.
        return MESSAGES[TaskState.RUNNING] if self._has_run else self._message

    def _port_status(self, observed: Observed | None) -> PortStatus | None:
        ports = () if observed is None else observed.ports
        attachments = self._backend.attachments() if self.state < TaskState.COMPLETE else []
        for attachment in attachments:
            ports += tuple(port_config(text, PublishMode.HOST) for text in attachment.published)
        return PortStatus(ports=tuple(dict.fromkeys(ports))) if ports else None
