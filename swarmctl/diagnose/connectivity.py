"""Tests connectivity between all pairs of nodes, using a test container on each node."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from swarm.client import Client
from swarm.contract import GOSSIP_PORT
from swarm.errors import PreconditionError, SwarmError
from swarm.model import Node, NodeAvailability, NodeState
from swarm.net.sockets import join_address, split_target
from swarm.reports.facts import (
    ConnectQuestion,
    EndpointFacts,
    ProbeQuestion,
    Question,
    StatusQuestion,
    Target,
)
from swarmctl.diagnose import echo
from swarmctl.diagnose.check import Check, first_failure, unknown
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.paths.encryption import judge_encrypted_paths
from swarmctl.diagnose.trace import trace
from swarmctl.diagnose.workload import Workload, workload

ROUNDS: Final = 4
"""Maximum number of attempts per test. New DNS names take a moment to spread by gossip."""

PAUSE: Final = 1.0
"""Delay between attempts, in seconds."""
MAX_TARGETS: Final = 500
"""Maximum number of targets in one query to a node."""


class Kind(StrEnum):
    """The kind of a connectivity test."""

    NAME = "name"
    TCP = "tcp"
    UDP = "udp"
    FULL_SIZE = "full-size"
    SERVICE = "service"
    PUBLISHED = "published"
    OUTBOUND = "outbound"


DESCRIPTIONS: Final = {
    Kind.NAME: "TCP connections by name",
    Kind.TCP: "TCP connections by address",
    Kind.UDP: "UDP packets",
    Kind.FULL_SIZE: "UDP packets of full size",
    Kind.SERVICE: "TCP connections to a service's virtual address",
    Kind.PUBLISHED: "TCP connections to a published port, from host to host",
    Kind.OUTBOUND: "TCP connections out of the overlay",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of one test.

    Attributes:
        source: the host name of the node that ran the test.
        target: the host name of the destination, or empty if that is not a specific node.
        error: the reason for the failure, or empty if the test passed.
    """

    source: str
    target: str
    test: Kind
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connectivity:
    """The results of ``swarm connectivity``.

    Attributes:
        nodes: host names of the nodes that were tested.
        skipped: the reason why each other node was not tested, by host name.
        broken: the reason why a node has no test container, by host name.
        cause: the trace of the first connection that failed.
        encryption: the findings about nodes that share an encrypted network.
    """

    nodes: tuple[str, ...]
    skipped: Mapping[str, str]
    broken: Mapping[str, str]
    results: tuple[Result, ...]
    cause: tuple[Check, ...] = ()
    encryption: tuple[Check, ...] = ()

    @property
    def works(self) -> bool:
        has_errors = any(result.error for result in self.results)
        return not (self.broken or has_errors or first_failure(self.encryption))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Case:
    """A test to run. It starts in a container, or on the host if ``endpoint_id`` is empty."""

    node_id: str
    endpoint_id: str = ""
    result: Result
    target: Target


def check_connectivity(
    client: Client,
    *,
    outbound: str = "",
    progress: Callable[[str], None] = lambda _: None,
    warn: Callable[[str], None] = lambda _: None,
) -> Connectivity:
    """Test every pair of nodes.

    Args:
        client: a client of the daemon on a manager.
        outbound: a ``host:port`` outside the overlay that containers must reach. The default is a
            port of another node.
        progress: called with a description before each step.
        warn: called if the trace or the cleanup fails.
    """
    nodes = Nodes(client)
    if not client.info().manager:
        raise PreconditionError("this node is a worker: run 'swarm connectivity' on a manager")
    if nodes.limit:
        raise PreconditionError(f"this node cannot ask the others: {nodes.limit}")
    skipped, broken, chosen = _choose(nodes)
    if not chosen:
        raise PreconditionError("no node can run a container")
    with workload(client, nodes, chosen, progress, warn) as containers:
        for node_id in chosen:
            if node_id not in containers.endpoints:
                reason = containers.errors.get(node_id, "its container was not found")
                broken[nodes.name(node_id)] = reason
        cases = list(_cases(nodes, containers, outbound))
        results = _run(nodes, cases, progress)
        encryption = tuple(_check_encryption(nodes, containers))
        try:
            cause = _find_cause(client, containers, cases, results, progress)
        except SwarmError as error:  # one of the nodes may have died
            warn(f"cannot trace the failed connection: {error}")
            cause = ()
    return Connectivity(
        nodes=tuple(map(nodes.name, containers.endpoints)),
        skipped=skipped,
        broken=broken,
        results=results,
        cause=cause,
        encryption=encryption,
    )


def outbound_target(nodes: Iterable[Node], source: str) -> str:
    """Return a ``host:port`` that the node ``source`` must be able to reach, or "" if it is alone.

    Its own ports will not do: its firewall sees a container's address there, not that of a node.
    """
    others = [node for node in nodes if node.id != source and node.status.state is NodeState.READY]
    for node in others:
        if node.manager_status is not None:
            return node.manager_status.addr
    return join_address(others[0].status.addr, GOSSIP_PORT) if others else ""


def _choose(nodes: Nodes) -> tuple[dict[str, str], dict[str, str], list[str]]:
    """Split the nodes into (skipped, broken, to be tested).

    The first two map node names to reasons. The third is a list of node IDs.
    """
    skipped: dict[str, str] = {}
    broken: dict[str, str] = {}
    chosen = []
    for node in nodes.all:
        name = nodes.name(node.id)
        if node.status.state is not NodeState.READY:
            broken[name] = f"the node is {node.status.state.name.lower()}"
        elif nodes.is_docker_engine(node.id):
            skipped[name] = "it runs a Docker engine"
        elif node.spec.availability is not NodeAvailability.ACTIVE:
            skipped[name] = f"its availability is {node.spec.availability.name.lower()}"
        else:
            chosen.append(node.id)
    return skipped, broken, chosen


