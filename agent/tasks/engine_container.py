"""Finds, inspects and stops the container of a task in Docker or Podman."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Final

from agent.engines.busy import NO_TIMEOUT
from agent.engines.health import Health
from agent.engines.host import HostEngine
from agent.lifecycle.supervision import first_of
from agent.linux.init_process import NULL_SIGNAL
from agent.runtime.spec import State
from agent.tasks.container import ContainerLostError, Observed, SlowStopError
from agent.tasks.silence import Holdup, Progress
from swarm import specs
from swarm.contract import SHORT_ID, TASK_LABEL
from swarm.docker.client import EngineError
from swarm.docker.containers import InspectedContainer, PortBindingJson, ports_of
from swarm.errors import UnavailableError
from swarm.model import PortConfig, PortProtocol, PublishMode, Task

PAUSE_LABEL: Final = "overswarm.network"
"""Label of the pause container that held a task's network namespace.

Stored data: before 0.2, tasks had such a container. It outlasts a reboot, stopped, and is removed
with its task.
"""

NOT_FOUND: Final = 404
RETRY_SECONDS: Final = 1.0

STOP_TIMEOUT: Final = 30.0
"""Seconds that an engine may take to stop a container, in addition to the grace period."""

_STATES: Final = {
    "created": State.CREATED,
    "configured": State.CREATED,
    "exited": State.EXITED,
    "stopped": State.EXITED,
    "dead": State.DEAD,
}


class EngineContainer:
    """The operations on a container of Docker or Podman that need none of the node's networks."""

    def __init__(self, engine: HostEngine, task: Task) -> None:
        self.observed: Observed | None = None
        self._engine = engine
        self._task = task
        self._id = ""  # the container's ID in the engine
        self._pause_id = ""
        self._finished_at = ""

    async def observe(self, *, patient: bool = False) -> Observed | None:
        while patient:
            await self._engine.up()
            try:
                return await self.observe()
            except UnavailableError:  # the outage will be detected shortly
                await asyncio.sleep(RETRY_SECONDS)
        if not self._id and not self._pause_id:
            await self._find()
        if not self._id:
            self.observed = self._leftover if self._pause_id else None
            return self.observed
        try:
            description = await self._call("GET", "json", timeout=NO_TIMEOUT)
        except EngineError as error:
            if error.code != NOT_FOUND:
                raise
            self.observed = self._leftover  # the container was removed outside the agent
            return self.observed
        self._finished_at = description["State"].get("FinishedAt", "")
        self.observed = await self._interpret(description)
        return self.observed

    async def _interpret(self, description: InspectedContainer) -> Observed:
        return _observed(description, Health(description))

    @property
    def _leftover(self) -> Observed:
        """The state to report for a container that was never created or has been removed."""
        started = self.observed is not None and self.observed.state is not State.CREATED
        return Observed(
            state=State.DEAD if started else State.CREATED,
            container_id=self._id,
            message="the container was removed" if started else "",
        )

    async def _find(self) -> None:
        """Look for containers that an earlier agent created."""
        engine = await self._engine.require()
        self._recognize(await engine.containers(f"{TASK_LABEL}={self._task.id}"))

    def _recognize(self, containers: Sequence[Mapping[str, Any]]) -> None:
        # A task has two containers while a migration replaces one. The running one counts.
        for container in sorted(containers, key=lambda listed: listed.get("State") == "running"):
            if PAUSE_LABEL in container["Labels"]:
                self._pause_id = container["Id"]
            else:
                self._id = container["Id"]

    async def check_exit(self) -> None:
        observed = self.observed
        if self._finished_at and observed is not None and observed.exit_code is not None:
            finished_at = datetime.fromisoformat(self._finished_at)
            engine = await self._engine.up()
            if finished_at.year > 1 and await engine.has_interrupted(finished_at.timestamp()):
                raise ContainerLostError("the container was stopped with its engine or its host")

    async def stop(self, grace: float, before_signal: Callable[[], None] = lambda: None) -> None:
        if not self._id:
            return
        seconds = max(round(grace), 0)
        while self.observed is None or not self.observed.state.over:
            await self._engine.up()
            before_signal()
            try:
                await self._request_stop(seconds)
                observed = await self.observe()
                if observed is None or observed.state is State.CREATED:
                    return
            except UnavailableError:
                await asyncio.sleep(RETRY_SECONDS)  # the engine restarts; its containers may go on
            except EngineError as error:
                if error.code != NOT_FOUND:
                    raise
                return

    async def _request_stop(self, grace: int) -> None:
        """Ask the engine to stop the container, and raise SlowStopError if that hangs."""
        before = self._engine.state.value
        request = self._call("POST", "stop", query={"t": str(grace)}, timeout=NO_TIMEOUT)
        if await first_of(request, asyncio.sleep(grace + STOP_TIMEOUT)) == 0:
            return
        if self._engine.state.value != before:
            return  # The time was lost in an outage.
        busy = self._engine.busy.get(self._id)
        late = f"the engine has not stopped container {self._id[:SHORT_ID]} in time"
        holdup = Holdup(
            progress=Progress.UNSTARTED if busy and busy.is_unstarted else Progress.RUNNING,
            cause=str(busy or late),
            is_exit_missed=False,
            seconds=grace + STOP_TIMEOUT,
        )
        raise SlowStopError(holdup)

    async def stop_directly(
        self,
        grace: float,
        before_signal: Callable[[], None] = lambda: None,
        *,
        is_signalled: bool = False,
    ) -> bool:
        if self.observed is not None and self.observed.state.over:
            return True
        container_id = self._id
        if not container_id and self._task.status.container is not None:
            container_id = self._task.status.container.container_id
        process = await asyncio.to_thread(self._engine.parts.processes.find, container_id)
        if process is None:
            return True
        configured = specs.container_of(self._task.spec).stop_signal
        stop_signal = (self.observed and self.observed.stop_signal) or configured
        with contextlib.closing(process):
            before_signal()
            return await process.stop(NULL_SIGNAL if is_signalled else stop_signal, grace)

    async def _call(self, method: str, action: str, **options: Any) -> Any:
        with self._engine.busy.watching(self._id):
            return await self._engine.call(method, f"/containers/{self._id}/{action}", **options)


def _observed(description: InspectedContainer, health: Health) -> Observed:
    """Convert the engine's description of a container into a state snapshot."""
    state = description["State"]
    code = state["ExitCode"]
    message = state.get("Error") or ""
    if state.get("OOMKilled"):
        message = f"task: non-zero exit ({code}): out of memory"
    container_state = _STATES.get(state["Status"], State.RUNNING)
    # A container that failed to start has an exit code, although it is still "created".
    has_exit_code = container_state.over or bool(code)
    return Observed(
        state=container_state,
        container_id=description["Id"],
        pid=state["Pid"],
        exit_code=code if has_exit_code else None,
        message=message,
        healthy=health.is_healthy,
        unhealthy=health.has_failed,
        stop_signal=str(description["Config"].get("StopSignal") or ""),
        stop_grace=description["Config"].get("StopTimeout"),
        ports=tuple(_ports(ports_of(description))),
    )


def _ports(bindings: Mapping[str, list[PortBindingJson]]) -> Iterator[PortConfig]:
    """Yield the ports that the engine publishes, merging their IPv4 and IPv6 bindings."""
    for target, hosts in bindings.items():
        number, _, protocol = target.partition("/")
        for published in {binding["HostPort"] for binding in hosts}:
            yield PortConfig(
                protocol=PortProtocol[protocol.upper()],
                target_port=int(number),
                published_port=int(published),
                publish_mode=PublishMode.HOST,
            )
