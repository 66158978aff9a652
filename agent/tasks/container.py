"""The interface between a service task and its container, for any runtime."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from agent.runtime.logs import LogLine
from agent.runtime.session import CommandSession
from agent.runtime.spec import State
from agent.tasks.silence import Holdup, Outage
from swarm.model import PortConfig, TaskReason, TaskVolumes


class ContainerLostError(Exception):
    """Raised when a container is lost because its engine, host or data plane has failed.

    The container has either been stopped or can no longer be observed. This does not count as a
    failure of the task, unless the ``reason`` says so.
    """

    def __init__(self, text: str, reason: TaskReason = TaskReason.NONE) -> None:
        super().__init__(text)
        self.reason = reason


class SlowStopError(Exception):
    """Raised when a healthy engine has not completed a container's stop in time."""

    def __init__(self, holdup: Holdup) -> None:
        super().__init__(holdup.cause)
        self.holdup = holdup


class ResumeAgainError(Exception):
    """Raised to have the task adopted again, as after a restart of the agent."""


class ContainerRestartedError(Exception):
    """Raised when a user has restarted the container. It is reconnected, but not yet serving."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """A snapshot of a container's state.

    Attributes:
        container_id: the container's ID in its runtime.
        pid: the command's PID, or 0 if it is not running.
        message: why the command could not be started, or has ended.
        healthy: False before the first successful health check, and after too many failures.
        unhealthy: too many health checks have failed, so the task must be replaced.
        health_output: why the last health check has failed, if the task's status should show it.
        ports: the ports that the runtime publishes on this host.
        stop_signal: as reported by the engine, which knows the default of the image.
        stop_grace: the stop grace period that the container was created with, if any.
        volumes: what the managers need to know about its volumes, if it has an image.
        warnings: the engine's warnings, such as about a limit that it ignores. Only the snapshot
            that follows the container's creation has them.
    """

    state: State
    container_id: str
    pid: int = 0
    exit_code: int | None = None
    message: str = ""
    healthy: bool = True
    unhealthy: bool = False
    health_output: str = ""
    ports: tuple[PortConfig, ...] = ()
    warnings: tuple[str, ...] = ()
    stop_signal: str = ""
    stop_grace: float | None = None
    volumes: TaskVolumes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LogOptions:
    """Selects the part of a container's log to read.

    Attributes:
        follow: continue until the command ends.
        tail: number of lines to show from the end; None for all.
        since: skip older lines; seconds since the epoch.
    """

    follow: bool = False
    tail: int | None = None
    since: float = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """A command to execute in a running container.

    See :meth:`agent.runtime.runtime.Runtime.exec` for the fields. If ``starts_task`` is true, it is
    the main command of a one-off task, and may replace the ``entrypoint``.
    """

    argv: Sequence[str]
    env: Mapping[str, str]
    cwd: str
    user: str
    stdin: bool
    tty: bool
    size: tuple[int, int]
    starts_task: bool = False
    entrypoint: Sequence[str] | None = None


class TaskContainer(Protocol):
    """The container of one task. Its methods raise a SwarmError if the runtime fails."""

    @property
    def observed(self) -> Observed | None:
        """The container's last observed state, or None if there is no container."""

    async def observe(self, *, patient: bool = False) -> Observed | None:
        """Fetch the current state of the container, which an earlier agent may have created.

        If ``patient`` is true, wait for an unavailable runtime instead of failing.
        """

    async def stop(self, grace: float, before_signal: Callable[[], None] = lambda: None) -> None:
        """Send the command its stop signal, and kill it after ``grace`` seconds.

        ``before_signal`` is called at the last moment, after any wait for the engine.

        Raises:
            SlowStopError: the engine works, but has not completed the stop in time.
        """

    async def stop_directly(
        self,
        grace: float,
        before_signal: Callable[[], None] = lambda: None,
        *,
        is_signalled: bool = False,
    ) -> bool:
        """Stop the command without a container engine. Return False if it is still running.

        If it ``is_signalled`` already, it is only killed after ``grace`` seconds.
        """

    async def fetch(self) -> None:
        """Pull the container's image, if it has one. This may be slow, and can be cancelled."""

    async def create(self) -> None:
        """Create the container.

        It gets no address or port yet, because its predecessor may still be running.
        """

    async def connect(self) -> None:
        """Connect the container to its networks, unless its runtime does that in :meth:`start`."""

    async def start(self) -> None:
        """Run the command.

        Raises:
            CommandError: it cannot be run.
        """

    async def resume(self) -> None:
        """Take over a running container from an earlier agent.

        That agent may have been interrupted in :meth:`start`.
        """

    async def healthy(self) -> None:
        """Wait until the container is healthy, has become unhealthy, or has exited.

        Raises the same errors as :meth:`wait`.
        """

    async def wait(self) -> None:
        """Wait until the command has ended, or is unhealthy.

        Raises:
            ContainerLostError: the engine or host stopped the container.
            ContainerRestartedError: a user restarted the container.
        """

    async def check_exit(self) -> None:
        """Raise ContainerLostError if the observed exit was due to the engine or the host."""

    async def is_gone(self) -> bool:
        """Return whether the command has provably ended, although its runtime says that it runs."""

    async def attend(self) -> None:
        """Run for as long as the task is followed, and then release what the other methods hold.

        Raises:
            ResumeAgainError: the container must be adopted again.
        """

    def silences(
        self, is_monitored: Callable[[], bool] = lambda: False, *, holdups_only: bool = False
    ) -> AsyncGenerator[Holdup | Outage | None]:
        """Yield a silence of the runtime repeatedly while it lasts, and None when it is over.

        ``is_monitored`` returns whether an update is monitoring the task, which shortens the wait.
        """

    async def disconnect(self) -> None:
        """Release the resources that keep the container's network alive after it has exited."""

    def logs(self, options: LogOptions) -> AsyncIterator[Sequence[LogLine]]:
        """Yield the container's log lines, in batches of as many as are available."""

    async def exec(self, command: Command) -> CommandSession:
        """Execute an additional command in the running container."""

    async def remove(self) -> None:
        """Remove the container, if there is one, and everything that belongs to it."""
