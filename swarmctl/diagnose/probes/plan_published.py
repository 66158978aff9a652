"""Chooses the packets that test published ports. This module does no I/O."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from swarm.reports.facts import PublishedPortFacts
from swarm.reports.packets import Packet
from swarm.settings import allowlists
from swarmctl.diagnose.paths.packets import (
    Cause,
    Hop,
    Journey,
    judge_listeners,
    router_hop,
)
from swarmctl.diagnose.probes.model import (
    Probe,
    Result,
    Subject,
    SurveyedNode,
    SurveyedTask,
    Topic,
    untested,
)
from swarmctl.diagnose.probes.plan import Planned, needs_guard, path_of, serving_endpoints
from swarmctl.diagnose.probes.servers import port_title
from swarmctl.diagnose.probes.verdicts import judge_ending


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
    title = port_title(task.facts.service, port)
    if not port.published:
        return untested(subject, "the ports of {}", "the engine has not said which they are")
    if port.protocol == "tcp" or (port.protocol == "udp" and task.facts.may_route):
        return None
    ending = judge_listeners(task.hop, task.facts.listeners, port.protocol, "0.0.0.0", port.target)
    if ending is not None and ending.cause is Cause.NO_SERVER:
        return judge_ending(subject, title, ending, task)
    if port.protocol == "sctp":
        return untested(subject, "{}", "there are no test packets for SCTP", title)
    return None


def _through_mesh(
    task: SurveyedTask, port: PublishedPortFacts, subject: Subject, nodes: Sequence[SurveyedNode]
) -> Iterator[Planned]:
    """Yield a packet that a node sends to its own port, and that its router steers to the task."""
    endpoint = next(serving_endpoints(task, is_ingress=True), None)
    if endpoint is None:  # Another test reports that the task is no backend.
        return
    if any(":" in address for address in endpoint.addresses):
        yield untested(
            subject._replace(detail="IPv6"), "the ports of {} with IPv6", "the tests use IPv4"
        )
    candidates = (*_after(task.node, nodes), task.node)
    entry = next((it for it in candidates if it.facts.ingress_id and _own_address(it, port)), None)
    if entry is None:
        yield untested(subject, "{}", "no node has it", port_title(task.facts.service, port))
        return
    router = _ingress_router(entry)
    watched: tuple[Hop, ...] = (router,)
    if needs_guard(task, port.protocol):
        watched += (entry.host, task.hop)
    backend = Packet(protocol=port.protocol, address=endpoint.addresses[0], port=port.target)
    yield Probe(
        subject=subject,
        title=port_title(task.facts.service, port),
        journey=Journey(
            packet=Packet(
                protocol=port.protocol, address=_own_address(entry, port), port=port.published
            ),
            path=path_of(entry.host, router, _ingress_router(task.node), task.hop),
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
    title = port_title(task.facts.service, port)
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
                path=path_of(sender.host, node.host, task.hop),
                ends=(task.hop,),
                watched=path_of(node.host, task.hop) if needs_guard(task, port.protocol) else (),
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
        if any(serving_endpoints(task, is_ingress=True)):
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
    path = path_of(sender.host, entry.host, *balancer)
    by_hop = {task.hop: task for task in tasks}
    packet = Packet(protocol=port.protocol, address=address, port=port.published)
    if any(needs_guard(task, port.protocol) for task in tasks):
        # The load balancer could choose a task that is not watched.
        hold = next(iter(balancer), None)
        journey = Journey(packet=packet, path=path, watched=(entry.host, *balancer), hold=hold)
    else:
        path = path_of(*path, *(_ingress_router(task.node) for task in tasks), *by_hop)
        journey = Journey(packet=packet, path=path, ends=tuple(by_hop), watched=balancer)
    yield Probe(
        subject=entrance.subject,
        title=port_title(service, port),
        journey=journey,
        tasks=by_hop,
        entry=entry,
        balancer=next(iter(balancer), None),
    )
