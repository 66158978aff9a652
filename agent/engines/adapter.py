"""The agent's interface to a container engine, and its implementation for Podman.

For Docker, see :mod:`agent.engines.docker`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

import structlog

from agent.engines.detect import EngineVersion, Event
from agent.engines.facts import data_paths
from agent.engines.log_limits import LogConfig, limit_for_podman, podman_has_limit
from agent.engines.userns import IdMap
from agent.lifecycle.processes import readable
from swarm.docker import process, sockets
from swarm.docker.client import Engine, EngineError
from swarm.errors import HostError, PreconditionError, UnavailableError
from swarm.model import EngineDescription, NodeDescription
from swarm.reports.problems import Problem
from swarm.util.disk import on_disk

T = TypeVar("T")

PING_SECONDS: Final = 10.0

PODMAN_PING: Final = 10.0
IDLE_PODMAN_PING: Final = 300.0
"""Interval between pings of Podman while the node has no tasks, in seconds.

Pings are infrequent because Podman logs every request, and systemd starts it on demand.
"""

PING_TIMEOUT: Final = 30.0
"""Seconds after which an unanswered ping is abandoned."""

_PING: Final = b"GET /_ping HTTP/1.0\r\nHost: engine\r\n\r\n"
_MAX_PONG: Final = 4096
_SUCCESS: Final = re.compile(rb"HTTP/1\.[01] [23]\d\d")

MAX_SEARCHES: Final = 16
"""Maximum number of concurrent searches for containers.

