"""Connects the container of an image task to the task's networks.

The engine does it, through the same plugin as for ``docker run``: the container is created on the
engine's copies of the networks, and the plugin recognises it while it starts
(:mod:`agent.networks.expected`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any, Final
from urllib.parse import quote

from agent.engines.detect import TASK_OPTION
from agent.networks import Networks
from agent.networks.allocation import allocated_addresses
from agent.networks.attachment import INGRESS_INTERFACE, mac_of
from agent.networks.expected import TaskEndpoint
from agent.networks.network import is_overlay, overlay_network
from agent.tasks import endpoints, spec
from agent.tasks.host import ImageHost
from agent.tasks.image_spec import NetworkSettings
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import DERIVED_MAC_OPTION, PREDEFINED_LABEL
from swarm.docker.client import EngineError
from swarm.errors import DeadlineError, SwarmError
from swarm.linux.netns import NetnsDirectory
from swarm.model import NetworkAttachment, PublishMode, Task
from swarm.settings.interfaces import has_docker_names
from swarm.settings.policy import OUTBOUND
from swarm.util.ip import parse_interface

SETTLE_SECONDS: Final = 120.0
"""Timeout for configuring all interfaces of a container after it has started."""

_ROUTE_CONFLICT: Final = "conflicts with existing route"
"""Part of Docker's error for a container whose networks overlap."""


