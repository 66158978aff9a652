"""Traces the path between two containers by querying the nodes along it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from swarm.client import Client
from swarm.contract import SHORT_ID
from swarm.reports.facts import (
    INGRESS_MODE,
    ConnectionFacts,
    ConnectQuestion,
    EndpointFacts,
    FindQuestion,
    PathFacts,
    PathQuestion,
    PolicyFacts,
    PolicyQuestion,
    ProbeFacts,
    ProbeQuestion,
    Question,
    Target,
)
from swarm.reports.packets import Packet, Reply
from swarmctl.diagnose.check import Check, failed, first_failure, passed
from swarmctl.diagnose.nodes import Answer, Nodes
from swarmctl.diagnose.paths import delivery, foreign_paths
from swarmctl.diagnose.paths.addressing import explain
from swarmctl.diagnose.paths.allowlists import explain_refusal, explain_unknown_source, from_outside
from swarmctl.diagnose.paths.follow import follow
from swarmctl.diagnose.paths.foreign import judge_unreachable
from swarmctl.diagnose.paths.names import (
    Located,
    Names,
    choose_sources,
    describe,
    explain_absence,
    is_same_endpoint,
    judge_source,
    judge_target,
)
from swarmctl.diagnose.paths.packets import Cause, Journey, container_hop, find_ending, router_hop
from swarmctl.diagnose.paths.path import (
    Path,
    judge_network,
    judge_outside,
    judge_path,
    judge_tunnel,
)
from swarmctl.diagnose.paths.policy import judge_ingress, judge_outbound, judge_policy
from swarmctl.diagnose.validation import is_address

MAX_TASKS: Final = 16
"""Maximum number of a service's tasks that one trace tests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """The result of a trace, with one check for each hop in path order."""

    source: str
    target: str
    port: int = 0
    hops: tuple[Check, ...]

    @property
    def failure(self) -> Check | None:
        """The first hop that does not work."""
        return first_failure(self.hops)


def trace(
    client: Client,
    source: str,
    target: str,
    port: int = 0,
    *,
    progress: Callable[[str], None] = lambda _: None,
) -> Trace:
    """Follow the path from a container to a container, service, name or address.

    Args:
        client: a client of the local daemon. On a worker, only this node is queried.
        source: a container's name, ID or address, or the address of a published port's client.
        target: a container, a service, or an external host name or address.
        port: the TCP port that must accept connections, or 0 to test none.
        progress: called with a description before each step.
    """
    progress(f"Looking for {source} and {target}")
    nodes = Nodes(client)
    names = _find(client, nodes, source, target)
    hops = [judge_source(names)]
    if first_failure(hops) is None:
        names = replace(names, resolved=_resolve(nodes, names))
        if not names.targets and names.resolved and names.resolved.addresses:
            # The target may be another form of a container's name, such as NAME.NETWORK.
            by_address = _find(client, nodes, source, names.resolved.addresses[0])
            if by_address.targets:
                names = by_address
        routed = [] if names.targets else _follow_delivery(client, nodes, names, port)
        if not names.targets and not routed:
            routed = _follow_foreign(client, nodes, names, port)
        if routed:
            hops += routed
        elif not names.targets and _is_outside(names):
            hops += _try_outside(nodes, names, port)
        else:
            hops.append(judge_target(names))
            if first_failure(hops) is None:
                hops += _follow(nodes, names, port, progress)
                hops += foreign_paths.judge_ends(nodes, names, hops)
    if len(hops) == 2 and not nodes.limit:  # the target was not found, or is outside
        services = client.services()
        refusal = explain_refusal(hops[1], names, port, services, nodes.all)
        hops[1] = explain(refusal, names, port, services)
    elif is_address(source) and not names.sources and not nodes.limit:
        outside = from_outside(names, port, client.services(), nodes.all)
        hops = outside or [explain_unknown_source(hops[0], names, port)]
        hops = foreign_paths.judge_source_address(nodes, source) or hops
    return Trace(source=source, target=target, port=port, hops=tuple(hops))


# Names


def _find(client: Client, nodes: Nodes, source: str, target: str) -> Names:
    question = Question(find=FindQuestion(references=(source, target)))
    answers = list(nodes.ask(question))
    matches = _locate(nodes, answers)
    services = {}
    attachable = {}
    if not nodes.limit:
        missing = {source, target} - {located.endpoint.reference for located in matches}
        for service in client.services() if missing else ():
            if (name := service.spec.annotations.name) in missing:
                services[name] = explain_absence(client.tasks(service_ids=[service.id]))
        attachable = {network.id: network.spec.attachable for network in client.networks()}
    return Names(
        source=source,
        target=target,
        sources=choose_sources(source, [it for it in matches if it.endpoint.reference == source]),
        targets=[located for located in matches if located.endpoint.reference == target],
        silent=_errors(answers),
        limit=nodes.limit,
        attachable=attachable,
        services=services,
    )


