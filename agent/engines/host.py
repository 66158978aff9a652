"""This host's container engine: whether it answers, and its events.

Every part of the agent reaches the engine through the one :class:`HostEngine`. The HTTP library is loaded only when the
engine's socket appears, so that a host without an engine never loads it.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import shutil
import time
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import structlog

from agent.engines.detect import DOCKER, PODMAN, Event, find_engine, root_of
from agent.supervision import first_of
from agent.watched import Watched, next_poll
from swarm.contract import ENGINE_PROBLEM_PREFIX
from swarm.errors import SwarmError, UnavailableError

if TYPE_CHECKING:
    from agent.engines.adapter import Adapter
    from agent.engines.docker import Docker

RETRY: Final = 0.5
"""Seconds between two attempts while there is no engine, or it does not answer."""

CHECK_INTERVAL: Final = 2.0
ANSWER_TIMEOUT: Final = 8.0
"""Seconds after which an engine that accepts a check, but does not answer it, is down until it does."""

SLOW_FACTOR: Final = 2.0
MAX_ANSWER_TIMEOUT: Final = 25.0
"""A slow engine gets this many times what its recent answers took, up to so many seconds, or it would go down with each check."""

NO_ENGINE: Final = (
    "this node cannot run images: it has no container engine. Install Docker or Podman"
)

CONNECTED: Final = Event(kind="engine", action="connect", id="")
"""Follows each gap in the events, in which anything may have happened."""

log = structlog.get_logger(component="engines")


class Phase(StrEnum):
    ABSENT = "absent"
    """There has been no engine so far."""
    CONNECTING = "connecting"
    """The first attempt after the daemon's start, or after the events have ended."""
    UP = "up"
    DOWN = "down"


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineState:
    """Whether the engine answers.

    Attributes:
        since: on the event loop's clock, when it came up, or else when it was last known to be up.
        problem: while it is down, a sentence for users that ends with the remedy.
        is_slow: the outage began with a question that it accepted, so it may only be busy.
    """

    phase: Phase
    since: float = 0.0
    problem: str = ""
    is_slow: bool = False


