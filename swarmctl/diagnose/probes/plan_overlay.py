"""Chooses the packets that test the tasks on their networks. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from enum import Enum, auto
from typing import Final

from swarm.reports.facts import BackendState, EndpointFacts
from swarm.reports.packets import Packet
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.listeners import accepts
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.packets import (
    Hop,
    Journey,
    container_hop,
)
from swarmctl.diagnose.probes.model import (
    Client,
    Clients,
    Probe,
    Result,
    Server,
    Subject,
    SurveyedTask,
    Topic,
    untested,
)
from swarmctl.diagnose.probes.plan import Planned, needs_guard, path_of, serving_endpoints
from swarmctl.diagnose.probes.servers import has_fixed_port
from swarmctl.text import listed

MAX_PORTS: Final = 4
"""Maximum number of ports at which each of a task's overlay addresses is tested."""


class Coverage(Enum):
    """What each node with a client tests, beyond the one test that every server gets."""

    SERVICE = auto()
    """One task of each service."""
    NODES = auto()
    """One task of each service on each node, and the virtual address."""
    ALL = auto()
    """Everything. A retest picks its subjects from these."""


def servers_of(task: SurveyedTask) -> Iterator[Server]:
    """Yield a task's overlay addresses with the ports that it listens on, or else with ICMP."""
    for endpoint in serving_endpoints(task, is_ingress=False):
        for address in endpoint.addresses:
            for protocol, port in sorted(_ports_at(task, address))[:MAX_PORTS] or [("icmp", 0)]:
                yield Server(task, endpoint, address, protocol, port)


def _ports_at(task: SurveyedTask, address: str) -> set[tuple[str, int]]:
    return {
        (sock.protocol, sock.port)
        for sock in task.facts.listeners
        if _is_server(task, sock.protocol, sock.port) and accepts(sock, address)
    }


def _is_server(task: SurveyedTask, protocol: str, port: int) -> bool:
    """Return whether a socket is a server's. A UDP socket with an ephemeral port is a client's."""
    return protocol == "tcp" or (protocol == "udp" and has_fixed_port(task.facts, protocol, port))


def plan_overlay(clients: Clients, coverage: Coverage) -> Iterator[Planned]:
    """Yield the tests of the servers, and of their services' virtual addresses."""
    groups: dict[tuple[str, str, bool], list[Server]] = defaultdict(list)
    for server in clients.offers:
        is_ipv6 = ":" in server.address
        groups[server.task.facts.service, server.endpoint.network_id, is_ipv6].append(server)
    for servers in groups.values():
        yield from _to_tasks(servers, clients, coverage)
        yield from _to_virtual_address(servers, clients, coverage)
    yield from _without_client(clients)


def _to_tasks(servers: Sequence[Server], clients: Clients, coverage: Coverage) -> Iterator[Planned]:
    """Yield the tests of one service's servers, which share a network and an IP version."""
    best = [(server, client) for server in servers for client in clients.admitted(server)[:1]]
    others = [(server, client) for server in servers for client in clients.admitted(server)[1:]]
    covered = set()
    for position, (server, client) in enumerate(best + others):
        path = client.node.id, server.task.node.id if coverage is Coverage.NODES else ""
        if position < len(best) or path not in covered or coverage is Coverage.ALL:
            yield _to_task(server, client)
        covered.add(path)
    # A policy also refuses a server of which its node has not heard.
    by_task = {
        (server.task, offer.node.id): (server, offer)
        for server in servers
        for offer in clients.offers[server]
        if offer.facts.endpoint is not None or offer.facts.has_policy
    }
    for server, client in by_task.values():
        yield from _judge_announcement(server, client)


def _to_virtual_address(
    servers: Sequence[Server], clients: Clients, coverage: Coverage
) -> Iterator[Probe]:
    """Yield packets to the virtual address of these servers, at a port that all of them have."""
    replicas = {server.task.hop: server for server in servers}.values()
    shared = set.intersection(*(_ports_at(replica.task, replica.address) for replica in replicas))
    senders = set()
    for server in sorted(servers, key=lambda server: not _is_shared_tcp(server, shared)):
        for client in clients.admitted(server):
            sender = "" if coverage is Coverage.SERVICE else client.node.id
            if sender not in senders and (probe := _to_service(server, client, replicas, shared)):
                senders.add(sender)
                yield probe


def _is_shared_tcp(server: Server, shared: Collection[tuple[str, int]]) -> bool:
    return server.protocol == "tcp" and (server.protocol, server.port) in shared


def _without_client(clients: Clients) -> Iterator[Result]:
    """Yield a result for each task and network that some or all clients have left untested."""
    places: dict[tuple[SurveyedTask, str], list[Server]] = defaultdict(list)
    for server in clients.offers:
        places[server.task, server.endpoint.network].append(server)
    for (task, network), servers in places.items():
        service = task.facts.service
        subject = Subject(Topic.OVERLAY, service, task.facts.id, f"{network} client")
        title = f"{service} on {network}"
        if clients.silent:
            what = f"{{}} from {listed(clients.silent)}"
            yield untested(subject, what, "the query for clients there has failed", title)
        elif any(map(clients.admitted, servers)) or all(not server.port for server in servers):
            continue
        elif any(clients.offers[server] for server in servers):
            yield untested(subject, "{}", "policies admit no running container to its ports", title)
        elif clients.is_partial:
            yield untested(subject, "{}", "the nodes that take part have no client there", title)
        else:
            yield untested(subject, "{}", "no other container was found there", title)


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
        subject=Subject(
            Topic.OVERLAY, task.facts.service, task.facts.id, _where(server), client.node.id
        ),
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
        subject=Subject(
            Topic.TASKS, task.facts.service, task.facts.id, f"{network} backend", client.node.id
        ),
        status=Status.FAILED,
        title=f"{task} (network {network})",
        text=f"{client.node.name} lacks these running tasks as backends: {{}}",
        fix=f"nodes learn of backends by gossip; see 'swarm gossip' on {client.node.name}",
        fault="stale",
    )


def _to_service(
    server: Server,
    client: Client,
    replicas: Collection[Server],
    shared: Collection[tuple[str, int]],
) -> Probe | None:
    """Return a packet to a service's virtual address, if there is a harmless one."""
    facts = server.task.facts
    start, source = _client_hop(client)
    is_ipv6 = ":" in server.address
    address = next((it for it in server.endpoint.virtual_ips if (":" in it) == is_ipv6), "")
    # The load balancer could choose a task that is not watched, or the client itself.
    if not address or facts.may_route or source.service == facts.service:
        return None
    protocol, port = ("tcp", server.port) if _is_shared_tcp(server, shared) else ("icmp", 0)
    if server.protocol == "icmp" or (protocol == "icmp" and client.facts.has_policy):
        return None
    tasks = {it.task.hop: it.task for it in replicas}
    remote = (task.node.router(server.endpoint) for task in tasks.values())
    routers = path_of(client.node.router(source), *remote)
    network = server.endpoint.network
    return Probe(
        subject=Subject(Topic.OVERLAY, facts.service, "", f"{network} {address}", client.node.id),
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