def _errors(answers: Iterable[Answer]) -> dict[str, str]:
    """Return the errors of the nodes that were queried but failed to answer, by host name."""
    return {answer.node: answer.error for answer in answers if answer.error and not answer.unasked}


def _locate(nodes: Nodes, answers: Iterable[Answer]) -> list[Located]:
    """Collect the endpoints from the nodes' answers, using gossip for nodes that gave none."""
    own: dict[tuple[str, str], Located] = {}
    gossiped: dict[tuple[str, str], Located] = {}
    hosts = {node.status.addr: node.id for node in nodes.all}
    for answer in answers:
        for endpoint in answer.facts.endpoints:
            key = endpoint.reference, endpoint.endpoint_id or endpoint.container_id
            if endpoint.remote:
                node_id = hosts.get(endpoint.vtep, "")
                name = nodes.name(node_id) if node_id else endpoint.vtep
                gossiped[key] = Located(node=name, node_id=node_id, endpoint=endpoint)
            else:
                own[key] = Located(node=answer.node, node_id=answer.node_id, endpoint=endpoint)
    answered = {answer.node_id for answer in answers if not answer.error}
    endpoints = list(own.values())
    for key, located in gossiped.items():
        if key not in own and located.node_id not in answered:
            endpoints.append(located)
    return endpoints


def _resolve(nodes: Nodes, names: Names) -> ConnectionFacts | None:
    """Resolve the target from the source container. Return None for an address or ID prefix."""
    target = names.target
    is_id = any(located.endpoint.container_id.startswith(target) for located in names.targets)
    if is_address(target) or (is_id and len(target) != SHORT_ID):
        return None
    return _ask_source(nodes, names.sources[0], Target(protocol="dns", host=target))[0]


def _is_outside(names: Names) -> bool:
    return is_address(names.target) or bool(names.resolved and names.resolved.addresses)


def _try_outside(nodes: Nodes, names: Names, port: int) -> Iterator[Check]:
    source = names.sources[0]
    address = names.target
    if names.resolved and names.resolved.addresses:
        address = names.resolved.addresses[0]
    policy = _ask_policy(nodes, source, address, port)
    protocol = "tcp" if port else "icmp"
    target = Target(protocol=protocol, host=names.target, port=port)

    def attempt() -> ConnectionFacts:
        return _ask_source(nodes, source, target)[0] or ConnectionFacts(error="not tested")

    if policy is not None and policy.mode == INGRESS_MODE:
        outcome = None if policy.outbound else attempt()
        yield judge_ingress(policy, address, outcome)
        return
    if policy is not None and policy.outbound:
        yield judge_outbound(policy, address, port, names.target)
        if not policy.rule:
            return
    yield judge_outside(names, attempt())


# Groups, floating addresses and gateways


def _follow_delivery(client: Client, nodes: Nodes, names: Names, port: int) -> list[Check]:
    """Trace a multicast, broadcast, floating or gateway-routed address. Others give no hops."""
    address = _target_address(names)
    if not address:
        return []
    sources = (source for source in names.sources if source.endpoint.endpoint_id)
    chosen = delivery.choose((source, _ask_path(nodes, source, address)) for source in sources)
    if chosen is None:
        return []
    source, facts, route = chosen
    if not (route.routed or route.scope):  # A gateway container uses its own routes.
        return []
    hops = list(delivery.judge_delivery(source, facts, route))
    if not is_address(route.holder) or first_failure(hops):
        return hops
    pairs = _find(client, nodes, names.source, route.holder).pairs
    if pairs:
        _, holder = pairs[0]
        hops.append(passed("name", describe(holder)))
        path = _collect(nodes, source, holder, 0)
        skipped = {"process"}
        if path.policy and not path.ping:
            skipped.add("container")
        hops += (hop for hop in judge_path(replace(path, policy=None)) if hop.name not in skipped)
        hops += delivery.judge_holder(holder, route, _ask_path(nodes, holder, address))
    policy = _ask_policy(nodes, source, address, port)
    if policy is not None:
        verdict = judge_policy(policy, source.endpoint.network, port)
        hops.append(verdict)
        if first_failure([verdict]) or not (port or policy.ping):
            return hops
    protocol = "tcp" if port else "icmp"
    target = Target(protocol=protocol, host=address, port=port)
    tried = _ask_source(nodes, source, target)[0] or ConnectionFacts(error="not tested")
    return [*hops, delivery.judge_destination(address, port, route, tried)]


