"""Validates a scheduler's placements, and creates their tasks with addresses and names.

A placement that cannot be carried out raises :class:`PlacementError`, with a reason.

Source: SwarmKit ``api/objects.proto`` and ``manager/allocator``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, TypeAlias

from manager.cluster.addresses import AddressTakenError, allocate_addresses, assign_load_balancer
from manager.cluster.annotations import MAX_NAME
from manager.cluster.devices import annotations_for_tasks, why_not_offered
from manager.cluster.endpoints import needs_ingress
from manager.cluster.fixed_addresses import slot_addresses
from manager.cluster.host_ports import host_ports
from manager.cluster.images import image_of, why_unusable
from manager.cluster.network_spec import check_platform, is_encrypted
from manager.cluster.nodes import has_overlay_driver, runs_own_agent
from manager.cluster.one_off import why_unable
from manager.cluster.policy import why_unfit
from manager.cluster.requirements import unsupported
from manager.cluster.service_addressing import addressing_of
from manager.cluster.service_spec import check_networks, service_networks
from manager.cluster.tasks import job_iteration
from manager.cluster.writers import Holders
from manager.store import Address, Transaction, holds_addresses, name_of
from swarm.contract import PULL_ONLY_LABEL
from swarm.errors import (
    ConflictError,
    ExhaustedError,
    InvalidArgumentError,
    NotFoundError,
    PreconditionError,
    SwarmError,
)
from swarm.model import (
    Annotations,
    Driver,
    Endpoint,
    GenericResource,
    Network,
    NetworkAttachment,
    NetworkAttachmentConfig,
    NodeAvailability,
    PortConfig,
    PublishMode,
    Service,
    SlotState,
    Task,
    TaskState,
    TaskStatus,
)
from swarm.presence import meaning_of
from swarm.scheduler.model import PlacedTask, PlacementResult, Refusal, RefusalReason, TaskPlacement
from swarm.settings import balancing
from swarm.specs import serialize_resources

_START_STATES: Final = frozenset({TaskState.READY, TaskState.RUNNING})
_Attachment: TypeAlias = tuple[Network, NetworkAttachmentConfig]


class PlacementError(SwarmError):
    """Raised when a task cannot be placed. ``refusal`` holds the reason for the scheduler."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(refusal.message)
        self.refusal = refusal


@dataclass(frozen=True, slots=True, kw_only=True)
class _Template:
    """The settings shared by all new tasks of a service."""

    service: Service
    attachments: tuple[_Attachment, ...]
    holders: Holders
    endpoint: Endpoint | None = None
    ipv4_endpoint: Endpoint | None = None
    """The endpoint without IPv6, for Docker engines, which allow one virtual IP per network."""
    host_ports: tuple[PortConfig, ...] = ()
    log_driver: Driver | None = None


def place_tasks(
    tx: Transaction, placements: Sequence[TaskPlacement], task_ids: Sequence[str]
) -> tuple[PlacementResult, ...]:
    """Create a task for each placement, and return the result or refusal for each."""
    return tuple(map(Placer(tx).result_of, placements, task_ids))


def placed(task: Task) -> PlacedTask:
    """Return the result that is sent to a scheduler for a successfully placed task."""
    return PlacedTask(
        task_id=task.id,
        node_id=task.node_id,
        networks={attachment.network.id: attachment.addresses for attachment in task.networks},
    )


def set_desired_state(tx: Transaction, task_id: str, state: TaskState) -> Refusal | None:
    """Advance the desired state of a service's task, or return a refusal if that is impossible."""
    task = tx.tasks.get(task_id)
    if task is None or not task.service_id:
        return Refusal(
            reason=RefusalReason.TASK_NOT_FOUND,
            message=f"task {task_id} not found",
            help="it was released, or its node was removed",
            task_id=task_id,
        )
    if state < task.desired_state:
        return Refusal(
            reason=RefusalReason.STATE_BACKWARDS,
            message=(
                f"the desired state of task {task_id} is already {task.desired_state.name.lower()}"
            ),
            help="create a new task; the desired state cannot move backwards",
            task_id=task_id,
            node_id=task.node_id,
            service_id=task.service_id,
        )
    tx.update(replace(task, desired_state=state))
    return None


