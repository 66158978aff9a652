"""Runs the jobs that a node can live without, so that each fails alone.

A job that is started with ``SIDE_JOBS.run`` is logged, reported and started again after any error.
Every other task is essential: an unexpected error in it ends the daemon, which systemd restarts.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from enum import StrEnum
from typing import Final, TypeVar

import structlog

from swarm.errors import HostError
from swarm.reports.problems import Problem
from swarm.util.backoff import Backoff

PAUSE: Final = (1.0, 60.0)
"""First and longest pause before a side job is started again, in seconds."""
REPORT_SECONDS: Final = 600.0
"""Time for which the latest failure of a side job is reported, in seconds."""
MAX_REASON: Final = 200
"""Maximum length of an error in a report, in characters."""
BIND_PAUSE: Final = 1.0
"""Pause between attempts to listen on an address that is missing or in use, in seconds."""

Listener = TypeVar("Listener")

log = structlog.get_logger(component="daemon")


class SideJob(StrEnum):
    """The names of the side jobs. ``docs/operations/daemon.md`` says what each failure costs."""

    FLOWS = "flows"
    METRICS = "metrics"
    DIAGNOSTICS = "diagnostics"
    LOGS = "service logs"
    EXEC = "service exec"
    PATHS = "path measurements"
    LIVENESS = "liveness probes"
    NAT = "NAT check"
    SECOND_ADDRESSES = "second addresses"
    ENGINE_DESCRIPTION = "engine description"
    DEVICES = "device discovery"
    GOSSIP_SEEDS = "gossip seeds"
    IMAGE_CLEANUP = "image cleanup"


class SideJobs:
    """Contains the errors of side jobs, and remembers the latest one of each.

    Attributes:
        is_isolating: set by the daemon. A rehearsal or a simulation should fail on every error.
    """

    def __init__(self) -> None:
        self.is_isolating = False
        self._failures: dict[SideJob, tuple[float, str]] = {}
        self._unbound: dict[str, Problem] = {}

    async def run(self, job: SideJob, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work`` until it returns or is cancelled, and start it again after each error."""
        if not self.is_isolating:
            await work()
            return
        backoff = Backoff(*PAUSE)
        while True:
            started = time.monotonic()
            try:
                await asyncio.ensure_future(work())  # For the separate task, see `supervise`.
            except Exception as error:  # noqa: BLE001  # That is the purpose.
                self.record(job, error)
            else:
                return
            task = asyncio.current_task()
            if task is not None and task.cancelling():  # The error has replaced a cancellation.
                raise asyncio.CancelledError
            if time.monotonic() - started > REPORT_SECONDS:
                backoff.reset()
            await asyncio.sleep(backoff.failed())

    async def listen(self, setting: str, bind: Callable[[], Awaitable[Listener]]) -> Listener:
        """Call ``bind`` until it raises no HostError, and report the closed port meanwhile."""
        remedy = (
            f"the daemon keeps trying; bring the address up, free the port, or change {setting}"
        )
        try:
            while True:
                try:
                    return await bind()
                except HostError as error:
                    problem = Problem(
                        text=f"the port of {setting} is closed: {error}", remedy=remedy
                    )
                    if problem != self._unbound.get(setting):
                        log.warning("listener.unavailable", setting=setting, reason=str(error))
                    self._unbound[setting] = problem
                await asyncio.sleep(BIND_PAUSE)
        finally:
            self._unbound.pop(setting, None)

    def record(self, job: SideJob, error: BaseException) -> None:
        """Log an unexpected error of a side job, and report it from now on."""
        log.error("side_job.failed", job=job.value, exc_info=error)
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        self._failures[job] = time.monotonic(), repr(error)[:MAX_REASON]

    def problems(self) -> tuple[Problem, ...]:
        """Return a problem for each closed port, and each side job that has failed recently."""
        remedy = "it is started again; report the traceback in 'journalctl -u swarm' as a bug"
        return tuple(self._unbound.values()) + tuple(
            Problem(text=f"the side job '{job}' has failed with {reason}", remedy=remedy)
            for job, (failed_at, reason) in sorted(self._failures.items())
            if time.monotonic() - failed_at < REPORT_SECONDS
        )


SIDE_JOBS: Final = SideJobs()
"""The side jobs of this process."""
