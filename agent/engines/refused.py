"""Undoes what a refused ``docker network connect`` leaves behind on the engine's own socket.

dockerd adds the network to a running container before it asks the driver, and keeps it after a
refusal. The container's next start would then fail. dockerd disconnects a running container only
from networks on which it has an endpoint, so it briefly gets a blank one.

Source: moby ``daemon/container_operations.go``, ``connectToNetwork``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import structlog

from agent.engines.blank_endpoints import BlankEndpoints
from agent.engines.busy import ContainerBusyError, skipping_busy
from agent.engines.docker import Docker, EngineNetwork
from agent.engines.host import HostEngine
from agent.engines.plugin import NAME, Call
from agent.networks import NetworksGate
from agent.watched import wait_for
from swarm.contract import BLANK_OPTION
from swarm.docker.client import EngineError
from swarm.docker.containers import EndpointJson, InspectedContainer, endpoints_of, sandbox_of
from swarm.errors import SwarmError

UNDO_DELAY: Final = 2.0
"""Seconds to wait for a corrected command, which would fail while the blank endpoint exists."""

RETRY: Final = 10.0
_REMEMBERED_ENDPOINTS: Final = 1024

log = structlog.get_logger(component="engines")


class RefusedConnections:
    """Finds the networks that running containers list without being on them, and removes them.

    ``undone`` is called after each removal, because the container may have failed to restart.

    Attributes:
        due: set this event to trigger a search. A refusal does not name its container.
    """

    def __init__(
        self, engine: HostEngine, docker: Docker, gate: NetworksGate, undone: Callable[[], None]
    ) -> None:
        self.due = asyncio.Event()
        self._engine = engine
        self._docker = docker
        self._gate = gate
        self._undone = undone
        self._blanks = BlankEndpoints()
        self._refused_ids: deque[str] = deque(maxlen=_REMEMBERED_ENDPOINTS)
        self._skipped: set[str] = set()  # the IDs of busy containers
        self._found: dict[tuple[str, EngineNetwork], EndpointJson] = {}
        """The refused endpoints' settings, by container ID and network."""

    def observe(self, calls: Mapping[str, Call]) -> dict[str, Call]:
        """Wrap the driver's calls, to notice refusals and to serve blank endpoints."""
        return {name: partial(self._call, name, call) for name, call in calls.items()}

    async def _call(self, name: str, call: Call, request: Mapping[str, Any]) -> Mapping[str, Any]:
        endpoint_id = str(request.get("EndpointID"))
        if name == "NetworkDriver.Leave" and self._is_unfinished(endpoint_id):
            # dockerd itself has failed to set the interface up, for example on an unknown sysctl.
            self._refused_ids.append(endpoint_id)
            self.due.set()
        try:
            return self._blanks.answer(name, request) or await call(request)
        except SwarmError:
            if name == "NetworkDriver.Join":  # By now, the container lists the endpoint's ID.
                self._refused_ids.append(endpoint_id)
            self.due.set()
            raise

    def _is_unfinished(self, endpoint_id: str) -> bool:
        networks = self._gate.current
        attachment = networks.attachment(endpoint_id) if networks else None
        return attachment is not None and attachment.waiting and attachment.service is None

    async def run(self) -> None:
        """Search and undo whenever :attr:`due` is set, until cancelled."""
        while True:
            await wait_for(self.due, RETRY if self._skipped else None)
            await self._engine.up()
            if not self.due.is_set() and all(map(self._docker.busy.get, self._skipped)):
                continue
            self.due.clear()
            self._skipped.clear()
            try:
                await self._search_and_wait()
                for container_id, copy in tuple(self._found):
                    with self._skipping_if_busy(container_id):
                        await self._undo(container_id, copy)
            except SwarmError as error:
                log.info("connections.undo.delayed", reason=str(error))
                await asyncio.sleep(RETRY)
                self.due.set()

    @contextlib.contextmanager
    def _skipping_if_busy(self, container_id: str) -> Iterator[None]:
        try:
            yield
        except ContainerBusyError:
            self._skipped.add(container_id)

    async def _search_and_wait(self) -> None:
        """Search, and then wait for :data:`UNDO_DELAY`, or until an affected container stops."""
        with self._engine.events() as events:
            await self._search()
            affected = {container_id for container_id, _ in self._found}
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UNDO_DELAY):
                    while affected:
                        event = await events.get()
                        if event.id in affected and event.action in {"kill", "die"}:
                            return

    async def _search(self) -> None:
        running = await self._docker.standalone_containers(("running", "paused"))
        networks = await self._docker.networks() if running else []
        copies = {network.name: network for network in networks if network.driver == NAME}

        async def search(container_id: str) -> None:
            container = None
            with self._skipping_if_busy(container_id):
                container = await self._docker.find_container(container_id)  # The list omits them.
            if container is None or not _has_sandbox(container):
                return
            for name, endpoint in endpoints_of(container).items():
                if name in copies and self._is_refused(endpoint, copies[name]):
                    self._found[container_id, copies[name]] = endpoint

        if copies:
            await skipping_busy(search, (listed["Id"] for listed in running))

    def _is_refused(self, endpoint: EndpointJson, copy: EngineNetwork) -> bool:
        """Return whether an endpoint that a running container lists is left from a refusal."""
        if endpoint["NetworkID"] not in {"", copy.id}:
            return False
        endpoint_id = endpoint["EndpointID"]
        return not endpoint_id or endpoint_id in self._refused_ids or _is_blank(endpoint)

    async def _undo(self, container_id: str, copy: EngineNetwork) -> None:
        container = await self._docker.find_container(container_id)
        endpoint = endpoints_of(container).get(copy.name) if container else None
        refused = self._found[container_id, copy]
        if container and endpoint and (endpoint == refused or _is_blank(endpoint)):
            try:
                await self._remove(container, copy)
            except EngineError as error:
                # If it is restarting, its next attempt is refused, which triggers another try.
                log.info("connection.undo.failed", container=container["Name"], reason=str(error))
                return
            log.info("connection.undone", container=container["Name"], network=copy.name)
            self._undone()
        del self._found[container_id, copy]

    async def _remove(self, container: InspectedContainer, copy: EngineNetwork) -> None:
        endpoint = endpoints_of(container)[copy.name]
        exists = any(network.name == copy.name for network in await self._docker.networks())
        if exists and _has_sandbox(container) and not _is_blank(endpoint):
            with self._blanks.expect(copy.subnets) as settings:
                await self._docker.connect(copy.name, container["Id"], settings)
        await self._docker.disconnect(copy.name, container["Id"])


def _has_sandbox(container: InspectedContainer) -> bool:
    """Return whether a container runs in a network namespace of its own."""
    is_up = container["State"]["Status"] in {"running", "paused"}
    return is_up and bool(sandbox_of(container))


def _is_blank(endpoint: EndpointJson) -> bool:
    return BLANK_OPTION in (endpoint.get("DriverOpts") or ())