class Placer:
    """Creates the tasks for a batch of placements within one transaction."""

    def __init__(self, tx: Transaction) -> None:
        self._tx = tx
        # Computed once per request, because a request may place a thousand tasks.
        self._templates: dict[str, _Template] = {}
        self._own_agents: dict[str, bool] = {}
        self._balanced: set[tuple[str, str]] = set()
        self._status = TaskStatus(
            timestamp=tx.now,
            state=TaskState.ASSIGNED,
            message="scheduler assigned task to node",
            applied_at=tx.now,
        )

    def result_of(self, placement: TaskPlacement, task_id: str) -> PlacementResult:
        """Create a task unless it exists, and return the result for an external scheduler."""
        try:
            return placed(self._tx.tasks.get(task_id) or self.place(placement, task_id))
        except PlacementError as error:
            return error.refusal

    def place(
        self,
        placement: TaskPlacement,
        task_id: str,
        *,
        slot_state: SlotState | None = None,
        resources: Sequence[GenericResource] = (),
        predecessor: Task | None = None,
    ) -> Task:
        """Create a task, or assign a pending one.

        ``predecessor`` is a task that will end before this one starts, so both may have the same
        host ports. If its address is needed too, the new task is a pull-only task.

        Raises:
            PlacementError: the placement is not possible. Nothing was changed.
        """
        place = partial(self._place, placement, task_id, slot_state, resources, predecessor)
        try:
            try:
                with self._tx.part():
                    return place(pull_only=False)
            except PlacementError as error:
                if predecessor is None or not _frees_address(predecessor, error.refusal):
                    raise
            with self._tx.part():
                return place(pull_only=True)
        except (InvalidArgumentError, ConflictError) as error:
            raise _refused(RefusalReason.INVALID, str(error), "correct the placement") from error

    def _place(
        self,
        placement: TaskPlacement,
        task_id: str,
        slot_state: SlotState | None,
        resources: Sequence[GenericResource],
        predecessor: Task | None,
        *,
        pull_only: bool,
    ) -> Task:
        tx = self._tx
        node_id = placement.node_id
        if node_id not in self._own_agents:
            self._own_agents[node_id] = _check_node(tx, node_id)
        template = self._template(placement)
        for network, _ in template.attachments:
            self._check_platform(node_id, network)
        if placement.desired_state not in _START_STATES:
            raise InvalidArgumentError("a new task must have the desired state READY or RUNNING")
        for port in template.host_ports:
            self._check_host_port(node_id, port, predecessor)
        service = template.service
        self._check_features(node_id, template)
        if clashes := template.holders.clashes(node_id, [placement.slot]):
            raise _refused(
                RefusalReason.NODE_UNSUITABLE,
                str(clashes[0]),
                clashes[0].advice,
                node_id=node_id,
                service_id=service.id,
            )
        fixed = addressing_of(service.spec).slots.get(placement.slot, ())
        annotations = _annotations(placement, service, task_id)
        if pull_only:
            template = replace(template, attachments=())
            annotations = replace(annotations, labels={PULL_ONLY_LABEL: "true"})
        task = Task(
            id=task_id,
            meta=tx.fresh,
            spec=service.spec.task,
            service_id=placement.service_id,
            slot=placement.slot,
            node_id=node_id,
            annotations=annotations,
            service_annotations=annotations_for_tasks(service.spec),
            status=self._status,
            desired_state=placement.desired_state,
            networks=tuple(
                self._attach(network, config, fixed) for network, config in template.attachments
            ),
            endpoint=template.endpoint if self._own_agents[node_id] else template.ipv4_endpoint,
            log_driver=template.log_driver,
            spec_version=service.spec_version,
            job_iteration=job_iteration(service),
            assigned_generic_resources=serialize_resources(resources),
            slot_state=slot_state,
            writes_since=service.writes_since,
        )
        pending = tx.tasks.get(task_id)
        if pending is None:
            tx.create(task)
        else:
            tx.update(replace(task, meta=pending.meta))
        for network, _ in template.attachments:
            if (node_id, network.id) not in self._balanced:
                try:
                    assign_load_balancer(tx, node_id, network)
                except ExhaustedError as error:
                    raise self._exhausted(network, error) from error
        self._balanced.update((node_id, network.id) for network, _ in template.attachments)
        return task

    def _template(self, placement: TaskPlacement) -> _Template:
        """Return the template of a service, with the addresses that a placement requests."""
        template = self._templates.get(placement.service_id)
        if template is None:
            template = self._make_template(self._service(placement.service_id))
            self._templates[placement.service_id] = template
        if not placement.networks:
            return template
        check_networks(placement.networks)
        requested = {self._network(config).id: config.addresses for config in placement.networks}
        attachments = []
        for network, config in template.attachments:
            addresses = requested.pop(network.id, config.addresses)
            attachments.append((network, replace(config, addresses=addresses)))
        if requested:
            raise InvalidArgumentError(
                f"the service is not connected to network {next(iter(requested))}"
            )
        return replace(template, attachments=tuple(attachments))

    def _make_template(self, service: Service) -> _Template:
        spec = service.spec.task
        attachments = [(self._network(config), config) for config in service_networks(service.spec)]
        if len({network.id for network, _ in attachments}) < len(attachments):
            raise InvalidArgumentError("a network is given twice, by id and by name")
        cluster = next(iter(self._tx.clusters.all()), None)
        log_driver = spec.log_driver
        if log_driver is None and cluster is not None:
            log_driver = cluster.spec.task_defaults.log_driver
        if needs_ingress(service.spec):
            attachments.insert(0, (self._ingress(service), NetworkAttachmentConfig()))
        endpoint = service.endpoint
        ports = endpoint.ports if endpoint else ()
        on_host = [port for port in ports if port.publish_mode is PublishMode.HOST]
        return _Template(
            service=service,
            attachments=tuple(attachments),
            holders=Holders(self._tx, service),
            endpoint=endpoint,
            ipv4_endpoint=_without_ipv6(endpoint),
            host_ports=tuple(port for port in on_host if port.published_port),
            log_driver=log_driver,
        )

    def _service(self, service_id: str) -> Service:
        service = self._tx.services.get(service_id)
        if service is None:
            raise _refused(
                RefusalReason.SERVICE_NOT_FOUND,
                f"service {service_id} not found",
                "place tasks of an existing service; this one may have been removed",
                service_id=service_id,
            )
        if service.stopped:
            raise _refused(
                RefusalReason.INVALID,
                f"service {service.spec.annotations.name} is stopped",
                "start it with 'swarm compose start'",
                service_id=service_id,
            )
        return service

    def _ingress(self, service: Service) -> Network:
        ingress = self._tx.networks.ingress()
        if ingress is None:
            raise _refused(
                RefusalReason.NO_INGRESS,
                f"service {service.spec.annotations.name} publishes ports on every node,"
                " but there is no ingress network",
                "create one with network create --ingress, or publish in host mode",
                service_id=service.id,
            )
        return ingress

    def _network(self, config: NetworkAttachmentConfig) -> Network:
        networks = self._tx.networks
        try:
            network = networks.get(config.target) or networks.resolve(config.target)
        except NotFoundError as error:
            raise _refused(
                RefusalReason.NETWORK_NOT_FOUND,
                f"network {config.target} not found",
                "create the network first, or choose another one",
                network_id=config.target,
            ) from error
        if network.spec.ingress:
            raise InvalidArgumentError(
                "a task cannot be explicitly attached to the ingress network"
                f" {network.spec.annotations.name!r}"
            )
        return network

    def _check_platform(self, node_id: str, network: Network) -> None:
        if is_encrypted(network):
            try:
                check_platform(network, self._tx.nodes.require(node_id))
            except PreconditionError as error:
                raise _refused(
                    RefusalReason.NODE_LACKS_DRIVER,
                    str(error),
                    "place the task on a Linux node",
                    node_id=node_id,
                    network_id=network.id,
                ) from error

    def _check_features(self, node_id: str, template: _Template) -> None:
        node = self._tx.nodes.require(node_id)
        service = template.service
        networks = [network for network, _ in template.attachments]
        reason = unsupported(node.description, service.spec)
        if not reason:
            reason = why_unable(node.description, service.spec)
        if not reason:
            reason = why_unfit(node.description, networks, service.spec)
        if reason:
            raise _refused(
                RefusalReason.NODE_LACKS_DRIVER,
                f"node {name_of(node) or node_id} {reason}",
                "place the task on an Overswarm node",
                node_id=node_id,
                service_id=service.id,
            )
        if reason := why_unusable(node.description, image_of(service.spec.task)):
            raise _refused(
                RefusalReason.NODE_LACKS_DRIVER,
                f"node {name_of(node) or node_id} {reason}",
                "place the task on an Overswarm node with the image's architecture",
                node_id=node_id,
                service_id=service.id,
            )
        if reason := why_not_offered(node.description, service.spec.annotations.labels):
            raise _refused(
                RefusalReason.NODE_LACKS_DRIVER,
                f"node {name_of(node) or node_id} {reason}",
                "place the task on a node that offers it",
                node_id=node_id,
                service_id=service.id,
            )

    def _attach(
        self, network: Network, config: NetworkAttachmentConfig, fixed: Sequence[Address]
    ) -> NetworkAttachment:
        try:
            requested = slot_addresses(self._tx, network, fixed, config.addresses)
            addresses = allocate_addresses(self._tx, network, requested, own=fixed)
        except ExhaustedError as error:
            raise self._exhausted(network, error) from error
        except AddressTakenError as error:
            raise _refused(
                RefusalReason.ADDRESS_TAKEN,
                str(error),
                "request another address or none, or release the task that has it",
                network_id=network.id,
                pool=error.address,
                holder=error.holder,
            ) from error
        except InvalidArgumentError as error:
            raise _refused(
                RefusalReason.ADDRESS_INVALID,
                str(error),
                "request an address in the network, or none",
                network_id=network.id,
                pool=", ".join(config.addresses),
            ) from error
        return NetworkAttachment(
            network=network,
            addresses=addresses,
            aliases=config.aliases,
            driver_attachment_opts=config.driver_attachment_opts,
        )

    def _exhausted(self, network: Network, error: ExhaustedError) -> PlacementError:
        full = [pool for pool in self._tx.pools(network.id) if pool.used >= pool.size]
        return _refused(
            RefusalReason.POOL_EXHAUSTED,
            str(error),
            "release tasks on that network, or use one with a larger subnet or several subnets",
            network_id=network.id,
            pool=", ".join(str(pool.subnet) for pool in full),
        )

    def _check_host_port(self, node_id: str, port: PortConfig, predecessor: Task | None) -> None:
        """Check that no other task on the node publishes the same host-mode port.

        The node checks this again when the task starts.
        """
        for task in self._tx.tasks.by_node(node_id):
            if task.desired_state > TaskState.RUNNING or not holds_addresses(task):
                continue
            if predecessor is not None and task.id == predecessor.id:
                continue
            if (port.protocol, port.published_port) in host_ports(task.endpoint):
                raise _refused(
                    RefusalReason.PORT_TAKEN,
                    f"port {port.published_port}/{port.protocol.name.lower()} of node {node_id}"
                    f" is published by task {task.annotations.name or task.id}",
                    "place the task on another node, or end the task that publishes the port",
                    node_id=node_id,
                    task_id=task.id,
                    service_id=task.service_id,
                    port=port.published_port,
                    protocol=port.protocol,
                    holder=f"task {task.id}",
                )


