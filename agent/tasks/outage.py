"""Gives up a task when its engine stops responding or misses the exit of its container."""

from __future__ import annotations

import asyncio
import contextlib
import os
from pathlib import Path
from typing import Final

from agent.session.events import SessionPhase
from agent.tasks.container import ContainerLostError
from agent.tasks.host import ImageHost
from swarm.model import Task
from swarm.specs import restart_policy_of

MISSED_HEARTBEATS: Final = 3
"""Number of heartbeat periods after which the tasks of an unresponsive engine are given up.

Managers wait just as long for an unresponsive node.
"""

MIN_OUTAGE: Final = 12.0
"""Minimum length of an engine outage before its tasks are given up, in seconds.

This is longer than a single unanswered health check of the engine.
"""

POLL: Final = 0.25

LOOK_INTERVAL: Final = 15.0
MAX_LOOKS: Final = 3
"""Number of polls that must find a process dead before its engine is assumed to have missed it."""


class OutageGuard:
    """Monitors a task's process directly, in case its container engine fails."""

    def __init__(self, host: ImageHost, task: Task) -> None:
        self._host = host
        self._task = task
        self._process: int | None = None  # a file in /proc, which outlives the engine and its pid

    def note_process(self, root: Path, pid: int, container_id: str) -> None:
        """Start tracking the container's init process.

        ``pid`` is in the engine's PID namespace, and ``root`` is the engine's root directory.
        """
        if self._process is None or self._has_ended():  # a user may have restarted the container
            with contextlib.suppress(OSError), (root / f"proc/{pid}/cgroup").open("rb") as file:
                if container_id.encode() in file.read():
                    self.forget_process()
                    self._process = os.dup(file.fileno())

    def forget_process(self) -> None:
        if self._process is not None:
            os.close(self._process)
            self._process = None

    async def run(self) -> None:
        """Raise ContainerLostError after a long engine outage or an unreported container exit."""
        engine = self._host.engine
        session = self._host.session
        loop = asyncio.get_running_loop()
        while True:
            await self._await_outage()
            await asyncio.sleep(POLL)  # there is no notification for another namespace's process
            if not engine.is_up and self._has_ended() and not self._needs_exit_code():
                raise ContainerLostError("the container ended while its engine was down")
            limit = max(MISSED_HEARTBEATS * session.heartbeat_period, MIN_OUTAGE)
            is_over = not engine.can_run and loop.time() >= engine.state.value.since + limit
            if is_over and session.phase is SessionPhase.ACTIVE:  # else nothing would replace it
                raise ContainerLostError(
                    f"the container engine did not answer for {limit:.0f} s: the container was "
                    "disconnected, and is stopped when the engine returns"
                )

    async def _await_outage(self) -> None:
        """Wait for an engine outage, polling the container's process meanwhile.

        If the process exits while containerd restarts, Docker shows it as running forever.
        """
        engine = self._host.engine
        looks = 0
        while looks < MAX_LOOKS:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_INTERVAL):
                    await engine.state.until(lambda: not engine.is_up)
                return
            looks = looks + 1 if self._has_ended() else 0
        raise ContainerLostError("the container has ended, but its engine has not noticed")

    def _has_ended(self) -> bool:
        try:
            if self._process is not None:
                os.pread(self._process, 1, 0)
        except OSError as error:
            return isinstance(error, ProcessLookupError)
        return False

    def _needs_exit_code(self) -> bool:
        """Return whether to wait for the exit code, to avoid rerunning a command that succeeded."""
        task = self._task
        engine = self._host.engine
        may_finish = (
            task.job_iteration is not None or not restart_policy_of(task.spec).after_success
        )
        keeps_containers = engine.last is not None and engine.last.keeps_containers
        return may_finish and (keeps_containers or engine.state.value.is_slow)
