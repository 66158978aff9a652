"""Chooses the test packets for the surveyed tasks. This module does no I/O.

A TCP packet is harmless wherever it ends. Two kinds are sent only to a container that is watched,
which stops them: UDP packets, and all packets to a task that could pass them on to other machines.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple, TypeAlias

from swarm.contract import GOSSIP_PORT
from swarm.reports.facts import BackendState, EndpointFacts, PublishedPortFacts, WayOut
from swarm.reports.packets import NOWHERE, Packet
from swarm.settings import allowlists
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.packets import (
    Hop,
    Journey,
    accepts,
    container_hop,
    no_server,
    router_hop,
)
from swarmctl.diagnose.probes.model import (
    Client,
    Probe,
    Result,
    Server,
    Subject,
    SurveyedNode,
    SurveyedTask,
    Topic,
    untested,
)
from swarmctl.diagnose.probes.verdicts import judge_ending

MAX_PORTS: Final = 4
"""Maximum number of ports at which each of a task's overlay addresses is tested."""

EPHEMERAL_PORTS: Final = range(32768, 61000)
"""UDP sockets with these ports usually belong to clients."""

Planned: TypeAlias = Probe | Result
"""A test packet, or the result of a test that needs or allows none."""


def _path(*hops: Hop) -> tuple[Hop, ...]:
    return tuple({hop.key: hop for hop in hops}.values())


def _needs_guard(task: SurveyedTask, protocol: str) -> bool:
    return protocol == "udp" or task.facts.may_route


def _serving_endpoints(task: SurveyedTask, *, is_ingress: bool) -> Iterator[EndpointFacts]:
    for it in task.facts.endpoints:
        if it.is_ingress == is_ingress and it.state in {
            BackendState.SERVING,
            BackendState.PORTLESS,
        }:
            yield it.endpoint


# The way out


def plan_way_out(task: SurveyedTask) -> Iterator[Probe]:
    """Yield a packet to another node, or else one that is held before it leaves the host."""
    facts = task.facts
    if facts.way_out != WayOut.OPEN or not facts.outside_address:
        return
    host = task.node.host
    is_held = facts.outside_address == NOWHERE
    packet = Packet(
        container_id=facts.container_id,
        protocol="tcp",
        address=facts.outside_address,
        port=443 if is_held else GOSSIP_PORT,
    )
    yield Probe(
        subject=Subject(Topic.OUTBOUND, facts.service, facts.id, "way"),
        title=str(task),
        journey=Journey(
            packet=packet,
            path=(task.hop, host),
            watched=(host,) if is_held else (),
            hold=host if is_held else None,
        ),
        tasks={task.hop: task},
    )


# Overlay networks


def servers_of(task: SurveyedTask) -> Iterator[Server]:
    """Yield a task's overlay addresses with the ports that it listens on, or else with ICMP."""
    for endpoint in _serving_endpoints(task, is_ingress=False):
        for address in endpoint.addresses:
            ports = {
                (sock.protocol, sock.port)
                for sock in task.facts.listeners
                if _is_server(task, sock.protocol, sock.port) and accepts(sock, address)
            }
            for protocol, port in sorted(ports)[:MAX_PORTS] or [("icmp", 0)]:
                yield Server(task, endpoint, address, protocol, port)


def _is_server(task: SurveyedTask, protocol: str, port: int) -> bool:
    if protocol != "udp":
        return protocol == "tcp"
    is_published = any((it.protocol, it.target) == (protocol, port) for it in task.facts.ports)
    return is_published or port not in EPHEMERAL_PORTS


def plan_overlay(
    servers: Iterable[Server], clients: Mapping[Server, Client], refused: Iterable[Server]
) -> Iterator[Planned]:
    """Yield a packet to each server that has a client, and one to each virtual address."""
    servers = list(servers)
    replicas: dict[tuple[str, str], dict[Hop, Server]] = defaultdict(dict)
    for server in servers:
        replicas[server.task.facts.service, server.endpoint.network_id][server.task.hop] = server
    reached = {(it.task.facts.id, it.endpoint.network_id) for it in clients}
    closed = {(it.task.facts.id, it.endpoint.network_id) for it in refused}
    virtual: dict[Subject, Probe] = {}
    for server in servers:
        facts, endpoint = server.task.facts, server.endpoint
        place = facts.id, endpoint.network_id
        subject = Subject(Topic.OVERLAY, facts.service, facts.id, f"{endpoint.network} client")
        if server not in clients:
            if place not in reached and server.protocol != "icmp":
                reason = (
                    "policies admit no running container to its ports"
                    if place in closed
                    else "no other container was found there"
                )
                yield untested(subject, "{}", reason, f"{facts.service} on {endpoint.network}")
            continue
        client = clients[server]
        yield _to_task(server, client)
        yield from _judge_announcement(server, client)
        probe = _to_service(server, client, replicas[facts.service, endpoint.network_id].values())
        if probe is not None:
            virtual.setdefault(probe.subject, probe)
    yield from virtual.values()


