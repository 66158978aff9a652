"""Describes what this node's running tasks should offer and need, so that the doctor can test it.

``task_interior`` adds what is found inside their network namespaces.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import socket
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address, ip_network
from typing import Any, Final

from agent.dataplane.names import outbound_name
from agent.diagnostics.connections import Place, ask_name_server
from agent.diagnostics.endpoints import describe_endpoint, parse_address
from agent.diagnostics.processes import Processes
from agent.diagnostics.task_interior import (
    Interior,
    look_inside,
    with_name_servers,
)
from agent.diagnostics.uplinks import examine_default_route
from agent.engines.host import HostEngine
from agent.networks import Attachment, Networks, Stage
from agent.networks.network import is_overlay
from agent.ports.claims import Port
from agent.ports.hostports import HostPort
from agent.tasks.spec import spec_digest
from swarm.contract import TASK_LABEL
from swarm.errors import PreconditionError, SwarmError
from swarm.model import PortConfig, PublishMode, Task
from swarm.reports.facts import (
    MAX_SURVEYED,
    MAX_SURVEYED_PORTS,
    BackendState,
    PublishedPortFacts,
    SurveyFacts,
    SurveyQuestion,
    TaskEndpointFacts,
    TaskFacts,
    WayOut,
)
from swarm.reports.packets import NOWHERE
from swarm.settings import allowlists
from swarm.settings.interfaces import may_route
from swarm.settings.one_off import origin_of
from swarm.util.disk import DiskQueue
from swarm.util.ip import IPAddress

ENGINE_SECONDS: Final = 3.0
"""How long a slow engine may delay a survey."""

MAX_ADDRESSES: Final = 100
"""Maximum number of the host's addresses in a survey."""

Listed = Mapping[str, Any]
"""A container as the engine lists it. It is empty if the engine has not answered."""


async def survey(
    networks: Networks,
    engine: HostEngine,
    running: Iterable[tuple[Task, str]],
    question: SurveyQuestion,
    disk: DiskQueue,
) -> SurveyFacts:
    """Describe the tasks that a query asks for, given the running tasks and their containers' IDs.

    ``disk`` reads the containers' files.

    Raises:
        PreconditionError: the daemon has not taken over its tasks yet.
    """
    local = networks.local
    if await local.takeover_warnings():
        raise PreconditionError("its daemon is still checking its containers after a restart")
    wanted = set(question.task_ids)
    matching = [pair for pair in running if _matches(pair[0], wanted, question.service)]
    chosen = random.sample(matching, min(len(matching), MAX_SURVEYED))
    listed = await _list_containers(engine, [task for task, _ in chosen])
    addresses = _host_addresses(networks)
    others = (ip for ip in map(parse_address, question.node_addresses) if str(ip) not in addresses)
    other_node = next(others, None)
    interiors = [
        _describe(networks, task, container_id, listed.get(task.id, {}))
        for task, container_id in chosen
    ]

    def look_inside_all() -> list[Interior]:
        processes = Processes()
        unknown = {it.facts.container_id for it in interiors if not it.netns}
        paths = processes.namespaces_of(unknown) if unknown else {}
        located = (
            replace(it, netns=it.netns or paths.get(it.facts.container_id, "")) for it in interiors
        )
        return [look_inside(it, processes, other_node) for it in located]

    examined = await asyncio.to_thread(look_inside_all)
    complete = await disk.read(lambda: list(map(with_name_servers, examined)), examined)
    if question.skips_lookups:
        tasks = [interior.facts for interior in complete]
    else:
        tasks = await asyncio.gather(*map(_with_lookup, complete))
    default_route = None
    if question.tests_gateway:
        default_route = await asyncio.to_thread(examine_default_route, addresses)
    specs = (network.network.spec for network in local.in_use())
    return SurveyFacts(
        default_route=default_route,
        has_endpoints=any(not spec.ingress and not spec.internal for spec in specs),
        tasks=tuple(sorted(tasks, key=lambda task: (task.name, task.id))),
        task_count=len(matching),
        addresses=addresses,
        ingress_id=ingress_id(networks),
        contested_ports=tuple(f"{it.number}/{it.protocol}" for it in local.mesh.contested_ports()),
    )