def _cases(nodes: Nodes, containers: Workload, outbound: str) -> Iterator[_Case]:
    """Yield all tests."""
    addresses = {node.id: node.status.addr for node in nodes.all}
    for source, endpoint in containers.endpoints.items():
        name = nodes.name(source)
        single = [(Kind.SERVICE, Target(protocol="tcp", host=containers.service, port=echo.PORT))]
        if outside := outbound or outbound_target(nodes.all, source):
            host, port = split_target(outside)
            single.append((Kind.OUTBOUND, Target(protocol="tcp", host=host, port=port)))
        for test, target in single:
            result = Result(source=name, target="", test=test)
            yield _Case(
                node_id=source, endpoint_id=endpoint.endpoint_id, result=result, target=target
            )
        for other in containers.endpoints.keys() - {source}:
            for test, target in _pair(containers.endpoints[other]):
                result = Result(source=name, target=nodes.name(other), test=test)
                yield _Case(
                    node_id=source, endpoint_id=endpoint.endpoint_id, result=result, target=target
                )
            yield _Case(
                node_id=source,
                result=Result(source=name, target=nodes.name(other), test=Kind.PUBLISHED),
                target=Target(protocol="tcp", host=addresses[other], port=containers.port),
            )


def _pair(endpoint: EndpointFacts) -> Iterator[tuple[Kind, Target]]:
    """Yield the tests from one container to another."""
    address = endpoint.addresses[0]
    yield Kind.NAME, Target(protocol="tcp", host=endpoint.container, port=echo.PORT)
    yield Kind.TCP, Target(protocol="tcp", host=address, port=echo.PORT)
    yield Kind.UDP, Target(protocol="udp", host=address, port=echo.PORT)
    yield Kind.FULL_SIZE, Target(protocol="udp", host=address, port=echo.PORT, full_size=True)


def _run(
    nodes: Nodes, cases: Sequence[_Case], progress: Callable[[str], None]
) -> tuple[Result, ...]:
    """Run all tests, retrying failed ones for up to ROUNDS attempts."""
    results: dict[_Case, Result] = {}
    for number in range(ROUNDS):
        suffix = " again" if number else ""
        progress(f"Testing {len(cases)} connections" + suffix)
        results |= dict(_run_once(nodes, cases))
        cases = [case for case in cases if results[case].error]
        if not cases:
            break
        time.sleep(PAUSE)
    order = list(Kind)

    def sort_key(result: Result) -> tuple[str, str, int]:
        return result.source, result.target, order.index(result.test)

    return tuple(sorted(results.values(), key=sort_key))


def _run_once(nodes: Nodes, cases: Iterable[_Case]) -> Iterator[tuple[_Case, Result]]:
    """Run the tests concurrently, batching those that start in the same container."""
    grouped: dict[tuple[str, str], list[_Case]] = {}
    for case in cases:
        grouped.setdefault((case.node_id, case.endpoint_id), []).append(case)
    calls = []
    for (node_id, endpoint_id), group in grouped.items():
        for start in range(0, len(group), MAX_TARGETS):
            part = group[start : start + MAX_TARGETS]
            targets = tuple(case.target for case in part)
            question = ConnectQuestion(endpoint_id=endpoint_id, targets=targets)
            calls.append((part, nodes.ask(Question(connect=question), node_id)))
    for part, call in calls:
        (answer,) = call
        for case, facts in zip(part, answer.connections(len(part)), strict=True):
            error = answer.error or "not tested"
            if facts is not None:
                error = facts.error
            yield case, replace(case.result, error=error)


def _check_encryption(nodes: Nodes, containers: Workload) -> Iterator[Check]:
    """Probe the links of existing encrypted networks, because the test network is unencrypted."""
    names = {end.vtep: nodes.name(node_id) for node_id, end in containers.endpoints.items()}
    calls = []
    for answer in nodes.ask(Question(status=StatusQuestion()), *containers.endpoints):
        peers = answer.facts.status.peers if answer.facts.status else ()
        vteps = tuple(peer.vtep for peer in peers if peer.encryption and peer.vtep in names)
        for start in range(0, len(vteps), MAX_TARGETS):
            question = ProbeQuestion(vteps=vteps[start : start + MAX_TARGETS])
            calls.append(nodes.ask(Question(probe=question), answer.node_id))
    probes = {}
    for (answer,) in calls:
        if answer.error:
            yield unknown("encryption", f"{answer.node} was not tested: {answer.error}")
        for probe in answer.facts.probes:
            probes[answer.node, names.get(probe.vtep, probe.vtep)] = probe
    yield from judge_encrypted_paths(probes)


def _find_cause(
    client: Client,
    containers: Workload,
    cases: Iterable[_Case],
    results: Iterable[Result],
    progress: Callable[[str], None],
) -> tuple[Check, ...]:
    """Trace the path between the first two containers that cannot reach each other."""
    broken = {
        (result.source, result.target) for result in results if result.error and result.target
    }
    for case in cases:
        ends = case.result.source, case.result.target
        if ends in broken and case.result.test is Kind.TCP:
            source = containers.endpoints[case.node_id].container
            return trace(client, source, case.target.host, echo.PORT, progress=progress).hops
    return ()
