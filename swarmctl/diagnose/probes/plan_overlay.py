"""Chooses the packets that test the tasks on their networks. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from swarm.reports.facts import BackendState, EndpointFacts
from swarm.reports.packets import Packet
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.packets import (
    Hop,
    Journey,
    accepts,
    container_hop,
)
from swarmctl.diagnose.probes.model import (
    Client,
    Probe,
    Result,
    Server,
    Subject,
    SurveyedTask,
    Topic,
    untested,
)
from swarmctl.diagnose.probes.plan import Planned, needs_guard, path_of, serving_endpoints

MAX_PORTS: Final = 4
"""Maximum number of ports at which each of a task's overlay addresses is tested."""

EPHEMERAL_PORTS: Final = range(32768, 61000)
"""UDP sockets with these ports usually belong to clients."""


def servers_of(task: SurveyedTask) -> Iterator[Server]:
    """Yield a task's overlay addresses with the ports that it listens on, or else with ICMP."""
    for endpoint in serving_endpoints(task, is_ingress=False):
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
    routers = path_of(client.node.router(source), task.node.router(server.endpoint))
    watched = routers if client.facts.has_policy else ()
    if needs_guard(task, server.protocol):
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
    routers = path_of(client.node.router(source), *remote)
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
