"""Attaches containers to networks."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import (
    Iterable,
    Iterator,
)
from contextlib import contextmanager

import structlog

from agent.dataplane import Dataplane
from agent.networks.allocation import Allocations, allocated_addresses
from agent.networks.attachment import (
    Attachment,
    AttachRequest,
    Exposure,
    new_attachment,
)
from agent.networks.container_dns import ContainerDns
from agent.networks.detacher import Detacher
from agent.networks.endpoint_ports import EndpointPorts
from agent.networks.expected import ExpectedEndpoints
from agent.networks.local import LocalNetworks
from agent.networks.operations import Operations, operation
from agent.networks.reservations import Reservations
from agent.networks.store import EndpointStore
from agent.policy import HOST
from swarm.errors import (
    ConflictError,
    PreconditionError,
    SwarmError,
)
from swarm.model import Network, NetworkAttachment, Task, TaskState
from swarm.settings.policy import OUTBOUND

log = structlog.get_logger(component="networks")


class Connector:
    """Creates endpoints, each while it holds the container's lock."""

    def __init__(
        self,
        local: LocalNetworks,
        store: EndpointStore,
        dataplane: Dataplane,
        allocations: Allocations,
        dns: ContainerDns,
        operations: Operations,
        ports: EndpointPorts,
        detacher: Detacher,
        reservations: Reservations,
        expected: ExpectedEndpoints,
    ) -> None:
        self._local = local
        self._store = store
        self._dataplane = dataplane
        self._allocations = allocations
        self._dns = dns
        self.operations = operations
        self._ports = ports
        self._detacher = detacher
        self._reservations = reservations
        self._expected = expected

    @operation
    async def attach(self, request: AttachRequest) -> Attachment:
        """Connect a container to a network. It is reachable by address and name on return.

        Raises:
            NotFoundError: no such network, or the network namespace is gone.
            ConflictError: the container is already on that network, or an address or port is taken.
            PermissionDeniedError: the network is not attachable.
            UnavailableError: no manager can be reached.
            DeadlineError: the manager did not allocate an address in time.
            HostError: the kernel refused.
        """
        for task in self._expected.of_container(request.container_id):
            if request.target == task.assigned.network.spec.annotations.name:
                # Podman has called the CNI plugin for the container of a task.
                request = task.complete(request)
                attachment = await self.attach_task(request, task.task_id, task.assigned)
                await self.attach_expected(request.container_id)
                return attachment
        return await self._attach(request)

    async def _attach(self, request: AttachRequest) -> Attachment:
        container_id = request.container_id
        async with self._store.lock(container_id):
            self.check_attach(request)
            addresses = tuple(filter(None, (request.ipv4, request.ipv6)))
            started = time.monotonic()
            task, dns = await asyncio.gather(
                self._allocations.allocate(request.target, container_id, addresses),
                self._dns.start(request),  # takes as long as everything after the allocation
                return_exceptions=True,
            )
            allocated = time.monotonic()
            try:
                if isinstance(task, BaseException):
                    raise task
                if isinstance(dns, BaseException):
                    raise dns
                attachment = await self._connect(request, task.id, task.networks[0])
            except SwarmError as error:
                if isinstance(task, Task):
                    self._allocations.report(task.id, TaskState.FAILED, container_id, str(error))
                    self._allocations.release(task.id)
                await self._dns.update(container_id)
                raise
            self._allocations.report(task.id, TaskState.RUNNING, container_id)
            log.info(
                "endpoint.attached",
                container=attachment.container_name,
                network=attachment.network_id,
                addresses=attachment.addresses,
                manager_ms=round(1000 * (allocated - started), 1),
                node_ms=round(1000 * (time.monotonic() - allocated), 1),
            )
            return attachment

    @operation
    async def attach_reserved(self, request: AttachRequest, reservation_id: str) -> Attachment:
        """Connect an engine's container, using the addresses of an existing reservation.

        Raises:
            SwarmError: see :meth:`attach`; the reservation stays.
        """
        async with self._store.lock(request.container_id):
            self.check_attach(request)
            task = self._reservations[reservation_id]
            attachment = await self._connect(request, task.id, task.networks[0])
            # Ending it earlier would let the manager's next event release the addresses.
            self._reservations.end(reservation_id)
            self._allocations.report(task.id, TaskState.RUNNING, attachment.shown_id)
            return attachment

    @operation
    async def attach_task(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        """Connect a service task to a network; the manager has allocated its addresses already.

        The endpoint is not announced before its stage is set. If it exists already, it is returned.

        Raises:
            SwarmError: see :meth:`attach`.
        """
        was_expected = self._expected.of_container(request.container_id)
        async with self._store.lock(request.container_id):
            for attachment in self._local.attachments(request.container_id):
                if attachment.network_id == assigned.network.id:
                    return await self.complete(attachment)
            attachment = await self._connect(request, task_id, assigned)
            if was_expected and not self._expected.of_container(request.container_id):
                # The engine must not start it now, because its replacement may be running.
                await self._detacher.detach_locked(attachment)
                raise PreconditionError(f"task {task_id} has ended while it was being connected")
            return attachment

    async def attach_expected(self, container_id: str) -> None:
        """Connect the endpoints of a starting task that its engine does not manage.

        Nothing happens until the engine has connected at least one other endpoint.
        """
        expected = self._expected.of_container(container_id)
        connected = self._local.attachments(container_id)
        for task in expected:
            if task.bypasses_engine and connected:
                request = dataclasses.replace(task.request, netns=connected[0].netns)
                await self.attach_task(request, task.task_id, task.assigned)

    async def complete(self, attachment: Attachment) -> Attachment:
        """Answer a repeated attach, which an earlier agent may have left half done."""
        await self._dataplane.take_over(attachment.network_id, [attachment.endpoint_id])
        return attachment

    def check_attach(self, request: AttachRequest) -> None:
        """Raise SwarmError if the container cannot take a standalone endpoint."""
        for attachment in self._local.attachments(request.container_id):
            network = self._local.by_id[attachment.network_id]
            if request.target in {network.id, network.name, attachment.target}:
                raise ConflictError(
                    f"container {request.container_name} is already on network {request.target}"
                )

    async def _connect(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        """Create an endpoint and announce it; undo everything if that fails."""
        await self._detacher.detach_all(self._former_holders(request.container_id, assigned))
        async with self._local.use(assigned.network) as network:
            service_id = "" if request.service is None else request.service.service_id
            limited = OUTBOUND in (request.labels or ())
            await self._local.policy.admit(
                network.network, service_id, limited=limited and bool(service_id)
            )
            attachment = new_attachment(
                request,
                task_id,
                allocated_addresses(assigned),
                network.overlay,
                self._local.attachments(request.container_id),
            )
            try:
                self._store.save(attachment)  # Save first: after a crash, the next agent finishes.
                await self._local.policy.apply(network.id)  # before its first packet
                if limited:
                    await self._local.policy.apply(HOST)
                await self._local.update_remote(network)
                network.expose(attachment.endpoint_id, Exposure.LOCATION)
                await self._dataplane.attach(attachment.local_endpoint())
                if request.publish and attachment.default_route:
                    attachment = await self._ports.publish_for(attachment, request.publish)
                await self._dns.update(request.container_id)
                await self._local.service_names.current()
            except Exception:
                await self._detacher.disconnect(attachment)
                raise
            network.announce(attachment)
            return attachment

    def _former_holders(self, container_id: str, assigned: NetworkAttachment) -> list[Attachment]:
        """Return the withdrawn endpoints of other containers that still have one of the addresses.

        The managers learn that a task has ended before its endpoints are detached.
        """
        network = self._local.by_id.get(assigned.network.id)
        if network is None:
            return []
        holders = []
        for other in network.withdrawn():
            is_other = other.container_id != container_id
            if is_other and set(other.addresses) & set(assigned.addresses):
                holders.append(other)
        return holders

    @contextmanager
    def preparing(self, networks: Iterable[Network]) -> Iterator[None]:
        """Create networks in the background, and keep them for the duration of the block.

        They are then ready by the time an engine connects the container that it is starting.
        """
        ended = asyncio.Event()
        for network in networks:
            self.operations.start(self._local.keep(network, ended))
        try:
            yield
        finally:
            ended.set()
