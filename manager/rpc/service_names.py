"""Streams service names and virtual addresses to nodes.

This lets a name resolve even while its service has no tasks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Container, Iterable, Mapping
from typing import Final

from manager.cluster.tasks import ended_by_itself, is_active
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from manager.scheduler.restarts import after_restart
from manager.store import TableId, View
from swarm.api.overswarm.v1 import networks_pb2 as pb
from swarm.contract import STACK_LABEL
from swarm.errors import StaleError, UnavailableError
from swarm.model import Network, Service, ServiceSpec, TaskState
from swarm.scheduler.constraints import satisfies
from swarm.settings.one_off import origin_of
from swarm.specs import restart_policy_of

RECHECK_SECONDS: Final = 5.0
"""How often a stream looks for stopped services. Watching tasks would wake it for every commit."""

REUSE_SECONDS: Final = 1.0
"""How long the streams share one search for stopped services while the store changes."""


class ServiceNames:
    """Streams service names and virtual addresses to nodes (``overswarm.v1.ServiceNames``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        self._stopped: set[str] = set()
        self._searched_index = -1
        self._reuse_until = 0.0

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
        clock = asyncio.get_running_loop().time
        stopped = self._stopped_services(clock())
        recheck_at = clock() + RECHECK_SECONDS
        yield pb.WatchServiceNamesResponse(services=_current_names(view, networks, stopped))
        while True:
            changed: list[pb.ServiceName] = []
            try:
                async with asyncio.timeout_at(recheck_at):
                    commit = await anext(watch)
            except StaleError as error:
                raise UnavailableError("too many changes at once: watch again") from error
            except TimeoutError:
                recheck_at = clock() + RECHECK_SECONDS
                before, stopped = stopped, self._stopped_services(clock())
                for service_id in sorted(before ^ stopped):
                    service = self._client.store.view.services.get(service_id)
                    changed.extend(_changed_names(None, service, networks, stopped))
            else:
                for change in commit.changes:
                    if isinstance(change.item, Service):
                        changed.extend(_changed_names(change.old, change.new, networks, stopped))
            if changed:
                yield pb.WatchServiceNamesResponse(services=changed)

    def _stopped_services(self, now: float) -> set[str]:
        """Return the IDs of the services for which :func:`stays_stopped` holds."""
        store = self._client.store
        if store.index != self._searched_index and now >= self._reuse_until:
            self._searched_index, self._reuse_until = store.index, now + REUSE_SECONDS
            view = store.view
            self._stopped = {each.id for each in view.services if stays_stopped(view, each)}
        return self._stopped


def stays_stopped(view: View, service: Service) -> bool:
    """Return whether a service gets no further task unless a user intervenes.

    Either its restart policy replaces none of its tasks, or it is global and no node meets its
    constraints. Nodes that are down or drained count too, because the service returns with them.
    """
    spec = service.spec
    if spec.global_ is not None and not any(
        satisfies(spec.task.placement, node) for node in view.nodes
    ):
        return True
    policy = restart_policy_of(spec.task)
    if policy.after_success and not policy.max_attempts:
        return False
    has_slots = False
    for task in view.tasks.by_service(service.id):
        if is_active(task):
            return False
        state = task.slot_state  # Only a slot's last task has one.
        if state is not None and task.desired_state < TaskState.REMOVE:
            if state.vacated or not ended_by_itself(task) or after_restart(task, state, now=0):
                return False
            has_slots = True
    return has_slots


def service_name(service: Service, network: Network, stopped: Container[str]) -> pb.ServiceName:
    """Return a service's name, aliases and virtual addresses on a network.

    The message is empty if the service is not on that network. ``stopped`` has the IDs of the
    services that stay stopped.
    """
    targets = {network.id, network.spec.annotations.name}
    configs = service.spec.task.networks or service.spec.networks
    virtual_ips = () if service.endpoint is None else service.endpoint.virtual_ips
    attached = any(config.target in targets for config in configs)
    if not attached and all(vip.network_id != network.id for vip in virtual_ips):
        return pb.ServiceName()
    labels = service.spec.annotations.labels
    origin = origin_of(labels)
    message = pb.ServiceName(
        network_id=network.id,
        service_id=service.id,
        name=service.spec.annotations.name,
        idle=_may_be_idle(service.spec) or service.id in stopped,
        stack=(origin.labels if origin else labels).get(STACK_LABEL, ""),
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


def _current_names(
    view: View, networks: Mapping[str, Network], stopped: Container[str]
) -> Iterable[pb.ServiceName]:
    for network in networks.values():
        for service in view.services.by_network(network):
            name = service_name(service, network, stopped)
            if name.service_id:
                yield name


def _changed_names(
    old: object, new: object, networks: Mapping[str, Network], stopped: Container[str]
) -> Iterable[pb.ServiceName]:
    absent = pb.ServiceName()
    for network in networks.values():
        before = service_name(old, network, stopped) if isinstance(old, Service) else absent
        after = service_name(new, network, stopped) if isinstance(new, Service) else absent
        if after.service_id:
            if after != before:
                yield after
        elif before.service_id:
            yield pb.ServiceName(network_id=network.id, service_id=before.service_id)
