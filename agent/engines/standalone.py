"""Keeps the endpoints of standalone containers equal to what Docker says about them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import structlog

from agent.engines import sandboxes
from agent.engines.compose_networks import check_network
from agent.engines.descriptions import Container, read_container
from agent.engines.docker import Docker
from agent.engines.driver import check_docker_labels
from agent.engines.host import HostEngine
from agent.engines.inspections import Inspections
from agent.networks import NetworksGate
from swarm.docker.client import EngineError
from swarm.docker.compose_labels import compose_project
from swarm.docker.compose_writers import check_compose_container
from swarm.docker.containers import endpoints_of
from swarm.docker.host_storage import query
from swarm.errors import InvalidArgumentError, SwarmError, UnavailableError
from swarm.model import Task
from swarm.specs import writable_sources_of

CONNECT_PAUSE: Final = 0.05
CHECK_SECONDS: Final = 10.0
"""Timeout for each step of a joining container's checks. dockerd gives its driver 30 seconds."""

RETRY: Final = 5.0
"""Seconds until a container whose refresh has failed is inspected again."""

log = structlog.get_logger(component="engines")


class StandaloneContainers:
    """Looks up the containers on overlay networks. ``group`` owns the background inspections.

    Attributes:
        tasks: returns the node's tasks, once it has a session.
        is_worker: returns whether the node is known to be a worker.
    """

    def __init__(
        self, engine: HostEngine, docker: Docker, gate: NetworksGate, group: asyncio.TaskGroup
    ) -> None:
        self._engine = engine
        self._docker = docker
        self._gate = gate
        self.tasks: Callable[[], Iterable[Task]] = tuple
        self.is_worker: Callable[[], bool] = bool
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.inspections = Inspections(group, self._refresh_or_retry)

    async def joining(self, docker_network: str, endpoint_id: str, netns: str) -> Container | None:
        """Return the container that dockerd is connecting, or None if it is unknown.

        Raises:
            PreconditionError: it would be a second writer of a task's data, or its Compose project
                means a network of its own.
        """
        container = await self._identify(docker_network, endpoint_id, netns)
        if not self._engine.is_up:
            return container
        has_writers = any(writable_sources_of(task.spec) for task in self.tasks())
        if container is None and has_writers:  # A busy engine must not let a second writer pass.
            container = await self._docker.joining(docker_network, endpoint_id, CHECK_SECONDS)
        if container is not None and compose_project(container.labels):
            get = partial(query, self._docker.api)
            with contextlib.suppress(TimeoutError, UnavailableError, EngineError):
                async with asyncio.timeout(CHECK_SECONDS):
                    if has_writers:
                        await check_compose_container(get, container.id)
                    if self.is_worker():
                        await check_network(get, container, docker_network)
        return container

    async def _identify(
        self, docker_network: str, endpoint_id: str, netns: str
    ) -> Container | None:
        """Look up the container that dockerd is connecting.

        A starting dockerd answers no requests until it has restored all containers, which already
        run meanwhile. So its files are read instead.
        """
        if container := await self._docker.joining(docker_network, endpoint_id):
            return container
        container_id = await asyncio.to_thread(sandboxes.container_in, Path(netns))
        saved = await self._docker.saved_container(container_id) if container_id else None
        # A sidecar shares the namespace, but has no networks.
        if saved is None or not endpoints_of(saved):
            return None
        for endpoint in endpoints_of(saved).values():
            endpoint["EndpointID"] = endpoint_id if endpoint["NetworkID"] == docker_network else ""
        saved["Id"] = container_id
        return read_container(saved)

    async def settled(self, docker_network: str, endpoint_id: str) -> None:
        """Refresh an endpoint's container as soon as dockerd has finished connecting it."""
        container_id = ""
        while not container_id:
            containers = await self._docker.endpoints(docker_network)
            if endpoint_id not in containers:
                return
            container_id = containers[endpoint_id]
            await asyncio.sleep(0 if container_id else CONNECT_PAUSE)
        await self._refresh(container_id)

    async def _refresh_or_retry(self, container_id: str) -> None:
        try:
            await self._refresh(container_id)
        except SwarmError as error:
            log.warning("container.unreadable", container=container_id, reason=str(error))
            if isinstance(error, EngineError):
                return  # The engine would give the same answer again.
            await asyncio.sleep(RETRY)
            if self._engine.is_up and self._gate.current:  # Their return refreshes all containers.
                self.inspections.request(container_id)

    async def _refresh(self, container_id: str) -> None:
        """Inspect a container and update its endpoints. The lock keeps descriptions in order."""
        async with self._locks.setdefault(container_id, asyncio.Lock()):
            try:
                container = await self._docker.inspect(container_id, read_container)
            except EngineError as error:
                if error.code == HTTPStatus.NOT_FOUND:
                    return  # it has been removed
                raise
            networks = await self._gate.require()
            for endpoint_id in container.aliases:
                attachment = networks.attachment(endpoint_id)
                if attachment is None or attachment.service is not None:
                    continue
                try:
                    check_docker_labels(container.labels)
                except InvalidArgumentError as error:  # too late to refuse the container
                    log.warning("policy.invalid", container=container.name, reason=str(error))
                await networks.editor.identify(endpoint_id, container.id)
                await networks.editor.change(endpoint_id, **container.fields_of(endpoint_id))
