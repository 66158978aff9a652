"""Streams service names and virtual addresses to nodes.

This lets a name resolve even while its service has no tasks.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping

from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from manager.store import TableId, View
from swarm.api.overswarm.v1 import networks_pb2 as pb
from swarm.errors import StaleError, UnavailableError
from swarm.model import Network, Service, ServiceSpec


class ServiceNames:
    """Streams service names and virtual addresses to nodes (``overswarm.v1.ServiceNames``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    async def WatchServiceNames(
        self, request: pb.WatchServiceNamesRequest, caller: Caller
    ) -> AsyncGenerator[pb.WatchServiceNamesResponse]:
        await self._client.read()
        watch = self._client.store.watch(TableId.SERVICE)
        view = self._client.store.view
        wanted = set(request.network_ids)
        networks = {}
        for task in view.tasks.by_node(caller.node_id):
            for assigned in task.networks:
                if assigned.network.id in wanted:
                    networks[assigned.network.id] = assigned.network
        yield pb.WatchServiceNamesResponse(services=_current_names(view, networks))
        try:
            async for commit in watch:
                changed: list[pb.ServiceName] = []
                for change in commit.changes:
                    if isinstance(change.item, Service):
                        changed.extend(_changed_names(change.old, change.new, networks))
                if changed:
                    yield pb.WatchServiceNamesResponse(services=changed)
        except StaleError as error:
            raise UnavailableError("too many changes at once: watch again") from error


def service_name(service: Service, network: Network) -> pb.ServiceName:
    """Return a service's name, aliases and virtual addresses on a network.

    The message is empty if the service is not on that network.
    """
    targets = {network.id, network.spec.annotations.name}
    configs = service.spec.task.networks or service.spec.networks
    virtual_ips = () if service.endpoint is None else service.endpoint.virtual_ips
    attached = any(config.target in targets for config in configs)
    if not attached and all(vip.network_id != network.id for vip in virtual_ips):
        return pb.ServiceName()
    message = pb.ServiceName(
        network_id=network.id,
        service_id=service.id,
        name=service.spec.annotations.name,
        idle=_may_be_idle(service.spec),
    )
    for config in configs:
        if config.target in targets:
            message.aliases.extend(config.aliases)
    for vip in virtual_ips:
        if vip.network_id == network.id and vip.addr:
            address, _, _ = vip.addr.partition("/")
            message.virtual_ips.append(address)
    return message


def _may_be_idle(spec: ServiceSpec) -> bool:
    """Return whether a service may be without tasks on purpose, rather than restarting."""
    if spec.replicated is not None:
        return not spec.replicated.replicas
    return spec.replicated_job is not None or spec.global_job is not None


def _current_names(view: View, networks: Mapping[str, Network]) -> Iterable[pb.ServiceName]:
    for network in networks.values():
        for service in view.services.by_network(network):
            name = service_name(service, network)
            if name.service_id:
                yield name


def _changed_names(
    old: object, new: object, networks: Mapping[str, Network]
) -> Iterable[pb.ServiceName]:
    for network in networks.values():
        before = service_name(old, network) if isinstance(old, Service) else pb.ServiceName()
        after = service_name(new, network) if isinstance(new, Service) else pb.ServiceName()
        if after.service_id:
            if after != before:
                yield after
        elif before.service_id:
            yield pb.ServiceName(network_id=network.id, service_id=before.service_id)
