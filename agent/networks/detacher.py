"""Detaches containers from networks."""

from __future__ import annotations

import asyncio
from collections.abc import (
    Awaitable,
    Iterable,
)

import structlog

from agent.dataplane import Dataplane
from agent.networks.allocation import Allocations
from agent.networks.attachment import (
    Attachment,
    NetnsOwner,
)
from agent.networks.container_dns import ContainerDns
from agent.networks.local import LocalNetworks
from agent.networks.operations import Operations, operation
from agent.networks.store import EndpointStore
from agent.ports.hostports import HostPorts
from swarm.errors import (
    SwarmError,
)
from swarm.linux.netns import netns_exists
from swarm.timing import DATAPLANE_TIMEOUT

log = structlog.get_logger(component="networks")


class Detacher:
    """Withdraws endpoints at once, and then removes them while it holds the container's lock."""

    def __init__(
        self,
        local: LocalNetworks,
        store: EndpointStore,
        dataplane: Dataplane,
        allocations: Allocations,
        dns: ContainerDns,
        operations: Operations,
        host_ports: HostPorts,
    ) -> None:
        self._local = local
        self._store = store
        self._dataplane = dataplane
        self._allocations = allocations
        self._dns = dns
        self.operations = operations
        self._host_ports = host_ports
        self._detaching: set[str] = set()
        """The IDs of the endpoints whose removal from the kernel has begun, but not succeeded."""
        self._cleanup_deadlines: list[float] = []

    def withdraw(self, attachments: Iterable[Attachment]) -> None:
        """Stop announcing endpoints for good, and free their host ports.

        This is the first step of every detach. It waits for nothing, not even for a lock, which a
        stalled data plane may hold.
        """
        for attachment in attachments:
            network = self._local.by_id.get(attachment.network_id)
            if network is not None:
                network.withdraw(attachment)
            self._host_ports.withdraw(attachment.endpoint_id)

    async def unless_stalled(self, cleanup: Awaitable[None]) -> None:
        """Wait for a detach, but let it continue in the background if the data plane stalls.

        An engine reports a container's exit only after its network plugin has answered several
        calls. So all unfinished clean-ups share the deadline of the oldest one.
        """
        now = asyncio.get_running_loop().time()
        seconds = 0 if self._dataplane.stalled_seconds else DATAPLANE_TIMEOUT
        deadline = now + seconds
        try:
            async with asyncio.timeout_at(min([deadline, *self._cleanup_deadlines])):
                await self._clean_up(cleanup, deadline)
        except TimeoutError:
            await asyncio.sleep(0)  # Let it take its first step, which withdraws the endpoint.

    @operation
    async def _clean_up(self, cleanup: Awaitable[None], deadline: float) -> None:
        self._cleanup_deadlines.append(deadline)
        try:
            await cleanup
        finally:
            self._cleanup_deadlines.remove(deadline)

    @operation
    async def hand_back(self, /, endpoint_id: str, interface: str) -> None:
        """Stop announcing an endpoint before its engine moves the interface back to the host."""
        self._withdraw_endpoint(endpoint_id)
        async with self._store.locked(endpoint_id) as attachment:
            if attachment is not None:
                leaving = self._store.amend(attachment, waiting=True, interface=interface)
                await self._dataplane.settle(leaving.local_endpoint())

    @operation
    async def detach(self, endpoint_id: str) -> None:
        """Disconnect an endpoint and release its addresses; an unknown one is ignored.

        Raises:
            HostError: the kernel refused; the endpoint stays, but is no longer announced.
        """
        self._withdraw_endpoint(endpoint_id)
        async with self._store.locked(endpoint_id) as attachment:
            if attachment is not None:
                await self.detach_locked(attachment)

    def _withdraw_endpoint(self, endpoint_id: str) -> None:
        if attachment := self._local.attachment(endpoint_id):
            self.withdraw(self._with_ingress(attachment))

    def _with_ingress(self, attachment: Attachment) -> list[Attachment]:
        """Return an endpoint, and its task's ingress endpoint if that would be the last one.

        The engine does not know about that one, and so never detaches it.
        """
        rest = []
        for other in self._local.attachments(attachment.container_id):
            is_leaving = self._local.by_id[other.network_id].is_withdrawn(other.endpoint_id)
            if other.endpoint_id != attachment.endpoint_id and not is_leaving:
                rest.append(other)
        is_last = len(rest) == 1 and rest[0].bypasses_engine
        return [attachment, *rest] if is_last else [attachment]

    @operation
    async def detach_interface(self, container_id: str, interface: str) -> None:
        """Disconnect one interface of a container, if it exists.

        An attach in progress is completed first.
        """
        for attachment in self._local.attachments(container_id):
            if attachment.interface == interface:
                self._withdraw_endpoint(attachment.endpoint_id)
        async with self._store.lock(container_id):
            for attachment in self._local.attachments(container_id):
                if attachment.interface == interface:
                    await self.detach_locked(attachment)

    async def detach_container(self, container_id: str) -> None:
        """Disconnect a container from all networks, in reverse order of attachment."""
        await self.detach_all(self._local.attachments(container_id))

    async def detach_vanished(self) -> None:
        """Detach the endpoints whose namespace another program has removed.

        Docker's containers are skipped, because they are checked against the engine's list.

        The kernel sends no notification, because a container's DNS server keeps its namespace
        alive.
        """
        others = [other for other in self._local.attachments() if other.owner is NetnsOwner.OTHER]
        gone = (other for other in others if not netns_exists(other.netns))
        await self.detach_all(await asyncio.to_thread(list, gone))

    async def repeat_failed_detaches(self) -> None:
        """Detach the endpoints again that the kernel has refused to remove."""
        await self.detach_all(self._local.index.select(self._detaching))

    async def detach_all(self, attachments: list[Attachment]) -> None:
        self.withdraw(attachments)
        for attachment in reversed(attachments):
            try:
                await self.detach(attachment.endpoint_id)
            except SwarmError as error:
                log.warning(
                    "endpoint.detach.failed", endpoint=attachment.endpoint_id, reason=str(error)
                )

    async def detach_locked(self, attachment: Attachment) -> None:
        """Like :meth:`detach`, for a caller that holds the container's lock."""
        self._withdraw_endpoint(attachment.endpoint_id)
        async with self._local.use(self._local.by_id[attachment.network_id].network):
            await self.disconnect(attachment)
        if attachment.service is None:
            self._allocations.release(attachment.attachment_id)
        log.info(
            "endpoint.detached", container=attachment.container_name, network=attachment.network_id
        )
        rest = self._local.attachments(attachment.container_id)
        # The engine does not know the ingress endpoint, and never detaches it.
        if len(rest) == 1 and rest[0].bypasses_engine:
            await self.detach_locked(rest[0])
        elif attachment.is_overflow and attachment.default_route:
            await self._pass_on_default_route(attachment)

    async def _pass_on_default_route(self, left: Attachment) -> None:
        """Keep a container's way out while it has another network, as Docker's bridge would."""
        others = self._local.external_endpoints(left.sandbox)
        heir = next((other for other in others if other.is_overflow), None)
        if heir is not None:
            try:
                await self._dataplane.settle(
                    self._store.amend(heir, default_route=True).local_endpoint()
                )
            except SwarmError as error:
                log.warning("gateway.lost", container=heir.container_name, reason=str(error))

    async def disconnect(self, attachment: Attachment) -> None:
        """Undo a complete or partial attach. The caller holds the network's lock, too."""
        self.withdraw([attachment])
        self._detaching.add(attachment.endpoint_id)
        await self._dataplane.detach(attachment.endpoint_id)
        self._detaching.discard(attachment.endpoint_id)
        self._store.delete(attachment)
        try:
            await self._dns.update(attachment.container_id)
        except SwarmError as error:
            log.warning("dns.update.failed", container=attachment.container_id, reason=str(error))
