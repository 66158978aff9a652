"""Streams network policies, including service identities and rules, to the nodes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping

from manager.cluster.service_spec import service_networks
from manager.rpc.access import Caller
from manager.rpc.ports import PortFeeds
from manager.rpc.requests import StoreClient
from manager.store import Commit, TableId, View, holds_addresses
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.errors import StaleError, UnavailableError
from swarm.model import Annotations, Network, Service, TaskSpec
from swarm.settings import policy
from swarm.settings.one_off import origin_of
from swarm.specs import container_of


class Policies:
    """Streams network policies and published ports to nodes (``overswarm.v1.Policies``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        self._ports = PortFeeds()

    async def WatchPolicies(
        self, request: pb.WatchPoliciesRequest, caller: Caller
    ) -> AsyncGenerator[pb.WatchPoliciesResponse]:
        await self._client.read()
        store = self._client.store
        feed = PolicyFeed(caller.node_id)
        watch = store.watch(TableId.SERVICE, TableId.NETWORK, caller.node_id)
        yield feed.update(store.view) or pb.WatchPoliciesResponse()
        try:
            async for commit in watch:
                message = feed.update(store.view, _changed_services(commit))
                if message:
                    yield message
        except StaleError as error:
            raise UnavailableError("too many changes at once: watch again") from error

    async def WatchPorts(
        self, request: pb.WatchPortsRequest, caller: Caller
    ) -> AsyncGenerator[pb.WatchPortsResponse]:
        await self._client.read()
        store = self._client.store
        sent: dict[str, pb.ServicePorts] = {}
        watch = store.watch(TableId.SERVICE)
        self._ports.changes(store.view, (service.id for service in store.view.services), sent)
        yield pb.WatchPortsResponse(complete=True, services=sent)
        try:
            async for commit in watch:
                changed = self._ports.changes(store.view, _changed_services(commit), sent)
                if changed:
                    yield pb.WatchPortsResponse(services=changed)
        except StaleError as error:
            raise UnavailableError("too many changes at once: watch again") from error


def _changed_services(commit: Commit) -> set[str]:
    if TableId.SERVICE not in commit.topics:  # Skip commits that change many nodes.
        return set()
    return {change.item.id for change in commit.changes if change.table is TableId.SERVICE}


class PolicyFeed:
    """Builds incremental policy updates for one node.

    A node receives only the policies of networks on which it has an address.
    """

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._versions: dict[str, int] = {}
        self._services: dict[str, dict[str, pb.ServicePolicy]] = {}

    def update(self, view: View, changed: Iterable[str] = ()) -> pb.WatchPoliciesResponse | None:
        """Return the node's next policy update, or None if nothing has changed for it.

        ``changed`` contains the IDs of the services that changed since the last call.
        """
        node = view.nodes.get(self._node_id)
        networks = {}
        if node is not None:
            for attachment in node.attachments:
                network = view.networks.get(attachment.network.id)
                if network is not None:
                    networks[network.id] = network
        left = self._versions.keys() - networks.keys()
        for network_id in left:
            del self._versions[network_id], self._services[network_id]
        messages = []
        for network in networks.values():
            if self._versions.get(network.id) != network.meta.version.index:
                messages.append(self._complete(view, network))
            elif (message := self._incremental(view, network, changed)) is not None:
                messages.append(message)
        if not messages and not left:
            return None
        return pb.WatchPoliciesResponse(network_ids=networks, networks=messages)

    def _complete(self, view: View, network: Network) -> pb.NetworkPolicy:
        services = {
            key: describe(network, annotations, task)
            for key, annotations, task in _services_on(view, network)
        }
        self._versions[network.id] = network.meta.version.index
        self._services[network.id] = services
        return _message(network, services, complete=True)

    def _incremental(
        self, view: View, network: Network, changed: Iterable[str]
    ) -> pb.NetworkPolicy | None:
        sent = self._services[network.id]
        updates = {}
        removed = []
        for service_id in changed:
            service = view.services.get(service_id)
            if service is None:
                if sent.pop(service_id, None) is not None:
                    removed.append(service_id)
            elif service_id in sent or _uses(service, network):
                current = describe(network, service.spec.annotations, service.spec.task)
                if sent.get(service_id) != current:
                    sent[service_id] = updates[service_id] = current
        if not updates and not removed:
            return None
        return _message(network, updates, removed=removed)


def describe(network: Network, annotations: Annotations, task: TaskSpec) -> pb.ServicePolicy:
    """Build the message with a service's policy identity and rules on one network.

    A one-off job has the identity of the service that it copies, but accepts no connections.
    """
    labels = annotations.labels
    origin = origin_of(labels)
    message = pb.ServicePolicy(name=origin.name if origin else annotations.name)
    if policy.OUTBOUND in labels:
        message.outbound = labels[policy.OUTBOUND] or "none"
    if policy.mode_of(network.spec.annotations.labels) is not policy.Mode.OPEN:
        if origin is None:
            identity = policy.service_identity(message.name, labels, container_of(task).labels)
        else:
            identity = policy.service_identity(message.name, origin.labels, origin.container_labels)
        message.stack = identity.stack
        message.allow = labels.get(policy.ALLOW, "")
        message.label_digests.extend(sorted(identity.labels))
    return message


def _uses(service: Service, network: Network) -> bool:
    names = {network.id, network.spec.annotations.name}
    virtual_ips = () if service.endpoint is None else service.endpoint.virtual_ips
    if any(config.target in names for config in service_networks(service.spec)):
        return True
    return any(vip.network_id == network.id for vip in virtual_ips)


def _services_on(view: View, network: Network) -> Iterator[tuple[str, Annotations, TaskSpec]]:
    """Yield the ID, annotations and task spec of each service on a network.

    Unless the network is open, this includes services that have left it but still have tasks on it.
    """
    services = {service.id: service for service in view.services.by_network(network)}
    if policy.mode_of(network.spec.annotations.labels) is not policy.Mode.OPEN:
        for task in view.tasks.by_network(network.id):
            if task.service_id and task.service_id not in services and holds_addresses(task):
                service = view.services.get(task.service_id)
                if service is None:
                    yield task.service_id, task.service_annotations, task.spec
                else:
                    services[service.id] = service
    for service in services.values():
        yield service.id, service.spec.annotations, service.spec.task


def _message(
    network: Network,
    services: Mapping[str, pb.ServicePolicy],
    *,
    complete: bool = False,
    removed: Iterable[str] = (),
) -> pb.NetworkPolicy:
    labels = network.spec.annotations.labels
    return pb.NetworkPolicy(
        network_id=network.id,
        version=network.meta.version.index,
        mode=policy.mode_of(labels),
        targets=policy.targets_of(labels),
        complete=complete,
        services=services,
        removed_service_ids=removed,
    )
