"""The health of a task's container, from the engine's description of it.

Source: moby ``daemon/health.go``.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from swarm.docker.client import Engine, EngineError

DEFAULT_INTERVAL: Final = 30.0
DEFAULT_TIMEOUT: Final = 30.0
DEFAULT_RETRIES: Final = 3


def check_command(config: Mapping[str, Any]) -> list[str]:
    """Return what the health check of a container or image runs, or nothing if it has none."""
    kind, *words = (config.get("Healthcheck") or {}).get("Test") or ["NONE"]
    if kind == "NONE":
        return []
    shell = config.get("Shell") or ["/bin/sh", "-c"]
    return [*shell, *words] if kind == "CMD-SHELL" else words


class Health:
    """One snapshot of a container's health check.

    Attributes:
        command: what the check runs; empty if there is no check.
        interval: seconds between two checks.
        timeout: seconds that a check may take.
        is_healthy: there is no check, or it passes.
        has_failed: too many consecutive checks have failed.
        output: why the last check has failed; empty if it has not.
    """

    def __init__(self, container: Mapping[str, Any]) -> None:
        config = container["Config"]
        state = container["State"].get("Health") or {}
        check = config.get("Healthcheck") or {}
        self.command = check_command(config)
        self.interval: float = check.get("Interval", 0) / 1e9 or DEFAULT_INTERVAL
        self.timeout: float = check.get("Timeout", 0) / 1e9 or DEFAULT_TIMEOUT
        status = state.get("Status") or "none"
        self.is_healthy: bool = status in {"none", "healthy"}
        # Docker also reports "unhealthy" between a pause, as in "docker commit", and the next
        # check. Count the failures to rule that out.
        retries = check.get("Retries") or DEFAULT_RETRIES
        self.has_failed: bool = status == "unhealthy" and state.get("FailingStreak", 0) >= retries
        self._latest = (state.get("Log") or [])[-retries:]
        self.output = ""
        if self._latest and (exit_code := self._latest[-1]["ExitCode"]):
            text = self._latest[-1]["Output"].strip()
            self.output = text or f"the check exited with status {exit_code}"

    def has_failed_since(self, moment: float) -> bool:
        """Return whether too many checks have failed that began after a time, in epoch seconds."""
        starts = (datetime.fromisoformat(result["Start"]).timestamp() for result in self._latest)
        return self.has_failed and all(start > moment for start in starts)


class StartChecks:
    """Runs health checks at the start interval, for engines that do not support that setting.

    Args:
        interval: seconds from the end of one check to the next.
        period: seconds after the container's start in which checks run.
    """

    def __init__(self, interval: float, period: float) -> None:
        self._interval = interval
        self._period = period
        self._exec_id = ""  # the exec ID of the check in progress
        self._last_end = 0.0
        self._has_passed = False

    async def have_passed(self, engine: Engine, container: Mapping[str, Any]) -> bool:
        """Return whether a health check has passed, and start the next one if it is due.

        This does not wait for the new check to finish.
        """
        try:
            if self._exec_id:
                await self._collect(engine)
            if not self._has_passed and not self._exec_id and self._is_due(container):
                await self._start(engine, container)
        except EngineError:  # the container is paused or has ended, or the command does not exist
            self._exec_id = ""
            self._last_end = time.time()
        return self._has_passed

    def _is_due(self, container: Mapping[str, Any]) -> bool:
        started = datetime.fromisoformat(container["State"]["StartedAt"]).timestamp()
        next_check = max(started, self._last_end) + self._interval
        period_end = started + self._period
        return next_check <= time.time() < period_end

    async def _start(self, engine: Engine, container: Mapping[str, Any]) -> None:
        request = {"Cmd": Health(container).command}
        created = await engine.call("POST", f"/containers/{container['Id']}/exec", request)
        await engine.call("POST", f"/exec/{created['Id']}/start", {"Detach": True})
        self._exec_id = created["Id"]

    async def _collect(self, engine: Engine) -> None:
        state = await engine.call("GET", f"/exec/{self._exec_id}/json")
        if not state["Running"] and state["ExitCode"] is not None:
            self._exec_id = ""
            self._last_end = time.time()
            self._has_passed = state["ExitCode"] == 0