class HostEngine:
    """Follows the engine, which may be installed, stopped or replaced at any time.

    Attributes:
        chosen: the daemon's option ``--engine``; None to look for a socket.
        last: the engine that has answered last, if any.
    """

    def __init__(self, chosen: Path | None) -> None:
        self.chosen = chosen
        self.state = Watched(EngineState(phase=Phase.CONNECTING))
        self.last: Adapter | None = None
        self._dockers: dict[Path, Docker] = {}
        self._listeners: dict[asyncio.Queue[Event], str] = {}
        self._path: Path | None = None  # where an engine has been
        self._alive_at = 0.0
        self._latency = 0.0  # of the slowest recent answer

    @property
    def is_up(self) -> bool:
        return self.state.value.phase is Phase.UP

    @property
    def can_run(self) -> bool:
        """Whether managers may assign tasks with images. A reconnect that succeeds does not concern them."""
        return self.state.value.phase in {Phase.UP, Phase.CONNECTING}

    def expect_docker(self) -> None:
        """Take a missing socket for an outage, because Docker ran before this daemon started and is still installed."""
        if self._path is None and shutil.which("dockerd"):
            self._path = self.chosen or DOCKER

    async def up(self) -> Adapter:
        """Return the engine as soon as it answers."""
        await self.state.until(lambda: self.is_up)
        return await self.require()

    async def require(self) -> Adapter:
        """Return the engine; raise UnavailableError if there is none, or it is down."""
        await self.state.until(lambda: self.state.value.phase is not Phase.CONNECTING)
        if self.last is None or not self.is_up:
            raise UnavailableError(self.state.value.problem or NO_ENGINE)
        return self.last

    async def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        """Make a call of the Engine API; raise as :meth:`require`, or EngineError."""
        return await (await self.require()).api.call(method, path, body, **options)

    async def docker(self, path: Path) -> Docker:
        """Return the client of a socket without waiting for an answer: dockerd calls our driver before it gives one."""
        if path not in self._dockers:
            module = await asyncio.to_thread(importlib.import_module, "agent.engines.docker")
            self._dockers[path] = self._dockers.get(path) or module.Docker(path)
        return self._dockers[path]

    @contextlib.contextmanager
    def events(self, container_id: str = "") -> Iterator[asyncio.Queue[Event]]:
        """Collect the events of one container, or all, until the block ends. Both include :data:`CONNECTED`."""
        queue: asyncio.Queue[Event] = asyncio.Queue()
        self._listeners[queue] = container_id
        try:
            yield queue
        finally:
            del self._listeners[queue]

    async def run(self) -> None:
        """Keep ``state`` current and deliver events until cancelled."""
        self._alive_at = asyncio.get_running_loop().time()
        try:
            while True:
                path = self._path = self._find() or self._path
                if path is None:
                    self.state.set(EngineState(phase=Phase.ABSENT, since=self._alive_at))
                    await next_poll(RETRY)
                    continue
                try:
                    await self._follow(await self._connect(path))
                except (SwarmError, OSError) as error:
                    self._went_down(path, error)
                await asyncio.sleep(RETRY)
        finally:
            for docker in self._dockers.values():
                await docker.close()

    def _find(self) -> Path | None:
        """Podman does not stand in for a Docker that restarts: it would not know the tasks' containers."""
        return find_engine(DOCKER if self._path == DOCKER else self.chosen)

    async def _connect(self, path: Path) -> Adapter:
        docker = await self.docker(path)
        with self._down_if_slow(path):
            adapter = await docker.identify()
            adapter.root = await asyncio.to_thread(root_of, path)
        return adapter

    async def _follow(self, adapter: Adapter) -> None:
        """Return when the engine's events end; raise if it fails a check."""
        events = adapter.events(since=time.time())
        self._came_up(adapter)
        await first_of(self._receive(events), self._check(adapter))
        if self.is_up:
            self.state.set(EngineState(phase=Phase.CONNECTING, since=self._alive_at))

    def _came_up(self, adapter: Adapter) -> None:
        self.last, self._alive_at = adapter, asyncio.get_running_loop().time()
        self.state.set(EngineState(phase=Phase.UP, since=self._alive_at))
        log.info("engine.up", socket=str(adapter.path))
        self._deliver(CONNECTED)

    async def _receive(self, events: AsyncIterator[Event]) -> None:
        with contextlib.suppress(UnavailableError, ValueError):
            async for event in events:
                self._deliver(event)

    async def _check(self, adapter: Adapter) -> None:
        loop, asked_at = asyncio.get_running_loop(), self._alive_at
        while True:
            await next_poll(CHECK_INTERVAL)
            if self._find() != adapter.path:
                raise UnavailableError("its socket is gone, or another engine has appeared")
            interval = adapter.ping_interval(has_tasks=any(self._listeners.values()))
            if loop.time() - asked_at >= interval:
                with self._down_if_slow(adapter.path):
                    await adapter.ping()
                if not self.is_up:
                    self._came_up(adapter)
                asked_at = loop.time()
            self._alive_at = loop.time()

    @contextlib.contextmanager
    def _down_if_slow(self, path: Path) -> Iterator[None]:
        """Report an outage if a question takes too long, but keep waiting: a new one would take as long again."""
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        timer = loop.call_later(self._answer_timeout, self._went_down, path, TimeoutError())
        try:
            yield
        finally:
            timer.cancel()
        self._latency = max(min(loop.time() - asked_at, MAX_ANSWER_TIMEOUT), 0.8 * self._latency)

    @property
    def _answer_timeout(self) -> float:
        return max(ANSWER_TIMEOUT, min(SLOW_FACTOR * self._latency, MAX_ANSWER_TIMEOUT))

    def _deliver(self, event: Event) -> None:
        for queue, container_id in self._listeners.items():
            if event is CONNECTED or container_id in {"", event.id}:
                queue.put_nowait(event)

    def _went_down(self, path: Path, error: Exception) -> None:
        if self.state.value.phase is Phase.DOWN:
            return
        now = asyncio.get_running_loop().time()
        # Time in which this process did not run says nothing about the engine.
        since = max(self._alive_at, now - CHECK_INTERVAL - self._answer_timeout)
        clock = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time.time() - (now - since)))
        is_podman = path == PODMAN or (self.last is not None and self.last.version.podman)
        problem = (
            f"{ENGINE_PROBLEM_PREFIX}{path} has not answered since {clock}. "
            f"See 'systemctl status {'podman.socket' if is_podman else 'docker'}' on that node"
        )
        is_slow = isinstance(error, TimeoutError)
        self.state.set(EngineState(phase=Phase.DOWN, since=since, problem=problem, is_slow=is_slow))
        log.warning("engine.down", socket=str(path), reason=str(error) or "timed out")
