"""Attach containers to networks, detach them, and take over what an earlier agent left."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Concatenate, Final, ParamSpec, TypeVar
from weakref import WeakValueDictionary

import structlog

from agent.balancer import Balancer
from agent.balancer.hostports import HostPort, HostPorts
from agent.balancer.mesh import RoutingMesh
from agent.dataplane import Dataplane, VxlanCounters
from agent.dataplane.names import outbound_name
from agent.dns.resolvconf import copied_name_servers, name_servers
from agent.dns.service import DnsService
from agent.networks.allocation import Allocations, allocated_addresses
from agent.networks.attachment import Attachment, AttachRequest, Stage, new_attachment
from agent.networks.expected import INGRESS_INTERFACE, ExpectedEndpoints, TaskEndpoint
from agent.networks.files import NetworkFiles
from agent.networks.leases import Leases
from agent.networks.local import LocalNetworks
from agent.networks.network import LocalNetwork
from agent.networks.operations import Operations
from agent.networks.records import limited_interface
from agent.policy import HOST
from agent.session.service import Session
from agent.watched import Changes
from swarm.errors import (
    ConflictError,
    DeadlineError,
    HostError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
    UnavailableError,
)
from swarm.facts import PolicyFacts
from swarm.ip import IPAddress
from swarm.linux.netns import netns_exists
from swarm.lookup import lookup
from swarm.model import Network, NetworkAttachment, Node, NodeAvailability, Task, TaskState
from swarm.policy import OUTBOUND

NAMESPACE_CHECK: Final = 60.0
"""Seconds between two searches for namespaces that other programs removed without detaching them."""

P = ParamSpec("P")
T = TypeVar("T")

log = structlog.get_logger(component="networks")


def _operation(
    method: Callable[Concatenate[Networks, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Networks, P], Coroutine[Any, Any, T]]:
    """Let a method run to its end even if its caller is cancelled."""

    async def run(self: Networks, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._operations.run(method(self, *args, **kwargs))

    return run


class Networks:
    """The networks that containers on this node are attached to.

    Everything that changes a container's endpoints holds the container's lock. Events of managers start an
    operation that takes the lock and then checks again what there is to do.

    Args:
        vtep: this node's tunnel address.
        session: the session with a manager.
        dataplane: the data plane, which must be ready.
        dns: the DNS service, which must be ready.
        run_dir: holds the state that a restarted agent takes over.
        node: this node's object as last received from a manager.
    """

    def __init__(
        self,
        *,
        vtep: IPAddress,
        session: Session,
        dataplane: Dataplane,
        dns: DnsService,
        run_dir: Path,
        node: Node | None = None,
    ) -> None:
        self._vtep = vtep
        self._session = session
        self._dataplane = dataplane
        self._dns = dns
        self._files = NetworkFiles(run_dir)
        self.balancer = Balancer(dataplane)
        self._ports = HostPorts(dataplane, self.balancer)
        self._mesh = RoutingMesh(
            dataplane, self.balancer, routers=run_dir / "netns", vtep=vtep, taken=self._ports.holds
        )
        self._local = LocalNetworks(
            vtep, session, dataplane, dns.names, self.balancer, self._mesh, self._files, node
        )
        self._networks, self._ingress = self._local.by_id, self._local.ingress
        self.policy, self.exchange = self._local.policy, self._local.exchange
        self.set_gossip = self._local.set_gossip
        self.changes = Changes()
        """Notified whenever an endpoint on this node is saved or removed."""
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._allocations = Allocations(session)
        self.leases = Leases(self._allocations)
        self.expected = ExpectedEndpoints()
        self._availability = NodeAvailability.ACTIVE
        self._lost_ports: dict[str, str] = {}  # why they were not restored, by endpoint id
        self._operations = Operations()
        self._ready = asyncio.Event()

    async def run(self) -> None:
        """Serve until cancelled; endpoints stay connected.

        Raises:
            InvariantError: a bug was found.
        """
        async with asyncio.TaskGroup() as group:
            for part in (
                self.balancer,
                self.policy,
                self._ports,
                self._mesh,
                self._allocations,
                self._local.service_names,
            ):
                group.create_task(part.run())
            self._operations.group = group
            try:
                with self.balancer.restoring_ports():
                    await self._restore()
                    await self._mesh.update()
                self._ready.set()
                self._check_tasks()
                group.create_task(self._check_namespaces())
                await self._local.run()
            finally:
                self._operations.group = None

    async def ready(self) -> None:
        """Wait until the endpoints of an earlier agent have been taken over."""
        await self._ready.wait()

    # -- attach --------------------------------------------------------------------------------

    @_operation
    async def attach(self, request: AttachRequest) -> Attachment:
        """Connect a container to a network; it can be reached, also by name, when this returns.

        Raises:
            NotFoundError: no such network, or the network namespace is gone.
            ConflictError: the container is already on that network, or an address or port is taken.
            PermissionDeniedError: the network is not attachable.
            PreconditionError: this node accepts no new containers.
            UnavailableError: no manager can be reached.
            DeadlineError: the manager did not allocate an address in time.
            HostError: the kernel refused.
        """
        for task in self.expected.of_container(request.container_id):
            if request.target == task.assigned.network.spec.annotations.name:
                return await self._attach_task_of_podman(request, task)
        return await self._attach(request)

    async def _attach_task_of_podman(
        self, request: AttachRequest, task: TaskEndpoint
    ) -> Attachment:
        """Connect a task's container for which the CNI plugin was called."""
        request = dataclasses.replace(
            request,
            aliases=task.request.aliases,
            upstreams=task.request.upstreams,
            service=task.request.service,
            labels=task.request.labels,
        )
        attachment = await self.attach_task(request, task.task_id, task.assigned)
        await self.attach_expected(request.container_id)
        return attachment

    async def _attach(self, request: AttachRequest) -> Attachment:
        container_id = request.container_id
        async with self._lock(container_id):
            self._check_attach(request)
            addresses = tuple(each for each in (request.ipv4, request.ipv6) if each)
            started = time.monotonic()
            task, dns = await asyncio.gather(
                self._allocations.allocate(request.target, container_id, addresses),
                self._start_dns(request),  # takes as long as everything after the allocation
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
                await self._update_dns(container_id)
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

    def _check_attach(self, request: AttachRequest) -> None:
        if self._availability is not NodeAvailability.ACTIVE:
            raise PreconditionError(
                f"this node's availability is {self._availability.name.lower()}: "
                "it accepts no new containers"
            )
        for attachment in self.attachments(request.container_id):
            network = self._networks[attachment.network_id]
            if request.target in {network.id, network.name, attachment.target}:
                raise ConflictError(
                    f"container {request.container_name} is already on network {request.target}"
                )

    @_operation
    async def attach_task(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        """Connect a service task to a network; the manager has allocated its addresses already.

        The endpoint is not announced before :meth:`set_stage`. If it exists already, it is returned.

        Raises:
            SwarmError: see :meth:`attach`.
        """
        async with self._lock(request.container_id):
            for attachment in self.attachments(request.container_id):
                if attachment.network_id == assigned.network.id:
                    return attachment
            return await self._connect(request, task_id, assigned)

    @contextmanager
    def preparing(self, networks: Iterable[Network]) -> Iterator[None]:
        """Create networks while an engine starts a container in the block, so that they are ready when it connects it."""
        ended = asyncio.Event()
        for network in networks:
            self._operations.start(self._local.keep(network, ended))
        try:
            yield
        finally:
            ended.set()

    async def attach_expected(self, container_id: str) -> None:
        """Connect the endpoints of a starting task that bypass its engine, once the engine has connected the others."""
        expected = self.expected.of_container(container_id)
        connected = self.attachments(container_id)
        for task in expected:
            if task.bypasses_engine and connected:
                request = dataclasses.replace(task.request, netns=connected[0].netns)
                await self.attach_task(request, task.task_id, task.assigned)

    async def publish(self, container_id: str, ports: Sequence[str]) -> None:
        """Publish ports of a task on this host, unless that is done.

        Raises:
            PreconditionError: it has no outbound interface.
            ConflictError: a port is taken.
        """
        async with self._lock(container_id):
            routed = [each for each in self.attachments(container_id) if each.default_route]
            if not routed:
                raise PreconditionError(
                    "ports can be published on the host only by a task on a network that is not internal"
                )
            if not routed[0].published:
                await self._publish_ports(routed[0], ports)

    @_operation
    async def attach_leased(self, request: AttachRequest, lease_id: str) -> Attachment:
        """Connect a container of an engine, which already has the addresses of a lease.

        Raises:
            SwarmError: see :meth:`attach`; the lease stays.
        """
        async with self._lock(request.container_id):
            self._check_attach(request)
            task = self.leases[lease_id]
            attachment = await self._connect(request, task.id, task.networks[0])
            self.leases.end(lease_id)  # not earlier, or the manager's next event would release it
            self._allocations.report(task.id, TaskState.RUNNING, request.container_id)
            return attachment

    @_operation
    async def change(self, /, endpoint_id: str, **changes: Any) -> None:
        """Change the record of an engine's endpoint: names, labels, or where its interface is.

        Raises:
            HostError: the interface cannot be configured.
        """
        async with self._locked(endpoint_id) as attachment:
            if attachment is None:
                return
            changed = dataclasses.replace(attachment, **changes)
            if changed == attachment:
                return
            if changed.local_endpoint() != attachment.local_endpoint():
                await self._dataplane.settle(changed.local_endpoint())
            self._save(changed)
            await self._update_dns(changed.container_id)
            self._announce(changed)

    async def _connect(
        self, request: AttachRequest, task_id: str, assigned: NetworkAttachment
    ) -> Attachment:
        """Create an endpoint and announce it; undo everything if that fails."""
        async with self._local.use(assigned.network) as network:
            service_id = "" if request.service is None else request.service.service_id
            limited = OUTBOUND in (request.labels or ())
            await self.policy.admit(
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
                self._save(attachment)  # first: after a crash, the next agent creates the endpoint
                await self.policy.apply(network.id)  # before its first packet
                if limited:
                    await self.policy.apply(HOST)
                await self._local.update_remote(network)
                self.exchange.publish_location(attachment)
                await self._dataplane.attach(attachment.local_endpoint())
                if request.publish and attachment.default_route:
                    attachment = await self._publish_ports(attachment, request.publish)
                await self._update_dns(request.container_id)
                await self._local.service_names.current()
            except Exception:
                await self._disconnect(network, attachment)
                raise
            self._announce(attachment)
            return attachment

    async def _publish_ports(self, attachment: Attachment, ports: Iterable[str]) -> Attachment:
        addresses = await self._dataplane.outbound_addresses(attachment.endpoint_id)
        if not addresses:
            raise HostError("the container has no interface to the outside")
        published = self._ports.publish(
            attachment.endpoint_id,
            [HostPort.parse(text) for text in ports],
            addresses,
            reserve=attachment.engine or not attachment.foreign,
        )
        attachment = dataclasses.replace(attachment, published=tuple(map(str, published)))
        self._save(attachment)
        return attachment

    def set_stage(self, container_id: str, stage: Stage, *, ipv4_only: bool = False) -> None:
        """Announce that a service task serves, or that it accepts no new connections.

        ``ipv4_only`` says that its command does not listen on IPv6. On IPv6 hosts, the agent then relays those clients.
        """
        for attachment in self.attachments(container_id):
            if attachment.service is not None and attachment.service.stage is not stage:
                service = dataclasses.replace(attachment.service, stage=stage)
                if ipv4_only and service.ports and self._vtep.version == 6:
                    service = dataclasses.replace(service, ipv4_only=True)
                changed = dataclasses.replace(attachment, service=service)
                self._save(changed)
                self._announce(changed)

    def announce_names(self, container_id: str) -> None:
        """Give a healthy task its names although it does not listen yet. Only load balancers wait for that."""
        attachments = self.attachments(container_id)
        services = [(each, each.service) for each in attachments if each.service is not None]
        if not any(service.virtual_ips or service.ports for _, service in services):
            self.set_stage(container_id, Stage.SERVING)
            return
        for attachment, service in services:
            if not service.early and not self._networks[attachment.network_id].ingress:
                early = dataclasses.replace(service, early=True)
                changed = dataclasses.replace(attachment, service=early)
                self._save(changed)
                self._announce(changed)

    # -- detach --------------------------------------------------------------------------------

    @_operation
    async def detach(self, endpoint_id: str) -> None:
        """Disconnect an endpoint and release its addresses; an unknown one is ignored.

        Raises:
            HostError: the kernel refused; the endpoint stays.
        """
        async with self._locked(endpoint_id) as attachment:
            if attachment is not None:
                await self._detach_locked(attachment)

    @_operation
    async def detach_interface(self, container_id: str, interface: str) -> None:
        """Disconnect one interface of a container, also if it is being attached now; none is no error."""
        async with self._lock(container_id):
            for attachment in self.attachments(container_id):
                if attachment.interface == interface:
                    await self._detach_locked(attachment)

    async def detach_container(self, container_id: str) -> None:
        """Disconnect a container from all networks, the last one first."""
        await self._detach_each(self.attachments(container_id))

    async def leave(self, within: float) -> None:
        """Disconnect everything before this node leaves the cluster.

        Args:
            within: seconds that managers have to confirm the release of addresses.
        """
        await self._detach_each(self.attachments())
        await self._allocations.wait_released(within)
        try:
            await self._mesh.destroy()
        except SwarmError as error:
            log.warning("mesh.removal.failed", reason=str(error))

    async def _detach_each(self, attachments: list[Attachment]) -> None:
        for attachment in reversed(attachments):
            try:
                await self.detach(attachment.endpoint_id)
            except SwarmError as error:
                log.warning(
                    "endpoint.detach.failed", endpoint=attachment.endpoint_id, reason=str(error)
                )

    async def _detach_locked(self, attachment: Attachment) -> None:
        async with self._local.use(self._networks[attachment.network_id].network) as network:
            await self._disconnect(network, attachment)
        if attachment.service is None:
            self._allocations.release(attachment.attachment_id)
        log.info(
            "endpoint.detached", container=attachment.container_name, network=attachment.network_id
        )
        rest = self.attachments(attachment.container_id)
        if [each.interface for each in rest] == [INGRESS_INTERFACE]:  # the engine does not know it
            await self._detach_locked(rest[0])

    async def _disconnect(self, network: LocalNetwork, attachment: Attachment) -> None:
        """Undo :meth:`_connect`, however far it came."""
        self.exchange.withdraw(attachment)  # first, so that other nodes stop sending packets
        network.withdraw(attachment)
        self._ports.withdraw(attachment.endpoint_id)
        await self._dataplane.detach(attachment.endpoint_id)
        network.remove(attachment)
        self._files.delete_attachment(attachment.endpoint_id)
        self.changes.notify()
        try:
            await self._update_dns(attachment.container_id)
        except SwarmError as error:
            log.warning("dns.update.failed", container=attachment.container_id, reason=str(error))

    # -- events of managers --------------------------------------------------------------------

    def node_changed(self, node: Node) -> None:
        """Handle an updated object of this node."""
        self._availability = node.spec.availability
        self._ingress.node = node
        if self._ready.is_set():
            self._operations.start(self._ingress.update())
            for network in (attachment.network for attachment in node.attachments):
                local = self._networks.get(network.id)
                if local is not None and local.is_outdated_by(network):
                    self._operations.start(self._local.follow(network))

    def task_assigned(self, task: Task) -> None:
        """Handle an attachment that is new or has changed."""
        if not self._allocations.task_assigned(task) and self._ready.is_set():
            self._operations.start(self._check_task(task))

    def task_removed(self, task_id: str) -> None:
        """Handle a deleted attachment. If its endpoint is still connected, allocate its addresses again."""
        self._allocations.task_removed(task_id)
        for attachment in self._local.attachments():
            if attachment.attachment_id == task_id and attachment.service is None:
                self._operations.start(self._reallocate(attachment.endpoint_id))

    def assignments_complete(self) -> None:
        """Handle the end of a complete list of assignments: managers know no other attachments."""
        if self._ready.is_set():
            for attachment in self._local.attachments():
                lost = self._session.task(attachment.attachment_id) is None
                if lost and attachment.service is None:
                    self._operations.start(self._reallocate(attachment.endpoint_id))
            self._check_tasks()

    def _check_tasks(self) -> None:
        connected = {attachment.attachment_id for attachment in self._local.attachments()}
        for task in self._session.tasks():
            stopping = task.desired_state > TaskState.RUNNING
            if task.spec.attachment is not None and (stopping or task.id not in connected):
                self._operations.start(self._check_task(task))

    async def _check_task(self, task: Task) -> None:
        """Release an attachment without an endpoint; detach the endpoint of one that has to stop."""
        if task in self.leases:
            return
        container_id = "" if task.spec.attachment is None else task.spec.attachment.container_id
        # An engine's container has another id than its lease.
        container_id = self.task_container(task.id) or container_id
        async with self._lock(container_id):  # an attach may be about to use it
            for attachment in self.attachments(container_id):
                if attachment.attachment_id == task.id:
                    if task.desired_state > TaskState.RUNNING:
                        await self._detach_locked(attachment)
                    return
            if self._session.task(task.id) is not None:
                self._allocations.release(task.id)

    async def _reallocate(self, endpoint_id: str) -> None:
        """Allocate the addresses of a connected endpoint again, because managers lost its attachment.

        If that is not possible, detach it: the addresses may belong to another endpoint soon.
        """
        async with self._locked(endpoint_id) as attachment:
            if attachment is None or self._session.task(attachment.attachment_id) is not None:
                return
            log.warning("attachment.lost", endpoint=endpoint_id, network=attachment.network_id)
            container_id = attachment.container_id
            try:
                task = await self._allocations.allocate(
                    attachment.network_id, container_id, tuple(map(str, attachment.ips))
                )
            except (UnavailableError, DeadlineError):
                return  # repeated after the next complete list of assignments
            except SwarmError as error:
                log.warning("attachment.unavailable", endpoint=endpoint_id, reason=str(error))
                await self._detach_locked(attachment)
                return
            if set(task.networks[0].addresses) != set(attachment.addresses):
                self._allocations.release(task.id)
                await self._detach_locked(attachment)
                return
            self._save(dataclasses.replace(attachment, attachment_id=task.id))
            self._allocations.report(task.id, TaskState.RUNNING, container_id)
            self._session.forget(attachment.attachment_id)

    # -- gossip --------------------------------------------------------------------------------

    def _announce(self, attachment: Attachment) -> None:
        """Make an endpoint, or a change of it, known on this node and on others."""
        self._networks[attachment.network_id].announce(attachment)
        self.exchange.publish(attachment)

    # -- restart -------------------------------------------------------------------------------

    async def _restore(self) -> None:
        """Take over the endpoints of an earlier agent without interrupting their traffic."""
        gone = await self._local.restore()
        self.endpoints_gone(gone)
        running = [each for each in self.attachments() if each.endpoint_id not in gone]
        for attachment in running:
            if attachment.published:
                try:
                    await self._publish_ports(attachment, attachment.published)
                except SwarmError as error:
                    self._lost_ports[attachment.endpoint_id] = f"published ports: {error}"
                    log.warning("ports.lost", endpoint=attachment.endpoint_id, reason=str(error))
            if attachment.service is None:
                self._allocations.report(
                    attachment.attachment_id, TaskState.RUNNING, attachment.container_id
                )
        self._operations.start(self._restore_dns({each.container_id for each in running}))

    async def _restore_dns(self, container_ids: Iterable[str]) -> None:
        results = await asyncio.gather(
            *map(self.refresh_dns, container_ids), return_exceptions=True
        )
        for error in filter(None, results):
            log.warning("dns.update.failed", reason=str(error))
        self._dns.restored()

    async def refresh_dns(self, container_id: str) -> None:
        """Start a container's DNS server if its namespace has just appeared."""
        async with self._lock(container_id):
            await self._update_dns(container_id)

    def endpoints_gone(self, endpoint_ids: Iterable[str]) -> None:
        """Handle endpoints whose network namespace has disappeared."""
        for endpoint_id in endpoint_ids:
            self._operations.start(self.detach(endpoint_id))

    async def detach_vanished(self) -> None:
        """Detach the namespaces of other programs that no longer exist; Docker's are compared with its list.

        The kernel does not tell: the container's DNS server keeps the namespace alive, and all interfaces with it.
        """
        foreign = [each for each in self.attachments() if each.foreign and not each.engine]
        exists = await asyncio.to_thread(lambda: [netns_exists(each.netns) for each in foreign])
        gone = [each for each, found in zip(foreign, exists, strict=True) if not found]
        await self._detach_each(gone)

    async def _check_namespaces(self) -> None:
        while True:
            await asyncio.sleep(NAMESPACE_CHECK)
            await self.detach_vanished()

    # -- containers on this node ---------------------------------------------------------------

    async def _start_dns(self, request: AttachRequest) -> None:
        """Start the DNS server of a container that is on no network yet."""
        if not self.attachments(request.container_id):
            await self._dns.serve(
                request.container_id,
                request.netns,
                networks=(),
                upstreams=(),
                replaces=_replaced_servers(request.foreign, bool(request.endpoint_id)),
            )

    async def _update_dns(self, container_id: str) -> None:
        """Have a container's DNS server answer for the networks it is on, or stop it if there are none."""
        attachments = self.attachments(container_id)
        if not attachments:
            await self._dns.stop(container_id)
            return
        if attachments[0].waiting and not netns_exists(attachments[0].netns):
            return  # older engines create it after they have connected it
        networks = tuple(attachment.network_id for attachment in attachments)
        has_route = any(each.default_route or each.foreign for each in attachments)
        upstreams = (attachments[0].upstreams or name_servers()) if has_route else ()
        interface = limited_interface(attachments)
        await self._dns.serve(
            container_id,
            attachments[0].netns,
            networks=networks,
            upstreams=upstreams,
            replaces=_replaced_servers(attachments[0].foreign, attachments[0].engine),
            admit=functools.partial(self.policy.gate.admit, interface) if interface else None,
        )

    def _save(self, attachment: Attachment) -> None:
        """Save a new or changed endpoint."""
        self._networks[attachment.network_id].put(attachment)
        self._files.save_attachment(attachment)
        self.changes.notify()

    # -- queries -------------------------------------------------------------------------------

    @property
    def error(self) -> str:
        """What does not work, for the user."""
        ports = {self._lost_ports.get(each.endpoint_id) for each in self._local.attachments()}
        errors = (*ports, self._local.error, self._ingress.error, self.policy.error)
        return "; ".join(filter(None, (*errors, self._dataplane.unrepaired)))

    def attachments(self, container_id: str | None = None) -> list[Attachment]:
        """Return the endpoints on this node, or those of one container, oldest first."""
        found = (a for a in self._local.attachments() if container_id in {None, a.container_id})
        return sorted(found, key=lambda attachment: attachment.order)

    def task_container(self, task_id: str) -> str:
        """Return the id under which a task's endpoints are known; empty if it has none."""
        found = (
            each.container_id for each in self._local.attachments() if each.attachment_id == task_id
        )
        return next(found, "")

    def has_other_backends(self, container_id: str) -> bool:
        """Tell whether another task of a container's service accepts connections."""
        return any(
            self._networks[each.network_id].has_backend(each.service.service_id, besides=each)
            for each in self.attachments(container_id)
            if each.service is not None and each.service.service_id
        )

    def explain(self, attachment: Attachment, address: IPAddress, port: int) -> PolicyFacts | None:
        """Return what the policy says about a connection from an endpoint's container; None if no policy applies."""
        for each in (attachment, *self.attachments(attachment.container_id)):
            network, ips = self._networks[each.network_id], each.ips
            if network.overlay.subnet_of(address) or any(
                address in to for to in network.routes.current
            ):
                source = next((ip for ip in ips if ip.version == address.version), ips[0])
                return self.policy.explain(network.id, source, address, port)
        return self.policy.explain_outbound(outbound_name(attachment.endpoint_id), address, port)

    def in_use(self) -> list[LocalNetwork]:
        """Return the networks on this node."""
        return list(self._networks.values())

    def find(self, reference: str) -> LocalNetwork:
        """Return a network on this node by id, name or id prefix.

        Raises:
            NotFoundError: there is none.
            InvalidArgumentError: the prefix is ambiguous.
        """
        if not reference:
            raise InvalidArgumentError("no network was specified")
        networks = self._networks.values()
        found = lookup("network", reference, networks, lambda network: (network.id, network.name))
        if found is None:
            raise NotFoundError(f"network {reference} is not in use on this node")
        return found

    async def counters(self, network_id: str) -> VxlanCounters:
        """Return a network's traffic; zero if it has just been removed."""
        try:
            return await self._dataplane.counters(network_id)
        except SwarmError:
            return VxlanCounters()

    async def count_connections(self, container_id: str) -> int:
        """Count the open TCP connections to a container."""
        counts = [
            await self.balancer.count_connections(attachment.network_id, attachment.ips)
            for attachment in self.attachments(container_id)
        ]
        return sum(counts)

    # -- operations ----------------------------------------------------------------------------

    def _lock(self, key: str) -> asyncio.Lock:
        """Return the lock of a container; it exists while anyone holds or awaits it."""
        return self._locks.setdefault(key, asyncio.Lock())

    @asynccontextmanager
    async def _locked(self, endpoint_id: str) -> AsyncIterator[Attachment | None]:
        """Lock an endpoint's container; yield the endpoint, or None if it does not exist any more."""

        def find() -> Attachment | None:
            return next(
                (a for a in self._local.attachments() if a.endpoint_id == endpoint_id), None
            )

        attachment = find()
        if attachment is None:
            yield None
        else:
            async with self._lock(attachment.container_id):
                yield find()


def _replaced_servers(foreign: bool, docker: bool) -> tuple[str, ...]:
    """Return the name servers that runtimes add to a container's own, which must give the same answers.

    Docker does not; its name server asks these itself, from the container's namespace.
    """
    return copied_name_servers() if foreign and not docker else ()