class Wiring:
    """Connects one task's Docker container to its networks."""

    is_adopted = False
    """Whether the task came from Docker's swarm mode, and so must keep its MAC addresses."""

    _engine_routes_ipv6 = False

    def __init__(self, host: ImageHost, task: Task) -> None:
        self._host = host
        self._task = task
        self._key = spec.workload_id(task.id)
        self._namespaces = NetnsDirectory(host.settings.run_dir / "task-netns")

    @property
    def _networks(self) -> Networks:
        return self._host.networks.require()

    @property
    def _bypassed(self) -> NetworkAttachment | None:
        """The task's ingress attachment if the agent connects it without the engine, or None.

        See :data:`INGRESS_INTERFACE`.
        """
        overlays = endpoints.overlays(self._task)
        if len(overlays) > 1 and overlays[-1].network.spec.ingress:
            return overlays[-1]
        return None

    @property
    def _through_engine(self) -> list[NetworkAttachment]:
        local = [assigned for assigned in self._task.networks if not is_overlay(assigned.network)]
        overlays = endpoints.overlays(self._task)
        if self._bypassed:
            overlays.pop()  # the ingress network comes last
        return local + overlays

    @cached_property
    def _gateway(self) -> NetworkAttachment | None:
        """The network through which the agent provides outbound access, if the engine cannot.

        The agent takes over in these cases:

        - The task needs IPv6, which Docker's gateway bridge lacks.
        - The engine sees only internal networks, and so provides no gateway.
        - A port is published on only some of the host's addresses, which engines do not track.
        - The task has outbound rules, which recognise a container by the agent's interface.
        """
        external = [
            assigned for assigned in self._through_engine if not assigned.network.spec.internal
        ]
        if not external:
            return self._bypassed
        if not all(is_overlay(assigned.network) for assigned in external):
            return None
        is_limited = OUTBOUND in self._task.service_annotations.labels
        if is_limited or spec.has_restricted_host_port(self._task):
            return external[0]
        if self._engine_routes_ipv6:
            return None
        for assigned in external:
            if overlay_network(assigned.network).has_ipv6:
                return assigned
        return None

    async def prepare(self, container: specs_pb2.ContainerSpec) -> NetworkSettings:  # noqa: ARG002
        """Create the task's networks in the engine, and return the container's settings."""
        if not self._task.networks:
            return NetworkSettings()
        plugins = self._host.plugins
        settings = {}
        for assigned in self._through_engine:
            name = await plugins.provide_docker(assigned)
            settings[name] = self._endpoint_settings(assigned)
        return NetworkSettings(
            mode=next(iter(settings)),
            endpoints=settings,
            publishes=self._gateway is None,
        )

    def _endpoint_settings(self, assigned: NetworkAttachment) -> dict[str, Any]:
        options = dict(assigned.driver_attachment_opts)
        if PREDEFINED_LABEL in assigned.network.spec.annotations.labels:
            return {"DriverOpts": options}
        if not is_overlay(assigned.network):  # the engine's own DNS server answers there
            names = (self._task.service_annotations.name, *assigned.aliases)
            return {"DriverOpts": options, "Aliases": list(filter(None, names))}
        ips = (parse_interface(address).ip for address in allocated_addresses(assigned))
        if self.is_adopted:
            options[DERIVED_MAC_OPTION] = "true"  # engines before 25 ignore MacAddress
        return {
            "MacAddress": mac_of(allocated_addresses(assigned)[0]) if self.is_adopted else "",
            "IPAMConfig": {f"IPv{ip.version}Address": str(ip) for ip in ips},
            "DriverOpts": {**options, TASK_OPTION: self._task.id},
        }

    async def add_networks(self, container_id: str, settings: NetworkSettings) -> None:
        """Connect a new container to all of its networks after the first.

        Older engines accept only one network when they create a container.
        """
        for name, endpoint in list(settings.endpoints.items())[1:]:
            await self._connect(container_id, name, endpoint)

    async def adopt(
        self, container_id: str, container: specs_pb2.ContainerSpec, connected: Collection[str]
    ) -> None:
        """Connect a running container left by Docker's swarm mode to the networks it lacks."""
        settings = await self.prepare(container)
        async with self.starting(container_id, container):
            for name, endpoint in settings.endpoints.items():
                if name not in connected:
                    await self._connect(container_id, name, endpoint)

    @property
    def is_connected(self) -> bool:
        """Whether the task has an endpoint on each of its overlay networks."""
        attachments = self._networks.attachments(self._networks.task_container(self._task.id))
        return len(attachments) >= len(endpoints.overlays(self._task))

    async def _connect(self, container_id: str, name: str, endpoint: Mapping[str, Any]) -> None:
        request = {"Container": container_id, "EndpointConfig": endpoint}
        await self._host.engine.call("POST", f"/networks/{quote(name, safe='')}/connect", request)

    @contextlib.asynccontextmanager
    async def starting(
        self, container_id: str, container: specs_pb2.ContainerSpec
    ) -> AsyncIterator[None]:
        """Connect a container that is started inside the ``with`` block.

        All of its endpoints work once the block has exited.
        """
        with self.expecting(container_id, container):
            yield
            await self.complete(container_id)

    def expecting(
        self, container_id: str, container: specs_pb2.ContainerSpec
    ) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the container gets the task's addresses on every start."""
        gateway = self._gateway
        wanted = self._endpoints(container_id, container)
        adapted = [self._for_engine(endpoint, gateway) for endpoint in wanted]
        return self._networks.expected.expecting(container_id, adapted)

    async def explain(self, error: EngineError) -> str:
        """Return the reason for a failed start. If two networks overlap, it names them."""
        if _ROUTE_CONFLICT not in str(error):
            return str(error)
        with contextlib.suppress(SwarmError):  # Docker creates its gateway bridge without an event.
            await self._host.plugins.read_docker_networks()
        joined = {assigned.network.spec.annotations.name for assigned in self._task.networks}
        networks = [assigned.network for assigned in self._task.networks]
        for overlap in self._host.plugins.subnets.overlaps(networks):
            if overlap.is_gateway_bridge or overlap.local_network in joined:
                return f"{overlap.problem} ({error})"
        return str(error)

    async def complete(self, container_id: str) -> None:
        """Give a started container the interfaces and ports that the engine does not set up."""
        await self._settled(container_id)
        await self._networks.connector.attach_expected(container_id)
        ports = spec.published_ports(self._task, PublishMode.HOST)
        if ports and self._gateway is not None and self._networks.attachments(container_id):
            await self._networks.ports.publish(container_id, ports)

    def _endpoints(
        self, container_id: str, container: specs_pb2.ContainerSpec
    ) -> list[TaskEndpoint]:
        servers = container.dns_config.nameservers
        return endpoints.task_endpoints(
            self._task, container_id, hostname=container.hostname, name_servers=servers
        )

    def _for_engine(
        self, endpoint: TaskEndpoint, gateway: NetworkAttachment | None
    ) -> TaskEndpoint:
        ingress, outbound = self._added_names
        is_added = endpoint.assigned is self._bypassed
        name = ingress if is_added else ""
        endpoint = endpoint.named(name, outbound=outbound, bypasses_engine=is_added)
        request = replace(endpoint.request, outbound=endpoint.assigned is gateway)
        return replace(endpoint, request=request)

    @property
    def _added_names(self) -> tuple[str, str]:
        """The names of the ingress and the outbound interface, if the agent adds them.

        Docker Swarm connects networks in random order, and the way out after the first one that
        is not internal. The engine does not see our names, so they follow all of its own.
        """
        if not has_docker_names(self._task.service_annotations.labels):
            return INGRESS_INTERFACE, ""
        taken = len(self._through_engine)
        if self.is_adopted:  # Engines before 28 do not reuse the numbers of former interfaces.
            taken += len(self._task.networks) + 1
        first, second = f"eth{taken}", f"eth{taken + 1}"
        if self._bypassed and self._gateway is self._bypassed:
            return first, second
        return second, first

    async def _settled(self, container_id: str) -> None:
        def is_settled() -> bool:
            return not any(
                attachment.waiting for attachment in self._networks.attachments(container_id)
            )

        if not await self._networks.store.changes.until(is_settled, SETTLE_SECONDS):
            raise DeadlineError(
                f"the container's interfaces were not ready after {SETTLE_SECONDS:.0f} s; "
                "the daemon's log has the reason"
            )

    async def refresh(self) -> None:
        """Update the engine's networks to match the current tasks of this node."""
        self._host.plugins.tasks_changed()

    async def remove(self) -> None:
        """Remove the task's namespace, and any engine networks that no other task needs."""
        # Only Podman's tasks have one, but an engine that has never answered counts as Docker.
        await asyncio.to_thread(self._namespaces.remove, self._key)
        await self.refresh()
