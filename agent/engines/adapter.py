"""What the agent asks of a container engine, and how Podman provides it. For Docker, see :mod:`agent.engines.docker`."""

from __future__ import annotations

import asyncio
import json
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

import structlog

from agent.engines.detect import EngineVersion, Event
from agent.engines.facts import data_paths
from agent.engines.userns import IdMap
from swarm.docker.client import Engine, EngineError
from swarm.errors import PreconditionError
from swarm.model import EngineDescription, NodeDescription

PODMAN_PING: Final = 10.0
IDLE_PODMAN_PING: Final = 300.0
"""Seconds between two pings, with and without tasks. Podman logs each request, and systemd starts it for one."""

log = structlog.get_logger(component="engines")


@dataclass(slots=True, weakref_slot=True)
class _Pull:
    """One pull for all tasks that ask for an image while it runs; ``error`` is None until it has ended."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    error: str | None = None
    has_older: bool = False
    """After a failure: whether the engine has the image already."""


class Adapter(ABC):
    """An engine. Methods raise EngineError, or UnavailableError if it does not answer.

    Attributes:
        api: the client for most calls.
        plain: speaks HTTP/1.0, so each call is a new connection, which an engine that is stopping refuses.
        root: the engine's root directory, as this process sees it.
        keeps_containers: whether its containers go on while it stops or restarts.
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

    @abstractmethod
    def ping_interval(self, *, has_tasks: bool) -> float:
        """Return the shortest time between two pings, in seconds."""

    @abstractmethod
    def events(self, since: float) -> AsyncIterator[Event]:
        """Yield what happens to containers and networks after a Unix time, until the engine ends."""

    @abstractmethod
    async def next_change(
        self, container_id: str, events: asyncio.Queue[Event], health_interval: float
    ) -> None:
        """Wait until a running container may have ended, or changed its health; the interval is 0 without a check."""

    @abstractmethod
    async def describe(self) -> NodeDescription:
        """Return the engine's version, labels, plugins and generic resources."""

    async def has_interrupted(self, finished_at: float) -> bool:
        """Return whether a container has ended with the host or the engine, and not by itself."""
        return finished_at < time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)

    async def data_paths(self) -> tuple[str, ...]:
        """Return the directories of images, containers and volumes, as the engine sees them."""
        self._data_paths = self._data_paths or data_paths(await self.api.call("GET", "/info"))
        return self._data_paths

    async def is_in_swarm_mode(self) -> bool:
        return False

    async def id_maps(self) -> tuple[IdMap, IdMap]:
        """Return which ids the users and the groups of containers have on the host."""
        return IdMap(), IdMap()

    async def ping(self) -> None:
        await self.plain.ping()

    async def containers(self, label: str) -> list[dict[str, Any]]:
        """Return the containers with a label, running or not."""
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        found: list[dict[str, Any]] = await self.api.call("GET", "/containers/json", query=query)
        return found

    async def pull(self, image: str, login: str) -> None:
        """Pull an image, so that a tag means its newest version. If that fails, an older one will do.

        Raises:
            PreconditionError: it cannot be pulled, and the engine does not have it.
        """
        if ("@" in image or image.startswith("sha256:")) and await self._has_image(image):
            return
        if ":" not in image.rpartition("/")[2] and "@" not in image:
            image += ":latest"  # without a tag, the engine pulls all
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
        """Return why the pull has failed; empty if it has not."""
        reason = ""
        try:
            async with self.api.stream(
                "POST",
                "/images/create",
                query={"fromImage": image},
                headers={"X-Registry-Auth": login} if login else None,
            ) as progress:
                async for line in progress:
                    reason = (line.strip() and json.loads(line).get("error")) or reason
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
    """Podman's API service. Its containers do not depend on it, and its events can be turned off."""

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

    async def describe(self) -> NodeDescription:
        """Podman has no labels or generic resources, and accepts drivers that it does not list."""
        return NodeDescription(engine=EngineDescription(engine_version=self.version.release))