def _follow_foreign(client: Client, nodes: Nodes, names: Names, port: int) -> list[Check]:
    """Trace an address that a container has added, or that the source routes through one."""
    address = _target_address(names)
    if nodes.is_docker_engine(names.sources[0].node_id) and not _is_virtual(client, address):
        return foreign_paths.judge_from_docker_node(names.sources, client.networks(), address)
    foreign = foreign_paths.find_path(nodes, names.sources, address) if address else None
    if foreign is None:
        return []
    if not foreign.is_bridged:
        return [judge_unreachable(foreign.reports)]
    hops = foreign.hops
    pairs = _find(client, nodes, names.source, foreign.holder).pairs if foreign.holder else []
    for source, holder in pairs:
        if source.endpoint.network_id == foreign.source.endpoint.network_id:
            hops.append(passed("name", describe(holder)))
            start = _with_version_first(source, foreign.holder)
            path = _collect(nodes, start, _with_version_first(holder, foreign.holder), 0)
            hops += (hop for hop in judge_path(path) if hop.name != "process")
            break
    target = Target(protocol="tcp" if port else "icmp", host=address, port=port)
    tried = _ask_source(nodes, foreign.source, target)[0] or ConnectionFacts(error="not tested")
    return [*hops, foreign.judge_destination(address, port, tried)]


def _is_virtual(client: Client, address: str) -> bool:
    endpoints = (service.endpoint for service in client.services() if service.endpoint)
    vips = (vip.addr for endpoint in endpoints for vip in endpoint.virtual_ips)
    return any(vip.partition("/")[0] == address for vip in vips)


def _target_address(names: Names) -> str:
    """Return the address that the target is or resolves to, or "" if there is none."""
    address = next(iter(names.resolved.addresses), "") if names.resolved else names.target
    return address if is_address(address) else ""


def _ask_path(nodes: Nodes, located: Located, address: str) -> PathFacts | None:
    question = PathQuestion(endpoint_id=located.endpoint.endpoint_id, address=address)
    (answer,) = _ask(nodes, located, Question(path=question))
    return answer.facts.path


# The path


def _follow(
    nodes: Nodes, names: Names, port: int, progress: Callable[[str], None]
) -> tuple[Check, ...]:
    """Trace the path to each target, and return the hops of the first path that fails.

    If all paths work, return the hops of the first one.
    """
    source, _ = names.pairs[0]
    targets = [target for start, target in names.pairs if start == source]
    source = _with_version_first(source, names.target)
    first: tuple[Check, ...] = ()
    for target in targets[:MAX_TASKS]:
        progress(f"Testing the path from {source.node} to {target.node}")
        path = _collect(nodes, source, _with_version_first(target, names.target), port)
        hops = tuple(judge_path(path))
        first = first or hops
        if first_failure(hops) is not None:
            return _with_ending(nodes, path, hops)
    return first


def _with_ending(nodes: Nodes, path: Path, hops: tuple[Check, ...]) -> tuple[Check, ...]:
    """If all hops look right but the target does not answer, add where the packets end."""
    failure = first_failure(hops)
    ends = path.source, path.target
    if failure is None or failure.fault != "no-answer" or any(end.endpoint.remote for end in ends):
        return hops
    if is_same_endpoint(*ends):  # The packets never leave the container.
        return hops
    sender, receiver = (
        container_hop(it.node_id, it.node, it.endpoint.container_id, it.endpoint.container)
        for it in ends
    )
    routers = (
        router_hop(it.node_id, it.node, it.endpoint.network_id, it.endpoint.network) for it in ends
    )
    is_ping = failure.name != "process"
    packet = Packet(
        container_id=path.source.endpoint.container_id,
        protocol="icmp" if is_ping else "tcp",
        address=path.target.endpoint.addresses[0],
        port=0 if is_ping else path.port,
    )
    journey = Journey(
        packet=packet, path=(sender, *dict.fromkeys(routers), receiver), ends=(receiver,)
    )
    (outcome,) = follow(nodes, [journey], is_thorough=True)
    if outcome.untested or outcome.blind_spot or outcome.answer.reply == Reply.ACCEPTED:
        return hops
    ending = find_ending(outcome, path.target.endpoint.listeners)
    has_cause = ending.cause not in {Cause.IN_TRANSIT, Cause.UNKNOWN}
    explained = (
        replace(hop, fix=ending.fix, commands=ending.commands)
        if hop is failure and has_cause
        else hop
        for hop in hops
    )
    last = failed("packets", ending.text, ending.fix, ending.fault)
    return (*explained, last.with_commands(*ending.commands))


