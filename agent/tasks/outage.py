"""Decides what happens to a task when its engine stops responding.

A container serves without its engine, so an outage alone never ends a running task. The node
reports a long outage, and the managers shut down the tasks that they can replace elsewhere.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from agent.engines.host import HostEngine
from agent.runtime.watcher import Condition
from agent.session.events import SessionPhase
from agent.session.service import Session
from agent.tasks.container import ContainerLostError
from agent.tasks.host import ImageHost
from agent.tasks.status import may_finish
from swarm.model import Task, TaskState

MISSED_HEARTBEATS: Final = 3
"""Number of heartbeat periods after which the tasks of an unresponsive engine should move.

Managers wait just as long for an unresponsive node.
"""

MIN_OUTAGE: Final = 12.0
"""Minimum length of an engine outage before its tasks should move, in seconds.

This is longer than a single unanswered health check of the engine.
"""

POLL: Final = 0.25


def _outage_limit(session: Session) -> float:
    return max(MISSED_HEARTBEATS * session.heartbeat_period, MIN_OUTAGE)


def is_long_outage(engine: HostEngine, session: Session) -> bool:
    """Return whether the engine has been down for so long that its tasks should move."""
    seconds = asyncio.get_running_loop().time() - engine.state.value.since
    return not engine.can_run and seconds >= _outage_limit(session)


async def report_long_outages(engine: HostEngine, session: Session) -> None:
    """Update the node's description as soon as an outage becomes long, until cancelled."""
    async for _ in engine.state:
        while engine.state.value.problem and not is_long_outage(engine, session):
            await engine.state.changed(POLL)
        session.update_description()


class OutageGuard:
    """Gives a task up if its engine fails, depending on whether its process still runs."""

    def __init__(self, host: ImageHost, task: Task) -> None:
        self._host = host
        self._task = task
        self._watcher = host.engine.watcher
        self._container_id = task.status.container.container_id if task.status.container else ""

    def note_process(self, root: Path, pid: int, container_id: str) -> None:
        """Start tracking the container's init process.

        ``pid`` is in the engine's PID namespace, and ``root`` is the engine's root directory.
        """
        if container_id != self._container_id:
            self.forget_process()
            self._container_id = container_id
        self._watcher.track(container_id, root / f"proc/{pid}")

    def forget_process(self) -> None:
        self._watcher.forget(self._container_id)

    async def run(self, should_stop: Callable[[], bool]) -> None:
        """Raise ContainerLostError when the task cannot go on without its engine.

        That is the case if its process has ended, or if it must start or stop in a long outage.
        """
        engine = self._host.engine
        session = self._host.session
        await self._await_outage()
        if self._container_id:  # The engine may have been down since the daemon started.
            await self._watcher.find(self._container_id)
        while True:
            await asyncio.sleep(POLL)  # Poll: there is no notification for this.
            if not engine.is_up and self._has_ended() and not self._needs_exit_code():
                raise ContainerLostError("the container ended while its engine was down")
            if is_long_outage(engine, session):
                is_running = self._watcher.condition(self._container_id) is Condition.RUNNING
                has_managers = session.phase is SessionPhase.ACTIVE  # A replacement needs them.
                may_wait = engine.is_starting and self._task.status.state < TaskState.STARTING
                may_wait = may_wait or (self._has_ended() and self._needs_exit_code())
                if should_stop() or (has_managers and not is_running and not may_wait):
                    seconds = asyncio.get_running_loop().time() - engine.state.value.since
                    raise ContainerLostError(
                        f"the container engine did not answer for {seconds:.0f} s"
                    )
            await self._await_outage()

    async def _await_outage(self) -> None:
        engine = self._host.engine
        await engine.state.until(lambda: not engine.is_up)

    def _has_ended(self) -> bool:
        return self._watcher.condition(self._container_id) is Condition.ENDED

    def _needs_exit_code(self) -> bool:
        """Return whether to wait for the exit code, to avoid rerunning a command that succeeded."""
        engine = self._host.engine
        keeps_containers = engine.last is not None and engine.last.keeps_containers
        return may_finish(self._task) and (keeps_containers or engine.state.value.is_slow)
