"""Tracks the availability of this host's container engine and distributes its events.

Every part of the agent reaches the engine through the one :class:`HostEngine`. The HTTP library is
loaded only when the engine's socket appears, so that a host without an engine never loads it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import time
from collections.abc import AsyncIterator, Collection, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import structlog

from agent.engines.busy import BusyContainers, skipping_busy
from agent.engines.detect import DOCKER, PODMAN, Event, find_engine
from agent.engines.parts import ENGINE_PARTS, EngineParts
from agent.lifecycle.supervision import first_of
from agent.runtime.watcher import ContainerWatcher
from agent.watched import Watched, next_poll
from swarm.errors import SwarmError, UnavailableError
from swarm.reports.problems import status_message

if TYPE_CHECKING:
    from agent.engines.adapter import Adapter
    from agent.engines.docker import Docker

RETRY: Final = 0.5
"""Interval between connection attempts while the engine is missing or down, in seconds."""

CHECK_INTERVAL: Final = 2.0
ANSWER_TIMEOUT: Final = 8.0
"""Minimum time without a response before the engine is reported as down, in seconds."""

SLOW_FACTOR: Final = 2.0
MAX_ANSWER_TIMEOUT: Final = 25.0
"""Upper limit of the engine's response timeout, in seconds.

The timeout grows to ``SLOW_FACTOR`` times the recent latency. Otherwise every check would report a
slow engine as down.
"""

START_SECONDS: Final = 60.0
"""Seconds after the daemon's start during which an engine that has not answered may be starting.

