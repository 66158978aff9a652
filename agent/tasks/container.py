"""The interface between a service task and its container, for any runtime."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from agent.runtime.logs import LogLine
from agent.runtime.session import CommandSession
from agent.runtime.spec import State
from swarm.model import PortConfig


class ContainerLostError(Exception):
    """The container was ended by its engine or its host, or can no longer be observed. That is not the task's fault."""


class ResumeAgainError(Exception):
    """Raised by ``guard``: take the task over once more, as after a restart of the agent."""


class ContainerRestartedError(Exception):
    """A user has restarted the container. It is connected again, but does not serve yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """A snapshot of a container's state.

    Attributes:
        container_id: as its runtime knows it.
        pid: pid of its command; 0 unless it is running.
        message: why the command could not be started, or has ended.
        healthy: False before the first successful health check, and after too many that failed.
        unhealthy: too many health checks have failed; the task has to be replaced.
        ports: the ports that its runtime publishes on this host.
    """

    state: State
    container_id: str
    pid: int = 0
    exit_code: int | None = None
    message: str = ""
    healthy: bool = True
    unhealthy: bool = False
    ports: tuple[PortConfig, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class LogOptions:
    """Which part of a log to read.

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
    """An additional command in a container; see :meth:`agent.runtime.runtime.Runtime.exec`."""

    argv: Sequence[str]
    env: Mapping[str, str]
    cwd: str
    user: str
    stdin: bool
    tty: bool
    size: tuple[int, int]


class TaskContainer(Protocol):
    """The container of one task. Its methods raise a SwarmError if the runtime fails."""

    @property
    def observed(self) -> Observed | None:
        """The container as last seen; None if there is none."""

    @property
    def grace(self) -> float | None:
        """Seconds between the request to stop and the end by force; None for the default."""

    async def observe(self, *, patient: bool = False) -> Observed | None:
        """Look at the container, which an earlier agent may have created; if patient, wait for its runtime."""

    async def fetch(self) -> None:
        """Get what the container is made of. This may take long, and be cancelled."""

    async def create(self) -> None:
        """Create the container. It holds no address or port yet, because its predecessor may still run."""

    async def connect(self) -> None:
        """Connect the container to its networks, unless its runtime does that in :meth:`start`."""

    async def start(self) -> None:
        """Run the command.

        Raises:
            CommandError: it cannot be run.
        """

    async def resume(self) -> None:
        """Take over a running container from an earlier agent, which may have ended in :meth:`start`."""

    async def healthy(self) -> None:
        """Wait until the command is healthy, or :meth:`wait` would return. Raises as that."""

    async def wait(self) -> None:
        """Wait until the command has ended, or is unhealthy.

        Raises:
            ContainerLostError: it was interrupted.
            ContainerRestartedError: it runs anew.
        """

    async def guard(self) -> None:
        """Run beside the other methods until cancelled; raise ContainerLostError if the runtime fails for too long."""

    async def stop(self, grace: float) -> None:
        """Ask the command to end, and kill it after ``grace`` seconds."""

    async def disconnect(self) -> None:
        """End what only keeps the network of a command that has ended."""

    def logs(self, options: LogOptions) -> AsyncIterator[Sequence[LogLine]]:
        """Yield what the command has written, as many lines at a time as are available."""

    async def exec(self, command: Command) -> CommandSession:
        """Run an additional command."""

    async def remove(self) -> None:
        """Remove the container, if there is one, and everything that belongs to it."""
