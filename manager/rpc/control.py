"""The Control API: nodes, networks, services, tasks and the cluster.

Source: SwarmKit ``api/control.proto`` and ``manager/controlapi``.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from manager.ca.rotation import apply_ca_config
from manager.clock import utc
from manager.cluster.annotations import check_labels
from manager.cluster.changes import transact_in_batches
from manager.cluster.cluster import check_cluster_spec, redacted, update_cluster
from manager.cluster.edits import check_no_conflict
from manager.cluster.images import discard_images, discards_images, images_in_use
from manager.cluster.networks import create_network, remove_network
from manager.cluster.nodes import assign_ingress_address, engine_of, remove_node, update_node
from manager.cluster.service_status import count_tasks, desired_state_for_clients, is_up_to_date
from manager.cluster.services import (
    remove_service,
)
from manager.cluster.tasks import delete_task, is_on_down_node, runtime_of
from manager.cluster.versions import SeenVersion
from manager.rpc.access import Caller
from manager.rpc.existing_data import ExistingData, settle
from manager.rpc.filters import bounded, has_labels, one_of, select
from manager.rpc.passwords import hide_passwords
from manager.rpc.requests import (
    ENCODED_AT_ONCE,
    Encoder,
    StoreClient,
    required,
    required_field,
    retry_during_removal,
    retry_quorum_check,
)
from manager.rpc.secrets import FileCalls
from manager.rpc.service_requests import (
    apply_create,
    apply_rollback,
    apply_update,
    read_service_spec,
)
from manager.rpc.volume_options import VolumeOptions
from manager.store import TableId, TooLargeError, Transaction, View
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2 as pb
from swarm.api.docker.swarmkit import types_pb2
from swarm.errors import PreconditionError, UnavailableError
from swarm.model import (
    ClusterSpec,
    ManagerStatus,
    Network,
    NetworkSpec,
    Node,
    NodeRole,
    NodeSpec,
    Service,
    Task,
    TaskState,
)
from swarm.net.pacer import Pacer
from swarm.settings.policy import STACK_LABEL

DEMOTION_SECONDS: Final = 10
"""Maximum time that removing a node waits for its pending demotion, in seconds."""

EVACUATION_SECONDS: Final = 15
"""Maximum time that a demotion request waits for a manager's images to be copied, in seconds.