def _client_hop(client: Client) -> tuple[Hop, EndpointFacts]:
    endpoint = client.facts.endpoint or EndpointFacts()
    name = endpoint.container.rpartition(".")[0] if endpoint.service else endpoint.container
    node = client.node
    return container_hop(
        node.id, node.name, endpoint.container_id, name or endpoint.service
    ), endpoint


def _where(server: Server) -> str:
    port = f", port {server.port}/{server.protocol}" if server.port else ""
    version = ", IPv6" if ":" in server.address else ""
    return f"network {server.endpoint.network}{port}{version}"


def _to_task(server: Server, client: Client) -> Probe:
    task = server.task
    start, source = _client_hop(client)
    routers = _path(client.node.router(source), task.node.router(server.endpoint))
    watched = routers if client.facts.has_policy else ()
    if _needs_guard(task, server.protocol):
        watched += (task.hop,)
    packet = Packet(
        container_id=source.container_id,
        protocol=server.protocol,
        address=server.address,
        port=server.port,
    )
    return Probe(
        subject=Subject(Topic.OVERLAY, task.facts.service, task.facts.id, _where(server)),
        title=f"{task} ({_where(server)})",
        journey=Journey(
            packet=packet, path=(start, *routers, task.hop), ends=(task.hop,), watched=watched
        ),
        tasks={task.hop: task},
        ends=(
            Located(node=client.node.name, node_id=client.node.id, endpoint=source),
            Located(node=task.node.name, node_id=task.node.id, endpoint=server.endpoint),
        ),
    )


def _judge_announcement(server: Server, client: Client) -> Iterator[Result]:
    task = server.task
    states = (it.state for it in task.facts.endpoints if it.endpoint == server.endpoint)
    if client.facts.is_backend or BackendState.SERVING not in states:
        return
    network = server.endpoint.network
    yield Result(
        subject=Subject(Topic.TASKS, task.facts.service, task.facts.id, f"{network} backend"),
        status=Status.FAILED,
        title=f"{task} (network {network})",
        text=f"{client.node.name} lacks these running tasks as backends: {{}}",
        fix=f"nodes learn of backends by gossip; see 'swarm gossip' on {client.node.name}",
        fault="stale",
    )


def _to_service(server: Server, client: Client, replicas: Iterable[Server]) -> Probe | None:
    """Return a packet to a service's virtual address, if there is a harmless one."""
    facts = server.task.facts
    start, source = _client_hop(client)
    is_ipv6 = ":" in server.address
    address = next((it for it in server.endpoint.virtual_ips if (":" in it) == is_ipv6), "")
    # The load balancer could choose a task that is not watched, or the client itself.
    if not address or facts.may_route or source.service == facts.service:
        return None
    if server.protocol == "icmp" or (server.protocol == "udp" and client.facts.has_policy):
        return None
    protocol, port = ("tcp", server.port) if server.protocol == "tcp" else ("icmp", 0)
    tasks = {it.task.hop: it.task for it in replicas}
    remote = (task.node.router(server.endpoint) for task in tasks.values())
    routers = _path(client.node.router(source), *remote)
    network = server.endpoint.network
    return Probe(
        subject=Subject(Topic.OVERLAY, facts.service, "", f"{network} {address}"),
        title=f"{facts.service} (its virtual address on network {network})",
        journey=Journey(
            packet=Packet(
                container_id=source.container_id, protocol=protocol, address=address, port=port
            ),
            path=(start, *routers, *tasks),
            ends=tuple(tasks),
            watched=routers if client.facts.has_policy else (),
        ),
        tasks=tasks,
    )


# Published ports


def _title(service: str, port: PublishedPortFacts) -> str:
    return f"port {port.published}/{port.protocol} of {service}"


