"""Traces the path between two containers by querying the nodes along it."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from swarm.client import Client
from swarm.reports.facts import (
    INGRESS_MODE,
    ConnectionFacts,
    ConnectQuestion,
    EndpointFacts,
    Facts,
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
from swarmctl.diagnose import delivery
from swarmctl.diagnose.addressing import explain
from swarmctl.diagnose.allowlists import explain_refusal, explain_unknown_source, from_outside
from swarmctl.diagnose.check import Check, first_failure, passed
from swarmctl.diagnose.names import Located, Names, describe, judge_source, judge_target
from swarmctl.diagnose.nodes import Answer, Nodes
from swarmctl.diagnose.path import Path, judge_outside, judge_path
from swarmctl.diagnose.policy import judge_ingress, judge_outbound, judge_policy

MAX_TASKS: Final = 16
"""Maximum number of a service's tasks that one trace tests."""

SHORT_ID: Final = 12
"""Length of a short container ID, which is also a DNS name of the container."""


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
            found = _find(client, nodes, source, names.resolved.addresses[0])
            names = found if found.targets else names
        if not names.targets and (routed := _follow_delivery(client, nodes, names, port)):
            hops += routed
        elif not names.targets and _is_outside(names):
            hops += _try_outside(nodes, names, port)
        else:
            hops.append(judge_target(names))
            if first_failure(hops) is None:
                hops += _follow(nodes, names, port, progress)
    if len(hops) == 2 and not nodes.limit:  # the target was not found, or is outside
        services = client.services()
        refusal = explain_refusal(hops[1], names, port, services, nodes.all)
        hops[1] = explain(refusal, names, port, services)
    elif _is_address(source) and not names.sources and not nodes.limit:
        outside = from_outside(names, port, client.services(), nodes.all)
        hops = outside or [explain_unknown_source(hops[0], names, port)]
    return Trace(source=source, target=target, port=port, hops=tuple(hops))


# Names


def _find(client: Client, nodes: Nodes, source: str, target: str) -> Names:
    question = Question(find=FindQuestion(references=(source, target)))
    answers = list(nodes.ask(question))
    found = _locate(nodes, answers)
    services: Iterable[str] = ()
    attachable = {}
    if not nodes.limit:
        services = (each.spec.annotations.name for each in client.services())
        attachable = {each.id: each.spec.attachable for each in client.networks()}
    return Names(
        source=source,
        target=target,
        sources=[each for each in found if each.endpoint.reference == source],
        targets=[each for each in found if each.endpoint.reference == target],
        silent={each.node: each.error for each in answers if each.error and not each.unasked},
        limit=nodes.limit,
        attachable=attachable,
        services=frozenset(services),
    )


def _locate(nodes: Nodes, answers: Iterable[Answer]) -> list[Located]:
    """Return the reported endpoints. Gossip records count only for nodes that did not answer."""
    own: dict[tuple[str, str], Located] = {}
    rumoured: dict[tuple[str, str], Located] = {}
    hosts = {node.status.addr: node.id for node in nodes.all}
    for answer in answers:
        for endpoint in filter(_is_usable, answer.facts.endpoints):
            key = endpoint.reference, endpoint.endpoint_id or endpoint.container_id
            if endpoint.remote:
                node_id = hosts.get(endpoint.vtep, "")
                name = nodes.name(node_id) if node_id else endpoint.vtep
                rumoured[key] = Located(node=name, node_id=node_id, endpoint=endpoint)
            else:
                own[key] = Located(node=answer.node, node_id=answer.node_id, endpoint=endpoint)
    answered = {answer.node_id for answer in answers if not answer.error}
    return [
        *own.values(),
        *(
            each
            for key, each in rumoured.items()
            if key not in own and each.node_id not in answered
        ),
    ]


def _is_usable(endpoint: EndpointFacts) -> bool:
    """Validate the addresses of an endpoint, because a node's answer is untrusted input."""
    addresses = [*endpoint.addresses, *endpoint.virtual_ips]
    if endpoint.endpoint_id:
        addresses.append(endpoint.vtep)
    return bool(endpoint.addresses or not endpoint.endpoint_id) and all(map(_is_address, addresses))


def _resolve(nodes: Nodes, names: Names) -> ConnectionFacts | None:
    """Resolve the target from the source container. Return None for an address or ID prefix."""
    target = names.target
    if _is_address(target) or any(
        len(target) != SHORT_ID and each.endpoint.container_id.startswith(target)
        for each in names.targets
    ):
        return None
    return _ask_source(nodes, names.sources[0], Target(protocol="dns", host=target))[0]


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _is_outside(names: Names) -> bool:
    return _is_address(names.target) or bool(names.resolved and names.resolved.addresses)


def _try_outside(nodes: Nodes, names: Names, port: int) -> Iterator[Check]:
    source = names.sources[0]
    address = next(iter(names.resolved.addresses if names.resolved else ()), names.target)
    policy = _ask_policy(nodes, source, address, port)
    target = Target(protocol="tcp" if port else "icmp", host=names.target, port=port)

    def attempt() -> ConnectionFacts:
        return _ask_source(nodes, source, target)[0] or ConnectionFacts(error="not tested")

    if policy is not None and policy.mode == INGRESS_MODE:
        yield judge_ingress(policy, address, None if policy.outbound else attempt())
        return
    if policy is not None and policy.outbound:
        yield judge_outbound(policy, address, port, names.target)
        if not policy.rule:
            return
    yield judge_outside(names, attempt())