def ingress_id(networks: Networks) -> str:
    """Return the ID of the ingress network, or "" if this node is not in the routing mesh."""
    return next((network.id for network in networks.local.in_use() if network.ingress), "")


def _matches(task: Task, task_ids: Collection[str], service: str) -> bool:
    annotations = task.service_annotations
    is_asked_for = (not task_ids or task.id in task_ids) and service in {"", annotations.name}
    return is_asked_for and bool(task.service_id) and origin_of(annotations.labels) is None


async def _list_containers(engine: HostEngine, tasks: Sequence[Task]) -> dict[str, Listed]:
    """Return the engine's entries for the tasks that are paused or have ports, by task ID."""
    with_image = [task for task in tasks if task.spec.container is not None]
    if not with_image or not engine.is_up:
        return {}
    filters = {"label": [TASK_LABEL]}
    if not any(map(_has_host_ports, with_image)):  # Listing all takes long on a full host.
        filters["status"] = ["paused"]
    listing = engine.call("GET", "/containers/json", query={"filters": json.dumps(filters)})
    try:
        containers = await asyncio.wait_for(listing, ENGINE_SECONDS)
    except (SwarmError, TimeoutError):  # An outage is reported on its own.
        return {}
    return {container["Labels"][TASK_LABEL]: container for container in containers or ()}


def _ports_of(task: Task) -> Sequence[PortConfig]:
    return task.endpoint.ports if task.endpoint else ()


def _has_host_ports(task: Task) -> bool:
    return any(port.publish_mode is PublishMode.HOST for port in _ports_of(task))


def _host_addresses(networks: Networks) -> tuple[str, ...]:
    addresses = [
        str(ip) for ip in networks.local.balancer.host_addresses.within([ip_network("0.0.0.0/0")])
    ]
    preferred = [str(networks.local.vtep)]
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((NOWHERE, 1))  # This only looks up the route.
        preferred.append(sock.getsockname()[0])
    addresses.sort(key=lambda address: (address not in preferred, address != preferred[0]))
    return tuple(addresses[:MAX_ADDRESSES])


def _describe(networks: Networks, task: Task, container_id: str, listed: Listed) -> Interior:
    """Return what the agent and the engine know about a task."""
    local = networks.local
    attachments = [own for own in local.index.by_task[task.id] if not own.waiting]
    attached = {attachment.network_id for attachment in attachments}
    overlays = [assigned.network for assigned in task.networks if is_overlay(assigned.network)]
    missing = (network for network in overlays if network.id not in attached)
    service = task.service_annotations.name
    is_on_host = any(
        not is_overlay(it.network) and it.network.spec.annotations.name == "host"
        for it in task.networks
    )
    configs = _ports_of(task)
    ports = (_describe_port(networks, task, port, attachments, listed) for port in _some(configs))
    if is_on_host:
        ports = (_on_host_network(port) for port in ports)
    facts = TaskFacts(
        id=task.id,
        name=f"{service}.{task.slot}" if task.slot else service,
        service_id=task.service_id,
        service=service,
        container_id=next((own.container_id for own in attachments), container_id),
        endpoints=tuple(_describe_endpoint(networks, own) for own in attachments),
        missing_networks=tuple(network.spec.annotations.name for network in missing),
        ports=tuple(ports),
        port_count=len(configs),
        spec_digest=spec_digest(task),
        is_on_host=is_on_host,
        is_paused=listed.get("State") == "paused",
        may_route=may_route(task.spec, task.service_annotations.labels),
        way_out=_way_out(networks, task, attachments),
    )
    bridged = (own for own in attachments if local.by_id[own.network_id].overlay.l2)
    return Interior(
        facts=facts,
        netns=next((own.netns for own in attachments), ""),
        bridged=frozenset(own.endpoint_id for own in bridged),
    )