def _own_address(node: SurveyedNode, port: PublishedPortFacts) -> str:
    """Return an address at which a node has a port, or "" if it has none."""
    if port.in_mesh and f"{port.published}/{port.protocol}" in node.facts.contested_ports:
        return ""  # The node reports that itself.
    prefixes = [ip_network(prefix) for prefix in port.prefixes]
    for address in node.facts.addresses:
        if not prefixes or any(ip_address(address) in prefix for prefix in prefixes):
            return address
    return ""


def _after(node: SurveyedNode, nodes: Sequence[SurveyedNode]) -> Sequence[SurveyedNode]:
    """Return the other nodes, beginning with the next one, so that all get a share of the work."""
    position = nodes.index(node)
    return (*nodes[position + 1 :], *nodes[:position])


def _outside_client(
    entry: SurveyedNode, port: PublishedPortFacts, nodes: Sequence[SurveyedNode]
) -> SurveyedNode | str:
    """Return another node that may use a node's port, or the reason why there is none."""
    if len(nodes) == 1:
        return "only one node takes part in the test"
    address = ip_address(entry.address)
    if address.version != 4:
        return "the nodes have IPv6 addresses"
    if port.prefixes and not any(address in ip_network(prefix) for prefix in port.prefixes):
        return "they are not published at the nodes' own addresses"
    if port.protocol == "udp" and entry.address not in entry.facts.addresses:
        return "NAT could lead a UDP packet to another machine"
    clients = allowlists.parse_lenient(port.clients)
    admitted = (
        it for it in _after(entry, nodes) if allowlists.admits(clients, ip_address(it.address))
    )
    return next(admitted, "their allowlists admit no other node")


def _not_from_outside(service: str, reason: str) -> Result:
    subject = Subject(Topic.PUBLISHED, service, "", f"outside {reason}")
    return untested(subject, "the ports of {} from outside their node", reason)


def _ingress_router(node: SurveyedNode) -> Hop:
    return router_hop(node.id, node.name, node.facts.ingress_id, "ingress")


def plan_ports(task: SurveyedTask, nodes: Sequence[SurveyedNode]) -> Iterator[Planned]:
    """Yield packets to this very task, through each of its published ports."""
    facts = task.facts
    if facts.port_count > len(facts.ports):
        subject = Subject(Topic.PUBLISHED, facts.service, "", "sample")
        yield untested(subject, f"all but {len(facts.ports)} ports of {{}}", "there are too many")
    for port in facts.ports:
        subject = Subject(
            Topic.PUBLISHED, facts.service, facts.id, f"{port.published}/{port.protocol}"
        )
        if result := _without_packet(task, port, subject):
            yield result
        elif port.in_mesh:
            yield from _through_mesh(task, port, subject, nodes)
        else:
            yield from _to_host_port(task, port, subject, nodes)


def _without_packet(
    task: SurveyedTask, port: PublishedPortFacts, subject: Subject
) -> Result | None:
    """Return the result for a port to which no packet can be sent."""
    title = _title(task.facts.service, port)
    if not port.published:
        return untested(subject, "the ports of {}", "the engine has not said which they are")
    if port.protocol == "tcp" or (port.protocol == "udp" and task.facts.may_route):
        return None
    listeners = task.facts.listeners
    if not any((it.protocol, it.port) == (port.protocol, port.target) for it in listeners):
        ending = no_server(task.hop, listeners, port.protocol, port.target)
        return judge_ending(subject, title, ending, task)
    if port.protocol == "sctp":
        return untested(subject, "{}", "there are no test packets for SCTP", title)
    return None


def _through_mesh(
    task: SurveyedTask, port: PublishedPortFacts, subject: Subject, nodes: Sequence[SurveyedNode]
) -> Iterator[Planned]:
    """Yield a packet that a node sends to its own port, and that its router steers to the task."""
    endpoint = next(_serving_endpoints(task, is_ingress=True), None)
    if endpoint is None:  # Another test reports that the task is no backend.
        return
    if any(":" in address for address in endpoint.addresses):
        yield untested(
            subject._replace(detail="IPv6"), "the ports of {} with IPv6", "the tests use IPv4"
        )
    candidates = (*_after(task.node, nodes), task.node)
    entry = next((it for it in candidates if it.facts.ingress_id and _own_address(it, port)), None)
    if entry is None:
        yield untested(subject, "{}", "no node has it", _title(task.facts.service, port))
        return
    router = _ingress_router(entry)
    watched: tuple[Hop, ...] = (router,)
    if _needs_guard(task, port.protocol):
        watched += (entry.host, task.hop)
    backend = Packet(protocol=port.protocol, address=endpoint.addresses[0], port=port.target)
    yield Probe(
        subject=subject,
        title=_title(task.facts.service, port),
        journey=Journey(
            packet=Packet(
                protocol=port.protocol, address=_own_address(entry, port), port=port.published
            ),
            path=_path(entry.host, router, _ingress_router(task.node), task.hop),
            ends=(task.hop,),
            watched=watched,
            steering=(router, backend),
        ),
        tasks={task.hop: task},
        entry=entry,
        balancer=router,
    )


