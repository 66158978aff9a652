"""Connects the task of ``swarm service run`` with its client.

Such a task gets its command from the client, and starts only when that is connected. So no output
is lost, and a task that is left over after a restart never runs.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from dataclasses import replace
from typing import Protocol, runtime_checkable

from agent.networks.current import CurrentNetworks
from agent.runtime.runtime import Runtime
from agent.runtime.session import CommandSession
from agent.runtime.spec import ContainerSpec
from agent.tasks.container import Command
from agent.tasks.process import ProcessContainer
from swarm.errors import PreconditionError, SwarmError
from swarm.model import Task


class Handshake:
    """Passes a client's command to a one-off task, and the started command back to the client."""

    def __init__(self) -> None:
        self._command: Command | None = None
        self._has_client = asyncio.Event()
        self._outcome: CommandSession | SwarmError | None = None
        self._has_outcome = asyncio.Event()

    @property
    def command(self) -> Command | None:
        """The client's command, or None if no client has connected."""
        return self._command

    async def start(self, command: Command) -> CommandSession:
        """Let the task start, and return the session with its main command."""
        if self._command is not None:
            raise PreconditionError("the task already has a client")
        self._command = command
        self._has_client.set()
        await self._has_outcome.wait()
        if not isinstance(self._outcome, CommandSession):
            raise self._outcome or PreconditionError("the task was stopped before it had started")
        return self._outcome

    async def wait_for_client(self) -> Command:
        while self._command is None:
            await self._has_client.wait()
        return self._command

    def finish(self, outcome: CommandSession | SwarmError | None = None) -> None:
        """Answer the client. Later calls are ignored."""
        if not self._has_outcome.is_set():
            self._outcome = outcome
            self._has_outcome.set()

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Pass an error in the block on to the client, too."""
        try:
            yield
        except SwarmError as error:
            self.finish(error)
            raise


@runtime_checkable
class OneOff(Protocol):
    """The container of a one-off task."""

    handshake: Handshake


class OneOffProcess(ProcessContainer):
    """The container of a one-off task of a service without an image."""

    def __init__(self, runtime: Runtime, networks: CurrentNetworks, task: Task) -> None:
        super().__init__(runtime, networks, task)
        self.handshake = Handshake()

    async def fetch(self) -> None:
        await self.handshake.wait_for_client()

    def _workload(self) -> ContainerSpec:
        workload = super()._workload()
        command = self.handshake.command
        if command is None:
            return workload
        return replace(
            workload,
            argv=(*(command.entrypoint or ()), *command.argv) or workload.argv,
            env={**workload.env, **command.env},
            cwd=command.cwd or workload.cwd,
            user=command.user or workload.user,
            tty=command.tty,
            stdin_open=command.stdin,
        )

    def _alias(self) -> str:
        return ""

    async def create(self) -> None:
        with self.handshake.reporting():
            await super().create()

    async def connect(self) -> None:
        with self.handshake.reporting():
            await super().connect()

    async def start(self) -> None:
        command = self.handshake.command
        with self.handshake.reporting():
            async with contextlib.AsyncExitStack() as on_failure:
                session = await on_failure.enter_async_context(await self._runtime.attach(self._id))
                if command is not None and command.tty and all(command.size):
                    with contextlib.suppress(OSError):  # the command cannot be executed
                        await session.resize(*command.size)
                await super().start()
                on_failure.pop_all()
        self.handshake.finish(session)

    async def attend(self) -> None:
        try:
            await super().attend()
        finally:
            self.handshake.finish()