# Groups, floating addresses and gateways


def _follow_delivery(client: Client, nodes: Nodes, names: Names, port: int) -> list[Check]:
    """Trace a multicast, broadcast, floating or gateway-routed address. Others give no hops."""
    address = next(iter(names.resolved.addresses), "") if names.resolved else names.target
    if not _is_address(address):
        return []
    sources = (each for each in names.sources if each.endpoint.endpoint_id)
    chosen = delivery.choose((each, _ask_path(nodes, each, address)) for each in sources)
    if chosen is None or not (chosen[2].routed or chosen[2].scope):  # a gateway has its own way
        return []
    source, facts, route = chosen
    hops = list(delivery.judge_delivery(source, facts, route))
    if not _is_address(route.holder) or first_failure(hops):
        return hops
    for _, holder in _find(client, nodes, names.source, route.holder).pairs[:1]:
        hops.append(passed("name", describe(holder)))
        path = _collect(nodes, source, holder, 0)
        skipped = {"process"} if path.ping or not path.policy else {"process", "container"}
        hops += (hop for hop in judge_path(replace(path, policy=None)) if hop.name not in skipped)
        hops += delivery.judge_holder(holder, route, _ask_path(nodes, holder, address))
    if (policy := _ask_policy(nodes, source, address, port)) is not None:
        hops.append(judge_policy(policy, source.endpoint.network, port))
        if first_failure(hops[-1:]) or not (port or policy.ping):
            return hops
    target = Target(protocol="tcp" if port else "icmp", host=address, port=port)
    tried = _ask_source(nodes, source, target)[0] or ConnectionFacts(error="not tested")
    return [*hops, delivery.judge_destination(address, port, route, tried)]


def _ask_path(nodes: Nodes, located: Located, address: str) -> PathFacts | None:
    question = PathQuestion(endpoint_id=located.endpoint.endpoint_id, address=address)
    (answer,) = _ask(nodes, located, Question(path=question))
    return answer.facts.path


# The path


def _follow(
    nodes: Nodes, names: Names, port: int, progress: Callable[[str], None]
) -> tuple[Check, ...]:
    """Return the hops to the first unreachable target, or else those to the first target."""
    source = names.pairs[0][0]
    first: tuple[Check, ...] = ()
    for start, target in [pair for pair in names.pairs if pair[0] == source][:MAX_TASKS]:
        progress(f"Testing the path from {start.node} to {target.node}")
        one, other = (_with_version_first(each, names.target) for each in (start, target))
        hops = tuple(judge_path(_collect(nodes, one, other, port)))
        first = first or hops
        if first_failure(hops) is not None:
            return hops
    return first


def _with_version_first(located: Located, target: str) -> Located:
    """Put an endpoint's IPv6 addresses first if the target is an IPv6 address.

    The trace uses the first address, and routes and rules differ between the IP versions.
    """
    if ":" not in target:
        return located

    def ordered(addresses: Iterable[str]) -> tuple[str, ...]:
        return tuple(sorted(addresses, key=lambda each: ":" not in each))

    old = located.endpoint
    new = replace(old, addresses=ordered(old.addresses), virtual_ips=ordered(old.virtual_ips))
    return replace(located, endpoint=new)


def _collect(nodes: Nodes, source: Located, target: Located, port: int) -> Path:
    """Query the nodes at both ends of a path.

    Pings that the policy does not allow are skipped, because they would be recorded as flows.
    """
    one, other = source.endpoint, target.endpoint
    address = other.addresses[0]
    policy = _ask_policy(nodes, source, address, port)
    pings = [
        Target(protocol="icmp", host=address),
        Target(protocol="icmp", host=address, full_size=True),
        *(Target(protocol="icmp", host=vip) for vip in other.virtual_ips[:1]),
    ]
    if policy is not None and not policy.ping:
        pings = []
    targets = [*pings, *([Target(protocol="tcp", host=address, port=port)] if port else [])]
    questions = [
        (source, Question(path=PathQuestion(endpoint_id=one.endpoint_id, address=address))),
        (
            source,
            Question(connect=ConnectQuestion(endpoint_id=one.endpoint_id, targets=tuple(targets))),
        ),
        (
            target,
            Question(path=PathQuestion(endpoint_id=other.endpoint_id, address=one.addresses[0])),
        ),
    ]
    if source.node != target.node:
        questions += [
            (source, Question(probe=ProbeQuestion(vteps=(other.vtep,)))),
            (target, Question(probe=ProbeQuestion(vteps=(one.vtep,)))),
        ]
    calls = [_ask(nodes, located, question) for located, question in questions]
    answers = [answer for call in calls for answer in call]
    there, _, back, *probes = [answer.facts for answer in answers]
    results = answers[1].connections(len(targets))
    return Path(
        source=source,
        target=target,
        port=port,
        errors={each.node: each.error for each in answers if each.error and not each.unasked},
        unasked={each.node: each.error for each in answers if each.unasked},
        engines=frozenset(
            each.node for each in (source, target) if nodes.is_docker_engine(each.node_id)
        ),
        there=there.path,
        back=back.path,
        probe=_first_probe(probes[:1]),
        probe_back=_first_probe(probes[1:]),
        policy=policy,
        ping=results[0] if pings else None,
        full_ping=results[1] if pings else None,
        virtual=results[2] if pings and other.virtual_ips else None,
        connection=results[-1] if port else None,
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


def _first_probe(facts: list[Facts]) -> ProbeFacts | None:
    return next((each.probes[0] for each in facts if each.probes), None)
