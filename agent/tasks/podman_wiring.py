"""Connects a task's container to its networks when the engine is Podman.

Podman before 4.5 has no plugins if it uses netavark. There, the container joins a namespace that
the agent has connected.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from urllib.parse import quote

from agent.dns.redirect import ADDRESS as NAME_SERVER
from agent.engines.plugin import NAME
from agent.networks.network import is_overlay
from agent.tasks import endpoints
from agent.tasks.image_spec import NetworkSettings
from agent.tasks.wiring import Wiring
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import PREDEFINED_LABEL
from swarm.docker.client import EngineError
from swarm.errors import UnimplementedError


class PodmanWiring(Wiring):
    """Connects one task's Podman container to its networks."""

    _engine_routes_ipv6 = True
    _netns = ""  # the path of the network namespace, if the agent has created one

    async def prepare(self, container: specs_pb2.ContainerSpec) -> NetworkSettings:
        if not self._task.networks:
            return NetworkSettings()
        names = [assigned.network.spec.annotations.name for assigned in self._through_engine]
        for assigned, name in zip(self._through_engine, names, strict=True):
            if assigned.driver_attachment_opts:
                raise UnimplementedError(
                    f"Podman does not support driver options for network {name}"
                )
            if is_overlay(assigned.network):
                continue
            labels = assigned.network.spec.annotations.labels
            if PREDEFINED_LABEL not in labels or len(self._task.networks) > 1:
                raise UnimplementedError(
                    f"network {name} needs Docker: with Podman, a task is on overlay networks, "
                    "or only on host or bridge"
                )
            return NetworkSettings(mode=name)
        await self.refresh()
        if all([await self._has_plugin(name) for name in names]):
            return NetworkSettings(
                mode=names[0],
                endpoints={name: {} for name in names},
                publishes=self._gateway is None,
                name_server=NAME_SERVER,
            )
        await asyncio.to_thread(self._namespaces.remove, self._key)
        await asyncio.to_thread(self._namespaces.create, self._key)
        self._netns = str(self._namespaces.path(self._key))
        addresses = endpoints.own_addresses(self._task) if container.hostname else ()
        return NetworkSettings(
            mode=f"ns:{self._netns}",
            publishes=False,
            name_server=NAME_SERVER,
            hosts=tuple(f"{ip} {container.hostname}" for ip in addresses),
        )

    async def _has_plugin(self, name: str) -> bool:
        try:
            network = await self._host.engine.call("GET", f"/networks/{quote(name, safe='')}")
        except EngineError:
            return False
        return bool(network["Driver"] == NAME)

    @contextlib.asynccontextmanager
    async def starting(
        self, container_id: str, container: specs_pb2.ContainerSpec
    ) -> AsyncIterator[None]:
        if self._netns:
            wanted = self._endpoints(container_id, container)
            await endpoints.connect_namespace(self._networks, self._task, self._netns, wanted)
            yield
        else:
            async with super().starting(container_id, container):
                yield

    async def refresh(self) -> None:
        used = {}
        for task in self._host.session.tasks():
            if task.spec.container:
                for assigned in endpoints.overlays(task):
                    used[assigned.network.id] = assigned.network
        await self._host.plugins.provide_cni(list(used.values()))