def _to_host_port(
    task: SurveyedTask, port: PublishedPortFacts, subject: Subject, nodes: Sequence[SurveyedNode]
) -> Iterator[Planned]:
    """Yield a packet from the task's own node, and one from another node."""
    node = task.node
    title = _title(task.facts.service, port)
    own_address = _own_address(node, port)
    if not own_address:
        yield untested(subject, "{}", "its node has no IPv4 address for it", title)
        return
    senders = [(node, own_address)]
    client = _outside_client(node, port, nodes)
    if isinstance(client, str):
        yield _not_from_outside(task.facts.service, client)
    else:
        senders.append((client, node.address))
    for sender, address in senders:
        yield Probe(
            subject=subject._replace(detail=f"{subject.detail} from {sender.id}"),
            title=title,
            journey=Journey(
                packet=Packet(protocol=port.protocol, address=address, port=port.published),
                path=_path(sender.host, node.host, task.hop),
                ends=(task.hop,),
                watched=_path(node.host, task.hop) if _needs_guard(task, port.protocol) else (),
            ),
            tasks={task.hop: task},
            entry=node,
        )


class Entrance(NamedTuple):
    """A port of the routing mesh on one node, and the tasks behind it."""

    node: SurveyedNode
    port: PublishedPortFacts
    tasks: Sequence[SurveyedTask]

    @property
    def subject(self) -> Subject:
        detail = f"{self.port.published}/{self.port.protocol} on {self.node.id}"
        return Subject(Topic.PUBLISHED, self.tasks[0].facts.service, "", detail)


def entrances(tasks: Iterable[SurveyedTask], nodes: Sequence[SurveyedNode]) -> list[Entrance]:
    """Return each TCP and UDP port of the routing mesh on each node that should have it."""
    backends: dict[PublishedPortFacts, list[SurveyedTask]] = defaultdict(list)
    for task in tasks:
        if any(_serving_endpoints(task, is_ingress=True)):
            for port in task.facts.ports:
                if port.in_mesh and port.published and port.protocol != "sctp":
                    backends[port].append(task)
    pairs = itertools.product(backends, nodes)
    return [
        Entrance(node, port, backends[port]) for port, node in pairs if _own_address(node, port)
    ]


def plan_entrance(entrance: Entrance, nodes: Sequence[SurveyedNode]) -> Iterator[Planned]:
    """Yield a packet to a node's port, from another node if possible, for any backend."""
    entry, port, tasks = entrance
    service = tasks[0].facts.service
    sender, address = entry, _own_address(entry, port)
    client = _outside_client(entry, port, nodes)
    if isinstance(client, str):
        yield _not_from_outside(service, client)
    else:
        sender, address = client, entry.address
    balancer = (_ingress_router(entry),) if entry.facts.ingress_id else ()
    path = _path(sender.host, entry.host, *balancer)
    by_hop = {task.hop: task for task in tasks}
    packet = Packet(protocol=port.protocol, address=address, port=port.published)
    if any(_needs_guard(task, port.protocol) for task in tasks):
        # The load balancer could choose a task that is not watched.
        hold = next(iter(balancer), None)
        journey = Journey(packet=packet, path=path, watched=(entry.host, *balancer), hold=hold)
    else:
        path = _path(*path, *(_ingress_router(task.node) for task in tasks), *by_hop)
        journey = Journey(packet=packet, path=path, ends=tuple(by_hop), watched=balancer)
    yield Probe(
        subject=entrance.subject,
        title=_title(service, port),
        journey=journey,
        tasks=by_hop,
        entry=entry,
        balancer=next(iter(balancer), None),
    )
