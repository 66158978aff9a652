"""Variants of the agent's engine clients and task container that never change the engine.

They inherit everything else, so a check that is added to the real classes is rehearsed, too.
"""

from __future__ import annotations

import asyncio
import secrets
from dataclasses import replace
from pathlib import Path
from typing import Any

from agent.engines.adapter import Adapter
from agent.engines.docker import Docker
from agent.engines.host import EnginePhase, EngineState, HostEngine
from agent.engines.networks import EngineNetworks
from agent.engines.plugins import Plugins
from agent.images.fetcher import ImageFetcher
from agent.status import StandaloneStatus
from agent.tasks.host import ImageHost
from agent.tasks.image import ImageContainer
from swarm.docker.client import Engine
from swarm.errors import InvariantError
from swarm.linux.netns import NetnsDirectory
from swarm.model import NetworkAttachment, Task


class _ReadOnlyApi(Engine):
    """Sends only GET requests. Others appear to succeed, and create an object with a new ID."""

    async def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        if method != "GET":
            return {"Id": secrets.token_hex(32)}
        if path.startswith("/images/"):  # a node pulls an image before it inspects it
            return {}
        answer = await super().call(method, path, body, **options)
        if path == "/networks":  # the engine forgets the swarm's networks when it leaves
            return [network for network in answer if network.get("Scope") != "swarm"]
        return answer

    def _request(self, method: str, path: str, *arguments: Any, **options: Any) -> Any:
        if method != "GET":
            raise InvariantError(f"a rehearsal must not send {method} {path}")
        return super()._request(method, path, *arguments, **options)


class DryDocker(Docker):
    """Docker as it will be outside swarm mode. It has every image."""

    async def open(self) -> None:
        """Replace the API clients with read-only ones, and query the engine's version."""
        await self.close()
        self.api = _ReadOnlyApi(self.path)
        self.plain = _ReadOnlyApi(self.path, chunked=False)
        await self.identify()

    async def pull(self, image: str, login: str) -> None:
        """Do nothing."""


class DryEngine(HostEngine):
    """A host's engine that is always up."""

    def __init__(self, docker: DryDocker) -> None:
        super().__init__(docker.path)
        self.last: Adapter | None = docker
        self.state.set(EngineState(phase=EnginePhase.UP))


class DryPlugins(Plugins):
    """Prepares the engine's copies of networks, without serving the plugin sockets."""

    def __init__(self, directory: Path, docker: DryDocker) -> None:
        super().__init__(directory, directory, DryEngine(docker), StandaloneStatus())
        self._copies = EngineNetworks(docker, directory / "networks", self.subnets)

    async def provide_docker(self, assigned: NetworkAttachment) -> str:
        return await self._copies.provide(assigned)


class DryImages(ImageFetcher):
    """Has every image of the managers."""

    async def fetch(self, *_: Any) -> str:
        return ""


class DryContainer(ImageContainer):
    """A task's container that consists of an empty network namespace in ``namespaces``."""

    def __init__(self, host: ImageHost, task: Task, namespaces: NetnsDirectory) -> None:
        super().__init__(host, task)
        self._namespaces = namespaces

    def plan_endpoints(self) -> None:
        """Build the requests for the container's endpoints, without connecting it."""
        with self._wiring.expecting(self._id, self._spec):
            pass

    async def _call(self, method: str, action: str, **options: Any) -> Any:
        """When the container starts, connect it as the engine would through our driver."""
        if action != "start":
            return await super()._call(method, action, **options)
        networks = self._host.networks.require()
        await asyncio.to_thread(self._namespaces.create, self._id)
        netns = str(self._namespaces.path(self._id))
        for endpoint in networks.expected.of_container(self._id):
            if not endpoint.bypasses_engine:
                request = replace(endpoint.request, netns=netns)
                await networks.connector.attach_task(request, endpoint.task_id, endpoint.assigned)
        return None