def find_cause(
    nodes: Nodes,
    pair: tuple[str, str],
    ends: tuple[Located, Located] | None,
    tunnels: Mapping[tuple[str, str], ProbeFacts],
) -> Check | None:
    """Return the first broken hop between two nodes, without sending a packet to a container.

    Args:
        nodes: the cluster.
        pair: the host names of the source's and the target's node.
        ends: the endpoints. Without them, only the tunnel is examined.
        tunnels: the results of earlier probes, by source and target.
    """
    source, target = ends or (Located(node=node, endpoint=EndpointFacts()) for node in pair)
    path = Path(
        source=source,
        target=target,
        probe=tunnels.get(pair),
        probe_back=tunnels.get((pair[1], pair[0])),
    )
    if ends is None:
        return first_failure(judge_tunnel(path))
    there = _ask_path(nodes, source, target.endpoint.addresses[0])
    back = _ask_path(nodes, target, source.endpoint.addresses[0])
    return first_failure(judge_network(replace(path, there=there, back=back)))


def _with_version_first(located: Located, target: str) -> Located:
    """Put an endpoint's IPv6 addresses first if the target is an IPv6 address.

    The trace uses the first address, and routes and rules differ between the IP versions.
    """
    if ":" not in target:
        return located

    def ordered(addresses: Iterable[str]) -> tuple[str, ...]:
        return tuple(sorted(addresses, key=lambda address: ":" not in address))

    old = located.endpoint
    new = replace(old, addresses=ordered(old.addresses), virtual_ips=ordered(old.virtual_ips))
    return replace(located, endpoint=new)


def _collect(nodes: Nodes, source: Located, target: Located, port: int) -> Path:
    """Query the nodes at both ends of a path.

    Pings that the policy does not allow are skipped, because they would be recorded as flows.
    """
    sender = source.endpoint
    receiver = target.endpoint
    address = receiver.addresses[0]
    policy = _ask_policy(nodes, source, address, port)
    tests = {}
    if policy is None or policy.ping:
        tests["ping"] = Target(protocol="icmp", host=address)
        tests["full_ping"] = Target(protocol="icmp", host=address, full_size=True)
        if receiver.virtual_ips:
            tests["virtual"] = Target(protocol="icmp", host=receiver.virtual_ips[0])
    if port:
        tests["connection"] = Target(protocol="tcp", host=address, port=port)
    targets = tests.values()
    questions = [
        (source, Question(path=PathQuestion(endpoint_id=sender.endpoint_id, address=address))),
        (
            source,
            Question(
                connect=ConnectQuestion(endpoint_id=sender.endpoint_id, targets=tuple(targets))
            ),
        ),
        (
            target,
            Question(
                path=PathQuestion(endpoint_id=receiver.endpoint_id, address=sender.addresses[0])
            ),
        ),
    ]
    if source.node != target.node:
        questions += [
            (source, Question(probe=ProbeQuestion(vteps=(receiver.vtep,)))),
            (target, Question(probe=ProbeQuestion(vteps=(sender.vtep,)))),
        ]
    calls = [_ask(nodes, located, question) for located, question in questions]
    answers: list[Answer] = []
    for call in calls:
        answers.extend(call)
    there, connections, back, *probes = answers
    results = dict(zip(tests, connections.connections(len(tests)), strict=True))
    probe = probe_back = None
    if probes:
        probe, probe_back = map(_first_probe, probes)
    engines = frozenset(end.node for end in (source, target) if nodes.is_docker_engine(end.node_id))
    return Path(
        source=source,
        target=target,
        port=port,
        errors=_errors(answers),
        unasked={answer.node: answer.error for answer in answers if answer.unasked},
        engines=engines,
        there=there.facts.path,
        back=back.facts.path,
        probe=probe,
        probe_back=probe_back,
        policy=policy,
        ping=results.get("ping"),
        full_ping=results.get("full_ping"),
        virtual=results.get("virtual"),
        connection=results.get("connection"),
    )


def _ask(nodes: Nodes, located: Located, question: Question) -> Iterator[Answer]:
    if located.node_id:
        return nodes.ask(question, located.node_id)
    error = f"this node cannot query it: {nodes.limit}" if nodes.limit else "its node is not known"
    return iter([Answer(node_id="", node=located.node, error=error, unasked=True)])


def _ask_source(
    nodes: Nodes, source: Located, *targets: Target
) -> Sequence[ConnectionFacts | None]:
    question = ConnectQuestion(endpoint_id=source.endpoint.endpoint_id, targets=targets)
    (answer,) = _ask(nodes, source, Question(connect=question))
    return answer.connections(len(targets))


def _ask_policy(nodes: Nodes, source: Located, address: str, port: int) -> PolicyFacts | None:
    """Query the source's node for the policy on a connection. Return None if it reports none."""
    question = PolicyQuestion(endpoint_id=source.endpoint.endpoint_id, address=address, port=port)
    (answer,) = _ask(nodes, source, Question(policy=question))
    return answer.facts.policy


def _first_probe(answer: Answer) -> ProbeFacts | None:
    return next(iter(answer.facts.probes), None)
