"""This host's container engine, shared by all image tasks."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

import structlog

from agent.engines.detect import find_engine
from agent.engines.plugins import Plugins
from agent.networks import Networks
from agent.session.service import Session
from agent.tasks import endpoints
from agent.tasks.image_spec import EngineVersion
from swarm.docker.client import Engine, EngineError
from swarm.errors import PreconditionError, UnavailableError
from swarm.linux.netns import NetnsDirectory

VERSION_SECONDS: Final = 60.0
"""How long the engine's version is remembered. It can be upgraded while the agent runs."""

NO_ENGINE: Final = (
    "this node cannot run images: it has no container engine. Install Docker or Podman"
)

log = structlog.get_logger(component="tasks")


class HostSettings(Protocol):
    """See :class:`agent.tasks.images.Images`."""

    run_dir: Path
    state_dir: Path
    hostname: str
    session: Session
    networks: Networks
    plugins: Plugins
    engine: Path | None


@dataclass(slots=True, weakref_slot=True)
class _Pull:
    """One pull for all tasks that ask for an image while it runs; ``error`` is None until it has ended."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    error: str | None = None


class ImageHost:
    """What the containers of this host share."""

    def __init__(self, settings: HostSettings) -> None:
        self.namespaces = NetnsDirectory(settings.run_dir / "task-netns")
        self.settings = settings
        self._engines: dict[tuple[Path, bool], Engine] = {}
        self._version: EngineVersion | None = None
        self._version_expires = 0.0
        self._asking = asyncio.Lock()
        self._pulls: WeakValueDictionary[tuple[str, str], _Pull] = WeakValueDictionary()

    async def close(self) -> None:
        for engine in self._engines.values():
            await engine.close()

    def engine(self, *, chunked: bool = True) -> Engine:
        """Return the engine of this host.

        Raises:
            UnavailableError: there is none now.
        """
        path = find_engine(self.settings.engine)
        if path is None:
            raise UnavailableError(NO_ENGINE)
        if (path, True) not in self._engines:
            self._engines |= {(path, each): Engine(path, chunked=each) for each in (True, False)}
            self._version = None
        return self._engines[path, chunked]

    async def version(self) -> EngineVersion:
        engine, now = self.engine(), asyncio.get_running_loop().time()
        async with self._asking:
            if self._version is None or now > self._version_expires:
                found = await engine.call("GET", "/version")
                self._version = EngineVersion(
                    api=tuple(map(int, found["ApiVersion"].split("."))),
                    podman="Podman Engine" in [c["Name"] for c in found.get("Components") or ()],
                )
                self._version_expires = now + VERSION_SECONDS
            return self._version

    async def containers(self, label: str) -> list[dict[str, Any]]:
        """Return the containers with a label, running or not."""
        query = {"all": "1", "filters": json.dumps({"label": [label]})}
        found: list[dict[str, Any]] = await self.engine().call(
            "GET", "/containers/json", query=query
        )
        return found

    async def update_podman_networks(self) -> None:
        """If the engine is Podman, let it know the networks of all tasks on this node."""
        if self._version is not None and self._version.podman:
            tasks = (task for task in self.settings.session.tasks() if task.spec.container)
            used = {each.network.id: each.network for t in tasks for each in endpoints.overlays(t)}
            await self.settings.plugins.provide_cni(list(used.values()))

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
                pull.error = await self._download(image, login)
        if not pull.error:
            return
        if not await self._has_image(image):
            raise PreconditionError(f"cannot pull the image {image}: {pull.error}")
        log.warning("image.not_updated", image=image, reason=pull.error)

    async def _download(self, image: str, login: str) -> str:
        """Return why the pull has failed; empty if it has not."""
        reason = ""
        try:
            async with self.engine().stream(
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
            await self.engine().call("GET", f"/images/{image}/json")
        except EngineError:
            return False
        return True