def _some(ports: Sequence[PortConfig]) -> Iterator[PortConfig]:
    """Yield all ports, or as many as the limit allows, evenly spread from the first to the last."""
    count = min(len(ports), MAX_SURVEYED_PORTS)
    for position in range(count):
        yield ports[position * (len(ports) - 1) // max(count - 1, 1)]


def _describe_endpoint(networks: Networks, attachment: Attachment) -> TaskEndpointFacts:
    network = networks.local.by_id[attachment.network_id]
    service = attachment.service
    record = network.record(attachment.endpoint_id)
    state = BackendState.WITHDRAWN
    if record is not None and not record.service_disabled:
        state = BackendState.SERVING
    elif (
        service
        and service.stage is Stage.STARTING
        and not network.is_withdrawn(attachment.endpoint_id)
    ):
        state = BackendState.PORTLESS if service.portless else BackendState.STARTING
    return TaskEndpointFacts(
        endpoint=describe_endpoint(networks.local, attachment),
        is_ingress=network.network.spec.ingress,
        state=state,
    )


def _describe_port(
    networks: Networks,
    task: Task,
    config: PortConfig,
    attachments: Iterable[Attachment],
    listed: Listed,
) -> PublishedPortFacts:
    port = PublishedPortFacts(
        protocol=config.protocol.name.lower(),
        published=config.published_port,
        target=config.target_port,
        in_mesh=config.publish_mode is PublishMode.INGRESS,
        clients=allowlists.ANY,
    )
    key = Port(port.protocol, port.published)
    directory = networks.clients.directory
    described = directory.get(task.service_id, key) or directory.tasks.get(task.id, {}).get(key)
    if described is not None:
        port = replace(port, clients=described.clients, prefixes=described.addresses)
    if port.in_mesh:
        return port
    bindings = [
        binding
        for binding in _bindings(attachments, listed)
        if (binding.protocol, binding.target) == (port.protocol, port.target)
        and port.published in {0, binding.published}
    ]
    if not bindings:
        return port
    prefixes = port.prefixes
    if all(binding.bound for binding in bindings):  # The engine may have a default address.
        prefixes = tuple(str(binding.bound) for binding in bindings)
    return replace(port, published=bindings[0].published, prefixes=prefixes)


def _bindings(attachments: Iterable[Attachment], listed: Listed) -> Iterator[HostPort]:
    """Yield the host-mode ports that the agent or the engine has published for a container."""
    for attachment in attachments:
        yield from map(HostPort.parse, attachment.published)
    for entry in listed.get("Ports") or ():
        if entry.get("PublicPort"):
            yield HostPort(
                protocol=entry["Type"],
                published=entry["PublicPort"],
                target=entry["PrivatePort"],
                address=ip_address(entry["IP"]) if entry.get("IP") else None,
            )


def _on_host_network(port: PublishedPortFacts) -> PublishedPortFacts:
    """Return a port as its clients find it if the task shares the host's namespace."""
    return port if port.in_mesh else replace(port, published=port.target)


def _way_out(networks: Networks, task: Task, attachments: Iterable[Attachment]) -> WayOut:
    """Return whether a task should have an outbound path that may be tested."""
    nowhere: IPAddress = ip_address(NOWHERE)
    for attachment in attachments:
        if networks.local.policy.explain_outbound(
            outbound_name(attachment.endpoint_id), nowhere, 0
        ):
            return WayOut.RESTRICTED
    if not task.networks:  # The engine connects such a container to its default bridge.
        return WayOut.NOT_WANTED if task.spec.container is None else WayOut.OPEN
    overlays = [it.network.spec for it in task.networks if is_overlay(it.network)]
    own = [spec for spec in overlays if not spec.ingress] or overlays
    return WayOut.NOT_WANTED if all(spec.internal for spec in own) else WayOut.OPEN


async def _with_lookup(interior: Interior) -> TaskFacts:
    """Ask the name server in a task for the task's service."""
    task = interior.facts
    if task.error or not task.endpoints:
        return task
    named = (it for it in task.endpoints if not it.is_ingress and it.state == BackendState.SERVING)
    name = task.service if any(named) else ""
    return replace(task, lookup=await ask_name_server(Place(netns=interior.netns), name))
