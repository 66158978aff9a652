"""Attaches containers to networks, and detaches them."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Concatenate, Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

import structlog

from agent.dataplane import Dataplane
from agent.networks.allocation import Allocations, allocated_addresses
from agent.networks.attachment import (
    Attachment,
    AttachRequest,
    Exposure,
    NetnsOwner,
    ServiceConfig,
    Stage,
    new_attachment,
)
from agent.networks.container_dns import ContainerDns
from agent.networks.expected import INGRESS_INTERFACE, ExpectedEndpoints
from agent.networks.local import LocalNetworks
from agent.networks.network import LocalNetwork
from agent.networks.operations import Operations
from agent.networks.reservations import Reservations
from agent.policy import HOST
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.hostports import HostPort, HostPorts
from agent.watched import Changes
from swarm.errors import (
    ConflictError,
    HostError,
    PreconditionError,
    SwarmError,
)
from swarm.linux.netns import netns_exists
from swarm.model import Network, NetworkAttachment, Task, TaskState
from swarm.settings.balancing import Balancing
from swarm.settings.policy import OUTBOUND
from swarm.timing import DATAPLANE_TIMEOUT

P = ParamSpec("P")
T = TypeVar("T")

LOST_PORT_RETRY: Final = 2.0
"""Seconds between attempts to publish a port that was in use when the daemon started."""

log = structlog.get_logger(component="networks")


def _operation(
    method: Callable[Concatenate[Networks, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Networks, P], Coroutine[Any, Any, T]]:
    """Decorate a method so that it runs to completion even if its caller is cancelled."""

    async def run(self: Networks, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._operations.run(method(self, *args, **kwargs))

    return run


class Networks:
    """Attaches and detaches this node's containers. Every change holds the container's lock.

    Attributes:
        local: the networks on this node.
        changes: notified whenever an endpoint on this node is saved or removed.
        unconfirmed: the IDs of the task endpoints that an earlier agent has left, until
            :meth:`confirm` (see :mod:`agent.networks.unconfirmed`).
    """

    def __init__(
        self,
        local: LocalNetworks,
        dataplane: Dataplane,
        allocations: Allocations,
        ports: HostPorts,
        clients: ClientFilter,
        dns: ContainerDns,
        operations: Operations,
    ) -> None:
        self.local = local
        self._dataplane = dataplane
        self._allocations = allocations
        self._ports = ports
        self.clients = clients
        self._dns = dns
        self.dns = dns.service
        self._operations = operations
        self.reservations = Reservations(allocations)
        self.expected = ExpectedEndpoints()
        self.changes = Changes()
        self.unconfirmed: set[str] = set()
        self._detaching: set[str] = set()
        """The IDs of the endpoints whose removal from the kernel has begun, but not succeeded."""
        self._cleanup_deadlines: list[float] = []
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._lost_ports: dict[str, str] = {}  # why they were not restored, by endpoint id
        dataplane.on_new_mac = lambda id_, mac: operations.start(self.change(id_, mac=mac))

    # -- attach ----------------------------------------------------------------------------------

    @_operation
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
        for task in self.expected.of_container(request.container_id):
            if request.target == task.assigned.network.spec.annotations.name:
                # Podman has called the CNI plugin for the container of a task.
                request = task.complete(request)
                attachment = await self.attach_task(request, task.task_id, task.assigned)
                await self.attach_expected(request.container_id)
                return attachment
        return await self._attach(request)

    async def _attach(self, request: AttachRequest) -> Attachment:
        container_id = request.container_id
        async with self.lock(container_id):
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

    @_operation
    async def attach_reserved(self, request: AttachRequest, reservation_id: str) -> Attachment:
        """Connect an engine's container, using the addresses of an existing reservation.

        Raises:
            SwarmError: see :meth:`attach`; the reservation stays.
        """
        async with self.lock(request.container_id):
            self.check_attach(request)
            task = self.reservations[reservation_id]
            attachment = await self._connect(request, task.id, task.networks[0])
            # Ending it earlier would let the manager's next event release the addresses.
            self.reservations.end(reservation_id)
            self._allocations.report(task.id, TaskState.RUNNING, attachment.shown_id)
            return attachment

    @_operation
    async def attach_task(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        """Connect a service task to a network; the manager has allocated its addresses already.

        The endpoint is not announced before :meth:`set_stage`. If it exists already, it is
        returned.

        Raises:
            SwarmError: see :meth:`attach`.
        """
        was_expected = self.expected.of_container(request.container_id)
        async with self.lock(request.container_id):
            for attachment in self.attachments(request.container_id):
                if attachment.network_id == assigned.network.id:
                    return attachment
            attachment = await self._connect(request, task_id, assigned)
            if was_expected and not self.expected.of_container(request.container_id):
                # The engine must not start it now, because its replacement may be running.
                await self.detach_locked(attachment)
                raise PreconditionError(f"task {task_id} has ended while it was being connected")
            return attachment

    async def attach_expected(self, container_id: str) -> None:
        """Connect the endpoints of a starting task that its engine does not manage.

        Nothing happens until the engine has connected at least one other endpoint.
        """
        expected = self.expected.of_container(container_id)
        connected = self.attachments(container_id)
        for task in expected:
            if task.bypasses_engine and connected:
                request = dataclasses.replace(task.request, netns=connected[0].netns)
                await self.attach_task(request, task.task_id, task.assigned)

    def check_attach(self, request: AttachRequest) -> None:
        """Raise SwarmError if the container cannot take a standalone endpoint."""
        for attachment in self.attachments(request.container_id):
            network = self.local.by_id[attachment.network_id]
            if request.target in {network.id, network.name, attachment.target}:
                raise ConflictError(
                    f"container {request.container_name} is already on network {request.target}"
                )

    async def _connect(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        """Create an endpoint and announce it; undo everything if that fails."""
        await self.detach_all(self._former_holders(request.container_id, assigned))
        async with self.local.use(assigned.network) as network:
            service_id = "" if request.service is None else request.service.service_id
            limited = OUTBOUND in (request.labels or ())
            await self.local.policy.admit(
                network.network, service_id, limited=limited and bool(service_id)
            )
            attachment = new_attachment(
                request,
                task_id,
                allocated_addresses(assigned),
                network.overlay,
                self.attachments(request.container_id),
            )
            try:
                self.save(attachment)  # Save first: after a crash, the next agent finishes.
                await self.local.policy.apply(network.id)  # before its first packet
                if limited:
                    await self.local.policy.apply(HOST)
                await self.local.update_remote(network)
                network.expose(attachment.endpoint_id, Exposure.LOCATION)
                await self._dataplane.attach(attachment.local_endpoint())
                if request.publish and attachment.default_route:
                    attachment = await self._publish_ports(attachment, request.publish)
                await self._dns.update(request.container_id)
                await self.local.service_names.current()
            except Exception:
                await self._disconnect(network, attachment)
                raise
            network.announce(attachment)
            return attachment

    def _former_holders(self, container_id: str, assigned: NetworkAttachment) -> list[Attachment]:
        """Return the withdrawn endpoints of other containers that still have one of the addresses.

        The managers learn that a task has ended before its endpoints are detached.
        """
        network = self.local.by_id.get(assigned.network.id)
        if network is None:
            return []
        holders = []
        for other in network.withdrawn():
            is_other = other.container_id != container_id
            if is_other and set(other.addresses) & set(assigned.addresses):
                holders.append(other)
        return holders

    async def _publish_ports(self, attachment: Attachment, ports: Iterable[str]) -> Attachment:
        addresses = await self._dataplane.outbound_addresses(attachment.endpoint_id)
        if not addresses:
            raise HostError("the container has no interface to the outside")
        published = self._ports.publish(
            attachment.endpoint_id,
            [HostPort.parse(text) for text in ports],
            addresses,
            reserve=attachment.owner is not NetnsOwner.OTHER,
        )
        return self.amend(attachment, published=tuple(map(str, published)))

    def save(self, attachment: Attachment) -> None:
        """Save a new or changed endpoint. What is announced follows, even if the write fails."""
        self.local.by_id[attachment.network_id].put(attachment)
        self.changes.notify()
        self.local.files.save_attachment(attachment)

    def amend(self, attachment: Attachment, /, **changes: Any) -> Attachment:
        """Change some fields of an endpoint, and return the result.

        The other fields keep their current values. Those in ``attachment`` may be outdated, because
        a task's stage changes without the container's lock.
        """
        current = self.local.attachment(attachment.endpoint_id)
        changed = dataclasses.replace(current or attachment, **changes)
        if current is not None:
            self.save(changed)
        return changed

    @contextmanager
    def preparing(self, networks: Iterable[Network]) -> Iterator[None]:
        """Create networks in the background, and keep them for the duration of the block.

        They are then ready by the time an engine connects the container that it is starting.
        """
        ended = asyncio.Event()
        for network in networks:
            self._operations.start(self.local.keep(network, ended))
        try:
            yield
        finally:
            ended.set()

    # -- changes to a connected container --------------------------------------------------------

    @_operation
    async def change(self, /, endpoint_id: str, **changes: Any) -> None:
        """Update the names, labels, MAC or interface location of an endpoint.

        Raises:
            HostError: the interface cannot be configured.
        """
        async with self.locked(endpoint_id) as attachment:
            if attachment is None:
                return
            changed = dataclasses.replace(attachment, **changes)
            if changed == attachment:
                return
            if changed.local_endpoint() != attachment.local_endpoint():
                await self._dataplane.settle(changed.local_endpoint())
            self.amend(attachment, **changes)
            await self._dns.update(changed.container_id)

    @_operation
    async def identify(self, /, endpoint_id: str, container_id: str) -> None:
        """Give an endpoint and its siblings their container's real ID in place of a placeholder."""
        async with self.locked(endpoint_id) as attachment:
            if attachment is None or attachment.container_id == container_id:
                return
            async with self.lock(container_id):
                await self.dns.rename(attachment.container_id, container_id)
                for sibling in self.attachments(attachment.container_id):
                    changed = self.amend(sibling, container_id=container_id)
                    self._allocations.report(changed.attachment_id, TaskState.RUNNING, container_id)
                    if changed.names != sibling.names and not changed.waiting:
                        await self._dataplane.settle(changed.local_endpoint())
                await self._dns.update(container_id)

    async def publish(self, container_id: str, ports: Sequence[str]) -> None:
        """Publish a task's ports on this host, unless they are already published.

        Raises:
            PreconditionError: it has no outbound interface.
            ConflictError: a port is taken.
        """
        async with self.lock(container_id):
            routed = [own for own in self.attachments(container_id) if own.default_route]
            if not routed:
                raise PreconditionError(
                    "ports can be published on the host only by a task "
                    "on a network that is not internal"
                )
            if not routed[0].published:
                await self._publish_ports(routed[0], ports)

    async def restore_ports(self, attachment: Attachment) -> None:
        """Publish the ports that an earlier agent published; :attr:`error` reports a failure."""
        try:
            if attachment.published:
                await self._publish_ports(attachment, attachment.published)
        except SwarmError as error:
            self._lost_ports[attachment.endpoint_id] = f"published ports: {error}"
            log.warning("ports.lost", endpoint=attachment.endpoint_id, reason=str(error))

    async def retry_lost_ports(self) -> None:
        """Publish the ports that :meth:`restore_ports` could not, once they are free."""
        while self._lost_ports:
            await asyncio.sleep(LOST_PORT_RETRY)
            for endpoint_id in tuple(self._lost_ports):
                with suppress(SwarmError):  # The first error is still being reported.
                    await self._retry_ports(endpoint_id)
                    del self._lost_ports[endpoint_id]

    async def _retry_ports(self, endpoint_id: str) -> None:
        async with self.locked(endpoint_id) as attachment:
            if attachment is None:
                return
            network = self.local.by_id[attachment.network_id]
            if not network.is_withdrawn(endpoint_id):
                await self._publish_ports(attachment, attachment.published)
                log.info("ports.recovered", endpoint=endpoint_id)
            if network.is_withdrawn(endpoint_id):  # A withdrawal does not wait for the lock.
                self._ports.withdraw(endpoint_id)

    async def refresh_dns(self, container_id: str) -> None:
        """Start a container's DNS server if its namespace has just appeared."""
        async with self.lock(container_id):
            await self._dns.update(container_id)

    def confirm(self, container_id: str) -> None:
        """Record that a task of an earlier agent runs, and that the managers want it to."""
        for attachment in self.attachments(container_id):
            if attachment.endpoint_id in self.unconfirmed:
                self.unconfirmed.remove(attachment.endpoint_id)
                self.local.by_id[attachment.network_id].announce(attachment)

    def set_stage(self, container_id: str, stage: Stage) -> None:
        """Set and announce a service task's lifecycle stage, such as serving or draining."""
        self._change_service(container_id, stage=stage)

    def set_ipv4_ports(self, container_id: str, ports: Iterable[tuple[str, int]]) -> None:
        """Set and announce the (protocol, number) pairs on which a task accepts only IPv4.

        If no other task accepts IPv6 on such a port, the agents relay its IPv6 clients.
        """
        texts = tuple(f"{number}/{protocol}" for protocol, number in sorted(ports))
        self._change_service(container_id, ipv4_ports=texts, ipv4_only=False)

    def set_portless(self, container_id: str, digest: str) -> None:
        """Announce that a task with this spec listens on no port. An empty digest retracts that."""
        self._change_service(container_id, portless=digest)

    def set_balancing(self, container_id: str, options: Balancing) -> None:
        """Set and announce a service task's load-balancing options."""
        self._change_service(
            container_id,
            weight=options.weight,
            sticky=options.sticky,
            prefer_local=options.prefer_local,
        )

    def _change_service(self, container_id: str, **changes: Any) -> None:
        for attachment in self.attachments(container_id):
            if attachment.service is None:
                continue
            service = dataclasses.replace(attachment.service, **changes)
            if service != attachment.service:
                self._save_service(attachment, service)

    def _save_service(self, attachment: Attachment, service: ServiceConfig) -> None:
        """Change an endpoint's service settings. A full disk is no reason to disturb the task."""
        try:
            self.amend(attachment, service=service)
        except HostError as error:
            log.warning("endpoint.unsaved", endpoint=attachment.endpoint_id, reason=str(error))

    def announce_names(self, container_id: str) -> None:
        """Announce the DNS names of a healthy task before it is listening.

        Load balancers still wait until it listens.
        """
        attachments = self.attachments(container_id)
        services = [(own, own.service) for own in attachments if own.service is not None]
        if not any(service.virtual_ips or service.ports for _, service in services):
            self.set_stage(container_id, Stage.SERVING)
            return
        for attachment, service in services:
            if not service.early and not self.local.by_id[attachment.network_id].ingress:
                self._save_service(attachment, dataclasses.replace(service, early=True))

    # -- detach --------------------------------------------------------------------------------

    def withdraw(self, attachments: Iterable[Attachment]) -> None:
        """Stop announcing endpoints for good, and free their host ports.

        This is the first step of every detach. It waits for nothing, not even for a lock, which a
        stalled data plane may hold.
        """
        for attachment in attachments:
            network = self.local.by_id.get(attachment.network_id)
            if network is not None:
                network.withdraw(attachment)
            self._ports.withdraw(attachment.endpoint_id)

    async def unless_stalled(self, cleanup: Awaitable[None]) -> None:
        """Wait for a detach, but let it continue in the background if the data plane stalls.

        An engine reports a container's exit only after its network plugin has answered several
        calls. So all unfinished clean-ups share the deadline of the oldest one.
        """
        now = asyncio.get_running_loop().time()
        seconds = 0 if self.is_stalled else DATAPLANE_TIMEOUT
        deadline = now + seconds
        try:
            async with asyncio.timeout_at(min([deadline, *self._cleanup_deadlines])):
                await self._clean_up(cleanup, deadline)
        except TimeoutError:
            await asyncio.sleep(0)  # Let it take its first step, which withdraws the endpoint.

    @_operation
    async def _clean_up(self, cleanup: Awaitable[None], deadline: float) -> None:
        self._cleanup_deadlines.append(deadline)
        try:
            await cleanup
        finally:
            self._cleanup_deadlines.remove(deadline)

    @_operation
    async def hand_back(self, /, endpoint_id: str, interface: str) -> None:
        """Stop announcing an endpoint before its engine moves the interface back to the host."""
        self._withdraw_endpoint(endpoint_id)
        async with self.locked(endpoint_id) as attachment:
            if attachment is not None:
                leaving = self.amend(attachment, waiting=True, interface=interface)
                await self._dataplane.settle(leaving.local_endpoint())

    @_operation
    async def detach(self, endpoint_id: str) -> None:
        """Disconnect an endpoint and release its addresses; an unknown one is ignored.

        Raises:
            HostError: the kernel refused; the endpoint stays, but is no longer announced.
        """
        self._withdraw_endpoint(endpoint_id)
        async with self.locked(endpoint_id) as attachment:
            if attachment is not None:
                await self.detach_locked(attachment)

    def _withdraw_endpoint(self, endpoint_id: str) -> None:
        if attachment := self.local.attachment(endpoint_id):
            self.withdraw(self._with_ingress(attachment))

    def _with_ingress(self, attachment: Attachment) -> list[Attachment]:
        """Return an endpoint, and its task's ingress endpoint if that would be the last one.

        The engine does not know about that one, and so never detaches it.
        """
        rest = []
        for other in self.attachments(attachment.container_id):
            is_leaving = self.local.by_id[other.network_id].is_withdrawn(other.endpoint_id)
            if other.endpoint_id != attachment.endpoint_id and not is_leaving:
                rest.append(other)
        is_last = [other.interface for other in rest] == [INGRESS_INTERFACE]
        return [attachment, *rest] if is_last else [attachment]

    @_operation
    async def detach_interface(self, container_id: str, interface: str) -> None:
        """Disconnect one interface of a container, if it exists.

        An attach in progress is completed first.
        """
        for attachment in self.attachments(container_id):
            if attachment.interface == interface:
                self._withdraw_endpoint(attachment.endpoint_id)
        async with self.lock(container_id):
            for attachment in self.attachments(container_id):
                if attachment.interface == interface:
                    await self.detach_locked(attachment)

    async def detach_container(self, container_id: str) -> None:
        """Disconnect a container from all networks, in reverse order of attachment."""
        await self.detach_all(self.attachments(container_id))

    async def detach_vanished(self) -> None:
        """Detach the endpoints whose namespace another program has removed.

        Docker's containers are skipped, because they are checked against the engine's list.

        The kernel sends no notification, because a container's DNS server keeps its namespace
        alive.
        """
        others = [other for other in self.attachments() if other.owner is NetnsOwner.OTHER]
        gone = (other for other in others if not netns_exists(other.netns))
        await self.detach_all(await asyncio.to_thread(list, gone))

    async def repeat_failed_detaches(self) -> None:
        """Detach the endpoints again that the kernel has refused to remove."""
        await self.detach_all(self.local.index.select(self._detaching))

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
        async with self.local.use(self.local.by_id[attachment.network_id].network) as network:
            await self._disconnect(network, attachment)
        if attachment.service is None:
            self._allocations.release(attachment.attachment_id)
        log.info(
            "endpoint.detached", container=attachment.container_name, network=attachment.network_id
        )
        rest = self.attachments(attachment.container_id)
        # The engine does not know the ingress endpoint, and never detaches it.
        if [other.interface for other in rest] == [INGRESS_INTERFACE]:
            await self.detach_locked(rest[0])
        elif attachment.is_overflow and attachment.default_route:
            await self._pass_on_default_route(attachment)

    async def _pass_on_default_route(self, left: Attachment) -> None:
        """Keep a container's way out while it has another network, as Docker's bridge would."""
        others = self.local.external_endpoints(left.sandbox)
        heir = next((other for other in others if other.is_overflow), None)
        if heir is not None:
            try:
                await self._dataplane.settle(self.amend(heir, default_route=True).local_endpoint())
            except SwarmError as error:
                log.warning("gateway.lost", container=heir.container_name, reason=str(error))

    async def _disconnect(self, network: LocalNetwork, attachment: Attachment) -> None:
        """Undo a complete or partial :meth:`_connect`."""
        self.withdraw([attachment])
        self._detaching.add(attachment.endpoint_id)
        await self._dataplane.detach(attachment.endpoint_id)
        self._detaching.discard(attachment.endpoint_id)
        network.remove(attachment)
        self.unconfirmed.discard(attachment.endpoint_id)
        self.local.files.delete_attachment(attachment.endpoint_id)
        self.changes.notify()
        try:
            await self._dns.update(attachment.container_id)
        except SwarmError as error:
            log.warning("dns.update.failed", container=attachment.container_id, reason=str(error))

    # -- queries and locks -----------------------------------------------------------------------

    @property
    def is_stalled(self) -> bool:
        """Whether the data plane hangs, so that no endpoint can be attached or detached."""
        return bool(self._dataplane.stalled_seconds)

    @property
    def error(self) -> str:
        """A message that lists all current networking errors, or "" if there are none."""
        affected = self.local.index.select(self._lost_ports)
        ports = {self._lost_ports[attachment.endpoint_id] for attachment in affected}
        errors = [
            *ports,
            self.clients.updates.error,
            *self.local.errors(),
            self._dataplane.unrepaired,
            self._dataplane.key_exchange.error,
        ]
        return "; ".join(error for error in errors if error)

    def attachments(self, container_id: str | None = None) -> list[Attachment]:
        return self.local.attachments(container_id)

    def has_lost_address(self, task_id: str, assigned: Iterable[Task]) -> bool:
        """Return whether the managers have given one of a task's addresses to something else.

        ``assigned`` are the other tasks of this node, which may not be connected yet.
        """
        taken = set()
        for task in assigned:
            if task.status.state <= TaskState.RUNNING:
                taken |= {(own.network.id, text) for own in task.networks for text in own.addresses}
        for attachment in self.local.index.by_task[task_id]:
            network = self.local.by_id[attachment.network_id]
            is_taken = any((network.id, text) in taken for text in attachment.addresses)
            if is_taken or any(map(network.endpoints.is_contested, attachment.ips)):
                return True
        return False

    def task_container(self, task_id: str) -> str:
        """Return the container id of a task's endpoints, or "" if it has none."""
        return next((own.container_id for own in self.local.index.by_task[task_id]), "")

    def has_other_backends(self, container_id: str, *, in_slot: bool = False) -> bool:
        """Return whether another task of a container's service (or slot) accepts connections."""
        for attachment in self.attachments(container_id):
            service = attachment.service
            if service is None or not service.service_id:
                continue
            network = self.local.by_id[attachment.network_id]
            if network.has_backend(service.service_id, besides=attachment, in_slot=in_slot):
                return True
        return False

    def has_only_portless_peers(self, container_id: str, digest: str) -> bool:
        """Return whether no other task of a container's service listens, and one has this spec."""
        digests: set[str] = set()
        for attachment in self.attachments(container_id):
            service = attachment.service
            if service is not None and service.service_id:
                network = self.local.by_id[attachment.network_id]
                digests |= network.portless_digests(service.service_id, besides=attachment)
        return digest in digests and "" not in digests

    async def count_connections(self, container_id: str) -> int:
        """Count the open TCP connections to a container."""
        counts = [
            await self.local.balancer.count_connections(attachment.network_id, attachment.ips)
            for attachment in self.attachments(container_id)
        ]
        return sum(counts)

    def lock(self, container_id: str) -> asyncio.Lock:
        """Return the lock of a container; it exists while anyone holds or awaits it."""
        return self._locks.setdefault(container_id, asyncio.Lock())

    @asynccontextmanager
    async def locked(self, endpoint_id: str) -> AsyncIterator[Attachment | None]:
        """Lock an endpoint's container; yield the endpoint, or None if it no longer exists."""
        while attachment := self.local.attachment(endpoint_id):
            async with self.lock(attachment.container_id):
                current = self.local.attachment(endpoint_id)
                # Otherwise, the container has been identified, and now has another lock.
                if current is None or current.container_id == attachment.container_id:
                    yield current
                    return
        yield None