def _frees_address(task: Task, refusal: Refusal) -> bool:
    """Return whether a placement was refused for lack of an address that a task holds."""
    if refusal.reason is RefusalReason.POOL_EXHAUSTED:
        return any(attachment.network.id == refusal.network_id for attachment in task.networks)
    return refusal.reason is RefusalReason.ADDRESS_TAKEN and refusal.holder == f"task {task.id}"


def _refused(reason: RefusalReason, message: str, help_: str, **about: object) -> PlacementError:
    return PlacementError(Refusal(reason=reason, message=message, help=help_, **about))  # type: ignore[arg-type]  # names are the fields'


def _check_node(tx: Transaction, node_id: str) -> bool:
    """Check that a node accepts tasks, and return whether it runs Overswarm's agent."""
    node = tx.nodes.get(node_id)
    if node is None:
        raise _refused(
            RefusalReason.NODE_NOT_FOUND,
            f"node {node_id} not found",
            "place the task on a node of this cluster",
            node_id=node_id,
        )
    name = node.hostname or node.id
    if not meaning_of(node).takes_orders:
        why = f" ({node.status.message})" if node.status.message else ""
        raise _refused(
            RefusalReason.NODE_NOT_READY,
            f"node {name} is {node.status.state.name.lower()}{why}",
            "place the task on a ready node, or wait until this one is ready",
            node_id=node_id,
        )
    if node.spec.availability is not NodeAvailability.ACTIVE:
        raise _refused(
            RefusalReason.NODE_NOT_ACTIVE,
            f"node {name} accepts no tasks: its availability is"
            f" {node.spec.availability.name.lower()}",
            "place the task on an active node, or activate this one with node update --availability"
            " active",
            node_id=node_id,
        )
    if not has_overlay_driver(node.description):
        raise _refused(
            RefusalReason.NODE_LACKS_DRIVER,
            f"node {name} has no overlay network driver",
            "place the task on a node that has one",
            node_id=node_id,
        )
    return runs_own_agent(node.description)


def _annotations(placement: TaskPlacement, service: Service, task_id: str) -> Annotations:
    """Return the task's name and labels; its default name is ``service.slot.id``.

    Containers find each other by these names, so a task must not have one of another service.
    """
    given = placement.annotations or Annotations()
    prefix = f"{service.spec.annotations.name}."
    if given.labels:
        balancing.parse(given.labels)
    if not given.name:
        slot = placement.slot or placement.node_id
        return replace(given, name=f"{prefix}{slot}.{task_id}")
    if len(given.name) > MAX_NAME * 4:
        raise InvalidArgumentError("the name of a task is too long")
    if not given.name.startswith(prefix):
        raise InvalidArgumentError(f"task names of this service must begin with {prefix}")
    return given


def _without_ipv6(endpoint: Endpoint | None) -> Endpoint | None:
    if endpoint is None:
        return None
    ipv4 = tuple(vip for vip in endpoint.virtual_ips if ":" not in vip.addr)
    return replace(endpoint, virtual_ips=ipv4)
