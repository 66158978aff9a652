"""The endpoints of a task on its overlay networks."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from agent.networks import AttachRequest, Networks
from agent.networks.allocation import allocated_addresses
from agent.networks.expected import TaskEndpoint
from agent.networks.network import is_overlay, overlay_network
from agent.tasks import spec
from agent.tasks.names import container_name
from swarm.errors import InvalidArgumentError
from swarm.model import NetworkAttachment, PublishMode, Task
from swarm.settings.compose import container_names
from swarm.settings.interfaces import has_docker_names
from swarm.settings.policy import OUTBOUND

MAX_NETWORKS: Final = 64


def overlays(task: Task) -> list[NetworkAttachment]:
    """Return a task's overlay networks, with the ingress network last.

    Raises:
        InvalidArgumentError: the task has too many networks.
    """
    if len(task.networks) > MAX_NETWORKS:
        raise InvalidArgumentError(f"a task can be on at most {MAX_NETWORKS} networks")
    attachments = (assigned for assigned in task.networks if is_overlay(assigned.network))
    return sorted(attachments, key=lambda assigned: assigned.network.spec.ingress)


def own_addresses(task: Task) -> list[str]:
    """Return the addresses that a task's hostname resolves to.

    The ingress address is used only if there is no other, because peers cannot reach it.
    """
    networks = overlays(task)
    shared = [assigned for assigned in networks if not assigned.network.spec.ingress]
    ips = []
    for assigned in shared or networks:
        for address in allocated_addresses(assigned):
            ip, _, _ = address.partition("/")
            ips.append(ip)
    return ips


def task_endpoints(
    task: Task, container_id: str, *, hostname: str, name_servers: Sequence[str] = ()
) -> list[TaskEndpoint]:
    """Build a task's endpoints. The caller adds the network namespace and outbound access."""
    limits = {key: text for key, text in task.service_annotations.labels.items() if key == OUTBOUND}
    aliases = container_names(task.service_annotations.labels, task.slot)
    if hostname:
        aliases = (hostname, *aliases)
    endpoints = []
    for assigned in overlays(task):
        request = AttachRequest(
            target=assigned.network.id,
            container_id=container_id,
            container_name=container_name(task),
            netns="",
            aliases=aliases,
            outbound=False,
            upstreams=tuple(name_servers),
            service=spec.service_config(task, assigned),
            labels=limits,
        )
        endpoints.append(TaskEndpoint(task_id=task.id, assigned=assigned, request=request))
    return endpoints


async def connect_namespace(
    networks: Networks, task: Task, netns: str, endpoints: Sequence[TaskEndpoint]
) -> None:
    """Connect a namespace that no engine manages, and publish the task's host-mode ports.

    Raises:
        UnimplementedError: the task is on a node-local network.
    """
    for assigned in task.networks:
        if not is_overlay(assigned.network):
            overlay_network(assigned.network)  # raises the error
    if has_docker_names(task.service_annotations.labels):
        endpoints = _with_docker_names(endpoints)
    for endpoint in endpoints:
        request = replace(endpoint.request, netns=netns, outbound=True)
        await networks.connector.attach_task(request, task.id, endpoint.assigned)
    if not endpoints:
        return
    ports = spec.published_ports(task, PublishMode.HOST)
    if ports:
        await networks.ports.publish(endpoints[0].request.container_id, ports)


def _with_docker_names(endpoints: Sequence[TaskEndpoint]) -> list[TaskEndpoint]:
    """Number the interfaces, with the way out after the first network that is not internal."""
    names = (f"eth{index}" for index in itertools.count())
    outbound = ""
    named = []
    for endpoint in endpoints:
        name = next(names)
        if not outbound and not endpoint.assigned.network.spec.internal:
            outbound = next(names)
        named.append(endpoint.named(name, outbound=outbound))
    return named
