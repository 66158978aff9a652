"""Runs tasks that consist of a host command instead of an image (:mod:`agent.runtime`)."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence

from agent.networks.current import CurrentNetworks
from agent.runtime.logs import LogLine
from agent.runtime.runtime import Runtime
from agent.runtime.session import CommandSession
from agent.runtime.spec import ContainerSpec
from agent.tasks import endpoints, spec
from agent.tasks.container import Command, LogOptions, Observed
from agent.tasks.silence import Holdup, Outage
from swarm.errors import DeadlineError, HostError, NotFoundError
from swarm.model import Task


def found_tasks(runtime: Runtime) -> list[Task]:
    """Return the tasks that have a container in the runtime, reconstructed from its labels."""
    tasks = []
    for container in runtime.list():
        task = spec.labelled_task(container.spec.labels)
        # A user can set a container's labels, but not its ID.
        if container.spec.id == spec.workload_id(task.id):
            tasks.append(task)
    return tasks


class ProcessContainer:
    """A :class:`~agent.tasks.container.TaskContainer` that runs a command of this host."""

    def __init__(self, runtime: Runtime, networks: CurrentNetworks, task: Task) -> None:
        self._networks = networks
        self._task = task
        self._runtime = runtime
        self._id = spec.workload_id(task.id)

    @property
    def observed(self) -> Observed | None:
        try:
            container = self._runtime.get(self._id)
        except NotFoundError:
            return None
        return Observed(
            state=container.state,
            container_id=self._id,
            pid=container.pid,
            exit_code=container.exit_code,
            message=container.message,
        )

    async def observe(self, *, patient: bool = False) -> Observed | None:  # noqa: ARG002
        return self.observed

    async def wait(self) -> None:
        await self._runtime.wait(self._id)

    async def check_exit(self) -> None:
        """Do nothing, because no engine can have stopped a host command."""

    async def stop(self, grace: float, before_signal: Callable[[], None] = lambda: None) -> None:
        before_signal()
        await self._runtime.stop(self._id, grace=grace)

    async def stop_directly(
        self,
        grace: float,
        before_signal: Callable[[], None] = lambda: None,
        *,
        is_signalled: bool = False,
    ) -> bool:
        if self.observed is None:
            return True
        if is_signalled:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.wait(), grace)
        try:
            await self.stop(0 if is_signalled else grace, before_signal)
        except DeadlineError:
            return False
        return True

    async def fetch(self) -> None:
        """Do nothing, because a host command has no image to pull."""

    async def create(self) -> None:
        await self._runtime.create(self._workload())
        try:
            await self._runtime.set_addresses(self._id, endpoints.own_addresses(self._task))
        except OSError as error:
            raise HostError(f"cannot write the task's hosts file: {error}") from error

    def _workload(self) -> ContainerSpec:
        return spec.workload_spec(self._task, created_at=time.time())

    def _alias(self) -> str:
        """Return the hostname if it is to be a name of the task in DNS, or an empty string."""
        hostname = self._runtime.get(self._id).spec.hostname
        return "" if hostname == self._task.id else hostname

    async def connect(self) -> None:
        container = self._runtime.get(self._id)
        wanted = endpoints.task_endpoints(self._task, self._id, hostname=self._alias())
        networks = self._networks.require()
        await endpoints.connect_namespace(networks, self._task, container.netns_path, wanted)

    async def resume(self) -> None:
        """Do nothing, because a host command is fully connected before it starts."""

    async def start(self) -> None:
        await self._runtime.start(self._id)

    async def healthy(self) -> None:
        """Return at once, because a host command has no health check."""

    async def is_gone(self) -> bool:
        """Return False, because the runtime looks at the process itself."""
        return False

    async def attend(self) -> None:
        """Wait forever, because there is nothing to release."""
        await asyncio.get_running_loop().create_future()

    async def silences(
        self,
        is_monitored: Callable[[], bool] = lambda: False,  # noqa: ARG002
        *,
        holdups_only: bool = False,  # noqa: ARG002
    ) -> AsyncGenerator[Holdup | Outage | None]:
        """Wait forever, because no engine stands between this process and the command."""
        yield await asyncio.get_running_loop().create_future()

    async def disconnect(self) -> None:
        """Do nothing, because no helper process holds the network namespace."""

    async def logs(self, options: LogOptions) -> AsyncIterator[Sequence[LogLine]]:
        async for line in self._runtime.logs(self._id, follow=options.follow, tail=options.tail):
            if line.seconds + line.nanos / 1e9 >= options.since:
                yield (line,)

    async def exec(self, command: Command) -> CommandSession:
        return await self._runtime.exec(
            self._id,
            command.argv,
            tty=command.tty,
            stdin=command.stdin,
            env=command.env,
            cwd=command.cwd,
            user=command.user,
            size=command.size,
        )

    async def remove(self) -> None:
        with contextlib.suppress(NotFoundError):
            await self._runtime.remove(self._id, force=True)