Clients time out after 30. After this time, the demotion is accepted and takes effect later.
"""

_PREVIOUS: Final = pb.UpdateServiceRequest.PREVIOUS


class Control(FileCalls):
    """Reads and changes the cluster's objects (``docker.swarmkit.v1.Control``).

    UpdateCluster waits for ``apply_autolock``, so that the new unlock key is the only one needed.
    ``evacuate`` returns once the swarm no longer depends on a manager's images.
    """

    def __init__(
        self,
        client: StoreClient,
        managers: Callable[[], Mapping[str, ManagerStatus]],
        quorum: Callable[[int], int],
        apply_autolock: Callable[[], Awaitable[None]],
        evacuate: Callable[[str], Awaitable[None]],
        volume_options: VolumeOptions,
        existing_data: ExistingData,
    ) -> None:
        super().__init__(client)
        self._client = client
        self._managers = managers
        self._quorum = quorum
        self._apply_autolock = apply_autolock
        self._evacuate = evacuate
        self._volume_options = volume_options
        self._existing_data = existing_data
        self._encoder = Encoder(client.store)
        self._lists = Pacer()
        """Makes concurrent task lists take turns, one part per event loop iteration."""

    # Networks

    async def GetNetwork(
        self, request: pb.GetNetworkRequest, caller: Caller
    ) -> pb.GetNetworkResponse:
        network_id = required(request.network_id, "network ID")
        network = (await self._client.read()).networks.resolve(network_id)
        return pb.GetNetworkResponse(network=codec.encode(network))

    async def ListNetworks(
        self, request: pb.ListNetworksRequest, caller: Caller
    ) -> pb.ListNetworksResponse:
        filters = request.filters
        networks = (
            network
            for network in select((await self._client.read()).networks, filters)
            if not network.pending_delete
            and has_labels(network.spec.annotations.labels, filters.labels)
        )
        return pb.ListNetworksResponse(networks=await self._encoder.encode(networks))

    async def CreateNetwork(
        self, request: pb.CreateNetworkRequest, caller: Caller
    ) -> pb.CreateNetworkResponse:
        spec = codec.decode(NetworkSpec, required_field(request, "spec"))
        network_id = caller.new_id()
        build = partial(create_network, spec=spec, network_id=network_id)
        view = await retry_during_removal(lambda: self._client.write(caller, build))
        if spec.ingress:
            node_ids = [node.id for node in view.nodes.all()]
            await transact_in_batches(self._client.store, node_ids, assign_ingress_address)
        network = view.networks.get(network_id) or Network(id=network_id, spec=spec)
        return pb.CreateNetworkResponse(network=codec.encode(network))

    async def RemoveNetwork(
        self, request: pb.RemoveNetworkRequest, caller: Caller
    ) -> pb.RemoveNetworkResponse:
        network_id = required(request.network_id, "network ID")
        await self._client.write(caller, lambda tx: remove_network(tx, network_id))
        return pb.RemoveNetworkResponse()

    # Services

    async def GetService(
        self, request: pb.GetServiceRequest, caller: Caller
    ) -> pb.GetServiceResponse:
        service_id = required(request.service_id, "service ID")
        service = (await self._client.read()).services.require(service_id)
        return pb.GetServiceResponse(service=hide_passwords([codec.encode(service)], caller)[0])

    async def ListServices(
        self, request: pb.ListServicesRequest, caller: Caller
    ) -> pb.ListServicesResponse:
        filters = request.filters
        view = await self._client.read()
        attached = _services_on(view, filters.network_ids)
        among = view.services.with_id_prefix(attached) if filters.network_ids else None
        services = (
            service
            for service in select(view.services, filters, among)
            if has_labels(service.spec.annotations.labels, filters.labels)
            and (not filters.network_ids or service.id in attached)
            and one_of(runtime_of(service.spec.task), filters.runtimes)
        )
        answer = pb.ListServicesResponse(services=await self._encoder.encode(services))
        hide_passwords(answer.services, caller)
        return answer

    async def ListServiceStatuses(
        self, request: pb.ListServiceStatusesRequest, caller: Caller
    ) -> pb.ListServiceStatusesResponse:
        view = await self._client.read()
        return pb.ListServiceStatusesResponse(
            statuses=[_service_status(view, service_id) for service_id in bounded(request.services)]
        )

    async def CreateService(
        self, request: pb.CreateServiceRequest, caller: Caller
    ) -> pb.CreateServiceResponse:
        spec = read_service_spec(required_field(request, "spec"))
        await self._volume_options.check(spec, None)
        homes = await self._existing_data.locate(spec, None)
        service_id = caller.new_id()

        def build(tx: Transaction) -> None:
            apply_create(tx, spec, service_id)
            settle(tx, service_id, homes)

        view = await self._client.write(caller, build)
        service = view.services.get(service_id) or Service(id=service_id, spec=spec)
        return pb.CreateServiceResponse(service=codec.encode(service))

    async def UpdateService(
        self, request: pb.UpdateServiceRequest, caller: Caller
    ) -> pb.UpdateServiceResponse:
        service_id = required(request.service_id, "service ID")
        version = required_field(request, "service_version").index
        spec = (
            None
            if request.rollback == _PREVIOUS
            else read_service_spec(required_field(request, "spec"))
        )
        current = self._client.store.view.services.get(service_id)
        homes: dict[int, str] = {}
        if current is not None and (wanted := spec or current.previous_spec):
            await self._volume_options.check(wanted, current)
            homes = await self._existing_data.locate(wanted, current)

        def build(tx: Transaction) -> None:
            service = tx.services.require(service_id)
            check_no_conflict(service, version)
            if spec is None:
                apply_rollback(tx, service)
            else:
                apply_update(tx, service, spec, keeps_previous=request.keeps_previous)
            settle(tx, service_id, homes)

        view = await self._client.write(caller, build)
        return pb.UpdateServiceResponse(service=codec.encode(view.services.require(service_id)))

    async def RemoveService(
        self, request: pb.RemoveServiceRequest, caller: Caller
    ) -> pb.RemoveServiceResponse:
        service_id = required(request.service_id, "service ID")
        try:
            await self._client.write(caller, lambda tx: remove_service(tx, service_id))
        except TooLargeError:  # The service's tasks do not fit in one transaction.
            await self._client.write(caller, lambda tx: remove_service(tx, service_id, at_once=0))
        return pb.RemoveServiceResponse()

    # Tasks

    async def GetTask(self, request: pb.GetTaskRequest, caller: Caller) -> pb.GetTaskResponse:
        task = (await self._client.read()).tasks.require(required(request.task_id, "task ID"))
        return pb.GetTaskResponse(task=hide_passwords([codec.encode(task)], caller)[0])

    async def ListTasks(self, request: pb.ListTasksRequest, caller: Caller) -> bytes:
        """Return a serialized ``ListTasksResponse``.

        Serializing thousands of tasks at once would block the event loop. They are serialized in
        parts, because concatenated protobuf messages parse as one.
        """
        filters = request.filters
        view = await self._client.read()
        await self._lists.next()

        def desired_state(task: Task) -> int:
            return (
                desired_state_for_clients(view, task) if filters.as_docker else task.desired_state
            )

        def matches(task: Task) -> bool:
            labels = {**task.service_annotations.labels, **task.annotations.labels}
            return (
                has_labels(labels, filters.labels)
                and one_of(task.service_id, filters.service_ids)
                and one_of(task.node_id, filters.node_ids)
                and one_of(int(states[task.id]), filters.desired_states)
                and one_of(runtime_of(task.spec), filters.runtimes)
                and (not filters.up_to_date or is_up_to_date(view, task))
                and not (STACK_LABEL in filters.labels and _has_left_stack(view, task))
            )

        candidates = select(view.tasks, filters, _indexed_tasks(view, filters))
        states = {task.id: desired_state(task) for task in candidates}  # before the view changes
        ids_exist = filters.as_docker and _ids_exist(view, filters)
        parts = [pb.ListTasksResponse(ids_exist=ids_exist).SerializeToString()]
        for start in range(0, len(candidates), ENCODED_AT_ONCE):
            if start:
                await self._lists.next()
            tasks = filter(matches, candidates[start : start + ENCODED_AT_ONCE])
            part = pb.ListTasksResponse(tasks=await self._encoder.encode(tasks))
            for message in hide_passwords(part.tasks, caller):
                message.desired_state = types_pb2.TaskState.ValueType(states[message.id])
            parts.append(part.SerializeToString())
        return b"".join(parts)

    async def RemoveTask(
        self, request: pb.RemoveTaskRequest, caller: Caller
    ) -> pb.RemoveTaskResponse:
        task_id = required(request.task_id, "task ID")
        await self._client.write(caller, lambda tx: delete_task(tx, tx.tasks.require(task_id)))
        return pb.RemoveTaskResponse()

    # Nodes

    async def GetNode(self, request: pb.GetNodeRequest, caller: Caller) -> pb.GetNodeResponse:
        node = (await self._client.read()).nodes.require(required(request.node_id, "node ID"))
        return pb.GetNodeResponse(node=codec.encode(self._with_manager_status(node)))

    async def ListNodes(self, request: pb.ListNodesRequest, caller: Caller) -> pb.ListNodesResponse:
        filters = request.filters
        nodes = (
            node
            for node in select((await self._client.read()).nodes, filters)
            if has_labels(engine_of(node.description).labels, filters.labels)
            and has_labels(node.spec.annotations.labels, filters.node_labels)
            and one_of(int(node.spec.membership), filters.memberships)
            and one_of(int(node.role), filters.roles)
        )
        response = pb.ListNodesResponse(nodes=await self._encoder.encode(nodes))
        managers = self._managers()
        for message in response.nodes:  # Their status is not in the store, so it is not cached.
            if message.id in managers:
                message.manager_status.CopyFrom(codec.encode(managers[message.id]))
        return response

    async def UpdateNode(
        self, request: pb.UpdateNodeRequest, caller: Caller
    ) -> pb.UpdateNodeResponse:
        node_id = required(request.node_id, "node ID")
        version = required_field(request, "node_version").index
        spec = codec.decode(NodeSpec, required_field(request, "spec"))
        check_labels(spec.annotations.labels)
        seen = self._client.seen(TableId.NODE, node_id, version)
        if spec.desired_role is NodeRole.WORKER and not discards_images(spec):
            seen = await self._prepare_demotion(node_id, seen)

        def build(tx: Transaction) -> None:
            node = tx.nodes.require(node_id)
            seen.check(node)
            update_node(tx, node, spec, self._managers(), self._quorum)

        view = await retry_quorum_check(lambda: self._client.write(caller, build))
        node = self._with_manager_status(view.nodes.require(node_id))
        return pb.UpdateNodeResponse(node=codec.encode(node))

    async def _prepare_demotion(self, node_id: str, seen: SeenVersion) -> SeenVersion:
        """Copy the images that only a manager has, and return the node's version to update.

        A change of the node's status during the copy must not make the request out of date.

        Raises:
            ImageLossError: no other manager can store one of the images.
        """
        before = self._client.store.view.nodes.require(node_id)
        if before.spec.desired_role is NodeRole.WORKER or not seen.is_current(before):
            return seen
        with contextlib.suppress(TimeoutError, UnavailableError):  # the leader goes on trying
            async with asyncio.timeout(EVACUATION_SECONDS):
                await self._evacuate(node_id)
        after = self._client.store.view.nodes.require(node_id)
        return SeenVersion(after.meta.version.index, after) if after.spec == before.spec else seen

    async def RemoveNode(
        self, request: pb.RemoveNodeRequest, caller: Caller
    ) -> pb.RemoveNodeResponse:
        node_id = required(request.node_id, "node ID")
        if request.force and self._is_being_demoted(node_id):
            await self._client.store.transact(partial(discard_images, node_id=node_id))
        await self._await_demotion(node_id)
        await self._client.write(
            caller, lambda tx: remove_node(tx, node_id, self._managers(), force=request.force)
        )
        return pb.RemoveNodeResponse()

    async def _await_demotion(self, node_id: str) -> None:
        """Wait for a pending demotion to take effect, so that ``node demote && node rm`` works."""
        for _ in range(DEMOTION_SECONDS * 10):
            if not self._is_being_demoted(node_id):
                return
            await asyncio.sleep(0.1)  # Poll: the group of managers is not in the store.
        if images_in_use(self._client.store.view):
            raise PreconditionError(
                f"node {node_id} is still being demoted, which waits until another manager has"
                " its images: check 'swarm image ls' and try again, or give them up with --force"
            )

    def _is_being_demoted(self, node_id: str) -> bool:
        node = self._client.store.view.nodes.get(node_id)
        is_demoted = node is not None and node.spec.desired_role is NodeRole.WORKER
        return is_demoted and node_id in self._managers()

    def _with_manager_status(self, node: Node) -> Node:
        status = self._managers().get(node.id)
        return node if status is None else replace(node, manager_status=status)

    # The cluster

    async def GetCluster(
        self, request: pb.GetClusterRequest, caller: Caller
    ) -> pb.GetClusterResponse:
        cluster_id = required(request.cluster_id, "cluster ID")
        cluster = (await self._client.read()).clusters.require(cluster_id)
        return pb.GetClusterResponse(cluster=codec.encode(redacted(cluster)))

    async def ListClusters(
        self, request: pb.ListClustersRequest, caller: Caller
    ) -> pb.ListClustersResponse:
        filters = request.filters
        clusters = select((await self._client.read()).clusters, filters)
        return pb.ListClustersResponse(
            clusters=[
                codec.encode(redacted(cluster))
                for cluster in clusters
                if has_labels(cluster.spec.annotations.labels, filters.labels)
            ]
        )

    async def UpdateCluster(
        self, request: pb.UpdateClusterRequest, caller: Caller
    ) -> pb.UpdateClusterResponse:
        cluster_id = required(request.cluster_id, "cluster ID")
        version = required_field(request, "cluster_version").index
        spec = codec.decode(ClusterSpec, required_field(request, "spec"))
        check_cluster_spec(spec)
        rotation = request.rotation
        seen = self._client.seen(TableId.CLUSTER, cluster_id, version)

        def build(tx: Transaction) -> None:
            cluster = tx.clusters.require(cluster_id)
            seen.check(cluster)
            root = apply_ca_config(cluster.root_ca, spec.ca_config, now=utc(tx.now))
            update_cluster(
                tx,
                replace(cluster, root_ca=root),
                spec,
                new_worker_token=rotation.worker_join_token,
                new_manager_token=rotation.manager_join_token,
                rotate_unlock_key=rotation.manager_unlock_key,
            )

        view = await self._client.write(caller, build)
        await self._apply_autolock()
        cluster = redacted(view.clusters.require(cluster_id))
        return pb.UpdateClusterResponse(cluster=codec.encode(cluster))


def _services_on(view: View, network_ids: Iterable[str]) -> set[str]:
    """Return the IDs of the services attached to any of the given networks."""
    service_ids: set[str] = set()
    for network_id in bounded(network_ids):
        network = view.networks.get(network_id)
        if network is not None:
            service_ids.update(service.id for service in view.services.by_network(network))
    return service_ids


def _has_left_stack(view: View, task: Task) -> bool:
    """Return whether a task of a removed service has ended, or is on a node that is down.

    ``docker stack rm --detach=false`` polls the stack's tasks. It would wait for a dead node, and
    it miscounts, and never ends, if it sees a task that has ended and is deleted afterwards.
    """
    if task.service_id in view.services:
        return False
    return task.status.state > TaskState.RUNNING or is_on_down_node(view, task)


def _ids_exist(view: View, filters: pb.ListTasksRequest.Filters) -> bool:
    """Return whether all services and nodes that ``filters`` names exist."""
    has_services = all(service_id in view.services for service_id in filters.service_ids)
    return has_services and all(node_id in view.nodes for node_id in filters.node_ids)


def _indexed_tasks(view: View, filters: pb.ListTasksRequest.Filters) -> list[Task] | None:
    """Return the tasks of the services or nodes that ``filters`` names, sorted by ID.

    Return None if it names neither services nor nodes.
    """
    find = view.tasks.by_service if filters.service_ids else view.tasks.by_node
    ids = set(bounded(filters.service_ids or filters.node_ids))
    if not ids:
        return None
    tasks: list[Task] = []
    for owner_id in ids:
        tasks.extend(find(owner_id))
    return sorted(tasks, key=lambda task: task.id)


def _service_status(view: View, service_id: str) -> pb.ListServiceStatusesResponse.ServiceStatus:
    counts = count_tasks(view, service_id)
    return pb.ListServiceStatusesResponse.ServiceStatus(
        service_id=service_id,
        desired_tasks=counts.desired,
        running_tasks=counts.running,
        completed_tasks=counts.completed,
    )