After a restart, every task looks for its own. All at once, they could make the engine seem down.
"""

log = structlog.get_logger(component="engines")


@dataclass(slots=True, weakref_slot=True)
class _Pull:
    """An image pull, shared by all tasks that request the image while it is in progress.

    ``error`` is None until the pull has finished, and empty if it succeeded.
    """

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    error: str | None = None
    has_older: bool = False
    """Whether the engine has a local copy of the image to fall back on after a failed pull."""


class Adapter(ABC):
    """The interface to a container engine.

    Methods raise EngineError if a request fails, or UnavailableError if there is no response.

    Attributes:
        api: the client for most calls.
        plain: an HTTP/1.0 client. Each call opens a new connection, so it fails as soon as the
            engine starts to shut down.
        root: the engine's root directory, as this process sees it.
        keeps_containers: whether containers keep running while the engine stops or restarts.
    """

    keeps_containers = False

    def __init__(self, api: Engine, plain: Engine, version: EngineVersion) -> None:
        self.api = api
        self.plain = plain
        self.version = version
        self.path = api.path
        self.root = Path("/")
        self._data_paths: tuple[str, ...] = ()
        self._pulls: WeakValueDictionary[tuple[str, str], _Pull] = WeakValueDictionary()
        self._searches = asyncio.Semaphore(MAX_SEARCHES)

    @abstractmethod
    def ping_interval(self, *, has_tasks: bool) -> float:
        """Return the shortest time between two pings, in seconds."""

    @abstractmethod
    def events(self, since: float) -> AsyncIterator[Event]:
        """Yield container and network events from Unix time ``since`` until the engine exits."""

    @abstractmethod
    async def next_change(
        self, container_id: str, events: asyncio.Queue[Event], health_interval: float
    ) -> None:
        """Wait until a running container may have exited or changed its health status.

        ``health_interval`` is 0 if the container has no health check.
        """

    @abstractmethod
    async def describe(self) -> NodeDescription:
        """Return the engine's version, labels, plugins and generic resources."""

    @abstractmethod
    async def limit_log(self, wanted: LogConfig) -> LogConfig:
        """Return a task's log configuration with a size limit, unless it needs none."""

    async def has_interrupted(self, finished_at: float) -> bool:
        """Return whether a container was stopped by a shutdown of the host or the engine."""
        booted_at = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
        return finished_at < booted_at

    async def problems(self) -> tuple[Problem, ...]:
        """Return the faults of an engine that answers, for the doctor."""
        return ()

    async def data_paths(self) -> tuple[str, ...]:
        """Return the directories of images, containers and volumes, as the engine sees them."""
        self._data_paths = self._data_paths or data_paths(await self.api.call("GET", "/info"))
        return self._data_paths

    async def _read_process(self, read: Callable[[Path], T]) -> T:
        """Call ``read`` with the engine's ``/proc`` directory. Raises HostError."""
        try:
            pid = await on_disk(process.answering_process, self.path, PING_SECONDS)
            return await on_disk(read, Path(f"/proc/{pid}"))
        except OSError as error:
            raise HostError(f"cannot read the engine's settings: {error}") from error

    async def is_in_swarm_mode(self) -> bool:
        return False

    async def name_servers(self) -> tuple[str, ...]:
        """Return the name servers that the engine is set to use instead of the host's."""
        return ()

    async def id_maps(self) -> tuple[IdMap, IdMap]:
        """Return the mappings from container UIDs and GIDs to host IDs."""
        return IdMap(), IdMap()

    async def ping(self) -> None:
        """Check that the engine accepts a new connection and answers on it.

        This is most of an idle node's traffic with its engine, so it bypasses the HTTP library.
        """
        try:
            with await sockets.connect(self.path) as sock:
                sock.send(_PING)
                has_answered = await readable(sock.fileno(), within=PING_TIMEOUT)
                status = sock.recv(_MAX_PONG).partition(b"\r\n")[0] if has_answered else b""
        except OSError as error:
            status = str(error).encode()
        if not _SUCCESS.match(status):
            reason = status.decode(errors="replace") or "no response"
            raise UnavailableError(
                f"the container engine at {self.path} is not available: {reason}"
            )

    async def containers(self, label: str) -> list[dict[str, Any]]:
        """Return the containers with a label, running or not."""
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        async with self._searches:
            containers: list[dict[str, Any]] = await self.api.call(
                "GET", "/containers/json", query=query
            )
        return containers

    async def pull(self, image: str, login: str) -> None:
        """Pull the latest version of an image, falling back to the local copy on failure.

        Raises:
            PreconditionError: the pull failed and there is no local copy.
        """
        if ("@" in image or image.startswith("sha256:")) and await self._has_image(image):
            return
        if ":" not in image.rpartition("/")[2] and "@" not in image:
            image += ":latest"  # Otherwise the engine pulls every tag.
        pull = self._pulls.get((image, login))
        if pull is None or pull.error is not None:
            pull = self._pulls[image, login] = _Pull()
        async with pull.lock:
            if pull.error is None:
                error = await self._download(image, login)
                pull.has_older = bool(error) and await self._has_image(image)
                pull.error = error
        if not pull.error:
            return
        if not pull.has_older:
            raise PreconditionError(f"cannot pull the image {image}: {pull.error}")
        log.warning("image.not_updated", image=image, reason=pull.error)

    async def _download(self, image: str, login: str) -> str:
        """Pull an image and return the error message, or an empty string on success."""
        reason = ""
        try:
            async with self.api.stream(
                "POST",
                "/images/create",
                query={"fromImage": image},
                headers={"X-Registry-Auth": login} if login else None,
            ) as progress:
                async for line in progress:
                    if line.strip():
                        reason = json.loads(line).get("error") or reason
        except EngineError as error:
            return str(error)
        return reason

    async def _has_image(self, image: str) -> bool:
        try:
            await self.api.call("GET", f"/images/{image}/json")
        except EngineError:
            return False
        return True


class Podman(Adapter):
    """The adapter for Podman's API service.

    Containers keep running without the service. Its events are not used, because they can be
    disabled.
    """

    keeps_containers = True

    def ping_interval(self, *, has_tasks: bool) -> float:
        return PODMAN_PING if has_tasks else IDLE_PODMAN_PING

    async def events(self, since: float) -> AsyncIterator[Event]:  # noqa: ARG002
        yield await asyncio.get_running_loop().create_future()

    async def next_change(
        self, container_id: str, events: asyncio.Queue[Event], health_interval: float
    ) -> None:
        while not events.empty():
            events.get_nowait()
        await self.api.call("POST", f"/containers/{container_id}/wait", timeout=health_interval)

    async def limit_log(self, wanted: LogConfig) -> LogConfig:
        has_limit = False
        with contextlib.suppress(HostError):  # A needless limit is better than none.
            has_limit = await self._read_process(podman_has_limit)
        return limit_for_podman(wanted, has_limit=has_limit)

    async def describe(self) -> NodeDescription:
        """Return a node description that contains only Podman's version.

        Podman has no labels or generic resources, and accepts drivers that it does not list.
        """
        return NodeDescription(engine=EngineDescription(engine_version=self.version.release))
