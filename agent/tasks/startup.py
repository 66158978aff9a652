"""The first health checks of a task whose service has the label ``overswarm.health``.

Under Compose, a container gets traffic before it is healthy, and may take any time to start. A task
comes close to that if it is checked early and often, and can reach itself by name meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from dataclasses import replace
from typing import Final

from agent.engines.adapter import Adapter
from agent.engines.health import Health
from agent.runtime.spec import State
from agent.tasks.container import Command, Observed
from agent.tasks.engine_exec import execute
from swarm.errors import SwarmError
from swarm.model import Task, TaskState
from swarm.settings.compose import HealthMode

MIN_PAUSE: Final = 1.0
MAX_PAUSE: Final = 30.0
"""Limits of the pause between two early checks, in seconds."""

PAUSE_SHARE: Final = 0.1
"""The pause between two early checks, as a share of the time since the first."""

MAX_OUTPUT: Final = 500
"""Characters from the end of a failed check's output that the task's status shows."""


class Startup:
    """Runs a container's health check until it has passed once, and judges the engine's results."""

    def __init__(self, task: Task, mode: HealthMode) -> None:
        self._mode = mode
        self._health: Health | None = None
        self._passed_at: float | None = None
        self.reset()
        if task.status.state is TaskState.RUNNING:  # It has passed under an earlier agent.
            self._passed_at = (task.status.timestamp or 0) / 1e9

    def reset(self) -> None:
        """Forget all checks, because the container has started again."""
        self._passed_at = None
        self._began_at: float | None = None
        self._checked_at = 0.0
        self._output = ""

    def judge(self, observed: Observed, health: Health) -> Observed:
        """Return a snapshot of a container with the health that counts for its task."""
        self._health = health
        if health.is_healthy:
            # A container that has not started has no health yet.
            if health.command and observed.state is State.RUNNING and self._passed_at is None:
                self._passed_at = time.time()
            return observed
        if self._passed_at is None:
            has_failed = health.has_failed and self._mode is HealthMode.STRICT
            output = health.output or self._output
        else:
            has_failed = health.has_failed_since(self._passed_at)
            output = health.output
        return replace(
            observed,
            healthy=self._passed_at is not None and not has_failed,
            unhealthy=has_failed,
            health_output=output.strip()[-MAX_OUTPUT:],
        )

    def seconds_until_check(self) -> float | None:
        """Return when :meth:`check` is due, or None if the engine's events are enough."""
        if self._health is None or self._health.is_healthy:
            return None
        if self._passed_at is not None:
            # An engine that still counts failures from before then reports no further ones.
            return max(self._health.interval, MIN_PAUSE) if self._health.has_failed else None
        if self._began_at is None:
            self._began_at = self._checked_at = time.monotonic()
        return max(self._checked_at + self._pause() - time.monotonic(), 0)

    async def check(self, engine: Adapter, container_id: str) -> None:
        """Run the health check, unless it has passed or the engine runs it often enough."""
        health = self._health
        if health is not None and self._passed_at is None and self._pause() < health.interval:
            exit_code, self._output = await _run(engine, container_id, health)
            if exit_code == 0:
                self._passed_at = time.time()
        self._checked_at = time.monotonic()

    def _pause(self) -> float:
        elapsed = self._checked_at - (self._began_at or self._checked_at)
        return min(max(elapsed * PAUSE_SHARE, MIN_PAUSE), MAX_PAUSE)


async def _run(engine: Adapter, container_id: str, health: Health) -> tuple[int | None, str]:
    """Run a health check, and return its exit code and the end of its output."""
    command = Command(
        argv=health.command, env={}, cwd="", user="", stdin=False, tty=False, size=(0, 0)
    )
    output = b""
    try:
        async with await execute(engine, container_id, command) as session:
            try:
                async with asyncio.timeout(health.timeout):
                    async for _, data in session:
                        output = (output + data)[-MAX_OUTPUT:]
            except TimeoutError:
                with contextlib.suppress(SwarmError):
                    await session.signal(signal.SIGKILL)
                return None, f"the check took more than {health.timeout:g}s"
            text = output.decode(errors="replace").strip()
            return session.exit_code, text or f"the check exited with status {session.exit_code}"
    except SwarmError as error:  # The container is paused or has ended, or the engine is down.
        return None, str(error)