At boot, systemd starts Docker only after the daemon.
"""

NO_ENGINE: Final = (
    "this node cannot run images: it has no container engine. Install Docker or Podman"
)

CONNECTED: Final = Event(kind="engine", action="connect", id="")
"""Synthetic event sent after each (re)connection to the engine. Events may have been missed."""

log = structlog.get_logger(component="engines")


class EnginePhase(StrEnum):
    """The state of the connection to the container engine."""

    ABSENT = "absent"
    """No container engine has been found yet."""
    CONNECTING = "connecting"
    """The first connection attempt since startup, or since the event stream ended, is pending."""
    UP = "up"
    DOWN = "down"


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineState:
    """The availability of the container engine.

    Attributes:
        since: the event loop time at which the engine came up or, if it is not up, was last seen.
        problem: while the engine is down, a message for users that ends with the remedy.
        is_slow: whether the outage began with a timeout, so that the engine may just be busy.
    """

    phase: EnginePhase
    since: float = 0.0
    problem: str = ""
    is_slow: bool = False


class HostEngine:
    """Monitors the container engine, which may be installed, stopped or replaced at any time.

    Attributes:
        chosen: the daemon's option ``--engine``; None to look for a socket.
        parts: the calls that reach the engine and its containers.
        watcher: knows whether containers run, even while the engine is down.
        busy: knows the containers about which the engine does not answer.
        last: the adapter of the most recently connected engine, if any.
    """

    def __init__(self, chosen: Path | None, parts: EngineParts = ENGINE_PARTS) -> None:
        self.chosen = chosen
        self.parts = parts
        self.watcher = ContainerWatcher(self, parts.processes, parts.find_empty)
        self.busy = BusyContainers(self.call)
        self.state = Watched(EngineState(phase=EnginePhase.CONNECTING))
        self.last: Adapter | None = None
        self._dockers: dict[Path, Docker] = {}
        # By container ID. Those under "" receive all events.
        self._listeners: dict[str, list[asyncio.Queue[Event]]] = {}
        self._path: Path | None = None  # The last known socket path.
        self._alive_at = 0.0
        self._latency = 0.0  # The slowest recent response time, in seconds.

    @property
    def is_up(self) -> bool:
        return self.state.value.phase is EnginePhase.UP

    @property
    def can_run(self) -> bool:
        """Whether managers may assign tasks with images to this node.

        This stays true during a reconnect, unless the reconnect fails.
        """
        return self.state.value.phase in {EnginePhase.UP, EnginePhase.CONNECTING}

    @property
    def is_starting(self) -> bool:
        """Whether the engine is installed, and the daemon still awaits its first answer."""
        if self.last is not None or self.state.value.phase is EnginePhase.ABSENT:
            return False
        return asyncio.get_running_loop().time() - self._alive_at < START_SECONDS

    async def started(self) -> None:
        """Wait for as long as the engine :attr:`is_starting`."""
        await self.state.until(lambda: self.state.value.phase is not EnginePhase.CONNECTING)
        while self.is_starting:
            await self.state.changed(RETRY)

    def expect_docker(self) -> None:
        """Treat a missing Docker socket as an engine outage, if Docker is still installed.

        Call this if Docker was in use before the daemon started.
        """
        if self._path is None and shutil.which("dockerd"):
            self._path = self.chosen or DOCKER

    async def up(self) -> Adapter:
        """Wait until the engine is up, and return its adapter."""
        await self.state.until(lambda: self.is_up)
        return await self.require()

    async def down(self) -> None:
        """Wait until the engine is missing or down."""
        await self.state.until(lambda: not self.can_run)

    async def down_for(self, seconds: float) -> None:
        """Wait until an outage has lasted for some time."""
        loop = asyncio.get_running_loop()
        while not self.state.value.problem or loop.time() - self.state.value.since < seconds:
            await self.state.changed(RETRY)

    async def require(self) -> Adapter:
        """Return the engine's adapter. Raise UnavailableError if the engine is missing or down."""
        await self.state.until(lambda: self.state.value.phase is not EnginePhase.CONNECTING)
        if self.last is None or not self.is_up:
            raise UnavailableError(self.state.value.problem or NO_ENGINE)
        return self.last

    async def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        """Send an Engine API request. Raise UnavailableError or EngineError if it fails."""
        return await (await self.require()).api.call(method, path, body, **options)

    async def unhealthy(self, container_ids: Collection[str]) -> set[str]:
        """Return those of some containers whose health check has failed.

        The list needs no container's lock, and takes one request however many there are.
        """
        query = {"filters": json.dumps({"health": ["unhealthy"]})}
        listed = await self.call("GET", "/containers/json", query=query)
        failed = {container["Id"] for container in listed}.intersection(container_ids)
        # Imported lazily, so that hosts without an engine never load the HTTP library.
        from agent.engines.health import Health

        async def confirm(container_id: str) -> None:
            """Docker also calls a container unhealthy after a pause, until its next check."""
            path = f"/containers/{container_id}/json"
            description = await self.busy.unless_busy(container_id, lambda: self.call("GET", path))
            if not Health(description).has_failed:
                failed.remove(container_id)

        await skipping_busy(confirm, sorted(failed))
        return failed

    async def docker(self, path: Path) -> Docker:
        """Return the Docker client for a socket path, without contacting the engine.

        At startup, dockerd calls our driver before it responds to API requests.
        """
        if path not in self._dockers:
            adapter = await self.parts.load_docker()
            self._dockers[path] = self._dockers.get(path) or adapter(path)
            self._dockers[path].busy = self.busy
        return self._dockers[path]

    @contextlib.contextmanager
    def events(self, container_id: str = "") -> Iterator[asyncio.Queue[Event]]:
        """Subscribe to the events of one container, or to all events, within a ``with`` block.

        The queue also receives :data:`CONNECTED`.
        """
        queue: asyncio.Queue[Event] = asyncio.Queue()
        queues = self._listeners.setdefault(container_id, [])
        queues.append(queue)
        try:
            yield queue
        finally:
            queues.remove(queue)
            if not queues:
                del self._listeners[container_id]

    async def run(self) -> None:
        """Keep ``state`` current and deliver events until cancelled."""
        self._alive_at = asyncio.get_running_loop().time()
        try:
            while True:
                path = self._path = self._find() or self._path
                if path is None:
                    self.state.set(EngineState(phase=EnginePhase.ABSENT, since=self._alive_at))
                    await next_poll(RETRY)
                    continue
                try:
                    await self._follow(await self._connect(path))
                except (SwarmError, OSError) as error:
                    self._went_down(path, error)
                await asyncio.sleep(RETRY)
        finally:
            await self.busy.close()
            for docker in self._dockers.values():
                await docker.close()

    def _find(self) -> Path | None:
        """Return the engine's socket path, or None if it is missing.

        Once Docker has been seen, there is no fallback to Podman, which does not have the tasks'
        containers.
        """
        return find_engine(DOCKER if self._path == DOCKER else self.chosen)

    async def _connect(self, path: Path) -> Adapter:
        docker = await self.docker(path)
        with self._down_if_slow(path):
            adapter = await docker.identify()
            adapter.root = await asyncio.to_thread(self.parts.root_of, path)
        return adapter

    async def _follow(self, adapter: Adapter) -> None:
        """Deliver engine events until the stream ends. Raise an error if a health check fails."""
        events = adapter.events(since=time.time())
        self._came_up(adapter)
        await first_of(self._receive(events), self._check(adapter))
        if self.is_up:
            self.state.set(EngineState(phase=EnginePhase.CONNECTING, since=self._alive_at))

    def _came_up(self, adapter: Adapter) -> None:
        self.last = adapter
        self._alive_at = asyncio.get_running_loop().time()
        self.state.set(EngineState(phase=EnginePhase.UP, since=self._alive_at))
        log.info("engine.up", socket=str(adapter.path))
        self._deliver(CONNECTED)

    async def _receive(self, events: AsyncIterator[Event]) -> None:
        with contextlib.suppress(UnavailableError, ValueError):
            async for event in events:
                self._deliver(event)

    async def _check(self, adapter: Adapter) -> None:
        loop = asyncio.get_running_loop()
        asked_at = self._alive_at
        while True:
            await next_poll(CHECK_INTERVAL)
            if self._find() != adapter.path:
                raise UnavailableError("its socket is gone, or another engine has appeared")
            interval = adapter.ping_interval(has_tasks=any(self._listeners))
            if loop.time() - asked_at >= interval:
                with self._down_if_slow(adapter.path):
                    await adapter.ping()
                if not self.is_up:
                    self._came_up(adapter)
                asked_at = loop.time()
            self._alive_at = loop.time()

    @contextlib.contextmanager
    def _down_if_slow(self, path: Path) -> Iterator[None]:
        """Report an engine outage if the enclosed request takes too long.

        The request is not cancelled, because a retry would be just as slow.
        """
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        timer = loop.call_later(self._answer_timeout, self._went_down, path, TimeoutError())
        try:
            yield
        finally:
            timer.cancel()
        elapsed = min(loop.time() - asked_at, MAX_ANSWER_TIMEOUT)
        self._latency = max(elapsed, 0.8 * self._latency)

    @property
    def _answer_timeout(self) -> float:
        return max(ANSWER_TIMEOUT, min(SLOW_FACTOR * self._latency, MAX_ANSWER_TIMEOUT))

    def _deliver(self, event: Event) -> None:
        for key in self._listeners if event is CONNECTED else dict.fromkeys(("", event.id)):
            for queue in self._listeners.get(key, ()):
                queue.put_nowait(event)

    def _went_down(self, path: Path, error: Exception) -> None:
        if self.state.value.phase is EnginePhase.DOWN:
            return
        now = asyncio.get_running_loop().time()
        # Do not count time during which this process was stalled as part of the outage.
        since = max(self._alive_at, now - CHECK_INTERVAL - self._answer_timeout)
        clock = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time.time() - (now - since)))
        is_podman = path == PODMAN or (self.last is not None and self.last.version.podman)
        problem = status_message(
            f"the container engine at {path} has not answered since {clock}",
            f"See 'systemctl status {'podman.socket' if is_podman else 'docker'}' on that node",
            separator=". ",
        )
        is_slow = isinstance(error, TimeoutError)
        self.state.set(
            EngineState(phase=EnginePhase.DOWN, since=since, problem=problem, is_slow=is_slow)
        )
        log.warning("engine.down", socket=str(path), reason=str(error) or "timed out")
