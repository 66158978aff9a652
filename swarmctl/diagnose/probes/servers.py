"""Judges which of the tasks' servers are missing or out of reach. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from swarm.reports.facts import MAX_LISTENERS, ListenerFacts, PublishedPortFacts, TaskFacts
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.listeners import is_loopback, listed_ports, on_port
from swarmctl.diagnose.probes.model import Result, Subject, SurveyedTask, Topic, untested

EPHEMERAL_PORTS: Final = range(32768, 61000)
"""Ports that the kernel chooses, for clients and for servers that ask for any port."""

PRIVATE_PORTS: Final = frozenset({53, 2019, 2112, 5005, 6060, 8404, 9090, 9091, 9464}).union(
    range(9100, 9200)
)
"""The usual ports of resolvers, metrics and debuggers, which are on loopback on purpose."""

NOT_ACCEPTING: Final = "not-accepting"
"""The fault code of a server whose kernel may still answer test packets."""


def port_title(service: str, port: PublishedPortFacts) -> str:
    return f"port {port.published}/{port.protocol} of {service}"


def replacement_command(service: str) -> str:
    return f"swarm service update --force {service}"


def replacement_advice(service: str) -> str:
    return (
        f"'{replacement_command(service)}' replaces the service's tasks; with a health"
        " check, the swarm does that by itself"
    )


def has_fixed_port(task: TaskFacts, protocol: str, port: int) -> bool:
    """Return whether clients can know a port in advance."""
    is_published = any((it.protocol, it.target) == (protocol, port) for it in task.ports)
    return is_published or port not in EPHEMERAL_PORTS


def _servers(task: TaskFacts) -> list[ListenerFacts]:
    return [sock for sock in task.listeners if has_fixed_port(task, sock.protocol, sock.port)]


def serves_no_published_port(task: TaskFacts) -> bool:
    """Return whether a task has published TCP ports, and listens on none of them."""
    targets = {port.target for port in task.ports if port.protocol == "tcp"}
    servers = [sock for sock in task.listeners if sock.protocol == "tcp"]
    if task.port_count > len(task.ports):  # Any server may have a port that the survey omits.
        return bool(targets) and not task.is_on_host and all(map(is_loopback, servers))
    return bool(targets) and all(sock.port not in targets for sock in servers)


def judge_loopback(task: SurveyedTask) -> Iterator[Result]:
    """Report a task on an overlay network that has servers, but none that others can reach.

    The test of a published port reports that itself.
    """
    facts = task.facts
    servers = _servers(facts)
    if facts.ports or not facts.endpoints or not all(map(is_loopback, servers)):
        return
    if hidden := [sock for sock in servers if sock.port not in PRIVATE_PORTS]:
        yield Result(
            subject=Subject(Topic.TASKS, facts.service, facts.id, "process"),
            status=Status.WARNING,
            title=str(task),
            text=f"port {listed_ports(hidden)} is open only on loopback in {{}}",
            fix="if other containers should reach it, configure the server to listen on 0.0.0.0",
            fault="not-listening",
        )


def compare_replicas(tasks: Iterable[SurveyedTask]) -> Iterator[Result]:
    """Report the tasks on overlay networks that lack a port which identical replicas have."""
    groups = defaultdict(list)
    for task in tasks:
        facts = task.facts
        is_on_overlay = any(not it.is_ingress for it in facts.endpoints)
        if is_on_overlay and len(facts.listeners) < MAX_LISTENERS:
            groups[facts.service, facts.spec_digest].append(task)
    for replicas in groups.values():
        ports = {task: _open_ports(task.facts) for task in replicas}
        for task, own in ports.items():
            others = [theirs for other, theirs in ports.items() if other is not task]
            if lacking := _lacking(own, others):
                service = task.facts.service
                yield Result(
                    subject=Subject(Topic.OVERLAY, service, task.facts.id, "replicas"),
                    status=Status.WARNING,
                    title=str(task),
                    text=f"other replicas listen on port {listed_ports(lacking)}, but not {{}}",
                    fix=f"if its server has crashed, {replacement_advice(service)}",
                    commands=(replacement_command(service),),
                    fault="not-listening",
                )


def _open_ports(task: TaskFacts) -> set[ListenerFacts]:
    """Return a task's servers that others can reach, reduced to their protocols and ports."""
    reachable = (sock for sock in _servers(task) if not is_loopback(sock))
    return {ListenerFacts(protocol=sock.protocol, port=sock.port) for sock in reachable}


def _lacking(own: set[ListenerFacts], others: Sequence[set[ListenerFacts]]) -> set[ListenerFacts]:
    """Return the ports that a replica should have as well, judging by the other replicas' ports.

    A minority's port may be a leader's. A replica with as many ports as the others has its own.
    Programs open UDP ports on demand, so one other replica is no evidence for those.
    """
    missing = set().union(*others) - own
    if not own:
        return missing
    lacking = set()
    for port in missing:
        holders = [ports for ports in others if port in ports]
        is_usual = 2 * len(holders) > len(others) and (port.protocol == "tcp" or len(holders) > 1)
        if is_usual and len(own) < min(map(len, holders)):
            lacking.add(port)
    return lacking


def conclude(results: Collection[Result], tasks: Iterable[SurveyedTask]) -> list[Result]:
    """Revise the final results where the results of one service bear on each other."""
    return list(_merge_idle_ports(_withdraw_answers(results), tasks))


def fail_closed_services(
    results: Collection[Result], tasks: Iterable[SurveyedTask], node_ids: Collection[str]
) -> Iterator[Result]:
    """Turn warnings into failures if firewalls close all of a service's TCP ports on all nodes."""
    closed = {(result.subject.service, result.closed_port) for result in results}
    maybe_open = set()
    for task in tasks:
        facts = task.facts
        entrances = (
            (facts.service, (node_id, port.published))
            for port in facts.ports
            if port.protocol == "tcp"
            for node_id in (node_ids if port.in_mesh else [task.node.id])
        )
        if facts.port_count > len(facts.ports) or not closed.issuperset(entrances):
            maybe_open.add(facts.service)
    for result in results:
        is_cut_off = result.closed_port and result.subject.service not in maybe_open
        yield replace(result, status=Status.FAILED) if is_cut_off else result


def _withdraw_answers(results: Collection[Result]) -> Iterator[Result]:
    """Do not count the handshakes that a kernel completes for a server which accepts nothing."""
    stalled = {result.subject.service for result in results if result.fault == NOT_ACCEPTING}
    for result in results:
        subject = result.subject
        is_answer = result.status is Status.OK and subject.topic in {Topic.PUBLISHED, Topic.OVERLAY}
        if is_answer and subject.service in stalled:
            yield untested(subject, "the servers of {}", "only the kernel has answered for them")
        else:
            yield result


def _merge_idle_ports(results: Iterable[Result], tasks: Iterable[SurveyedTask]) -> Iterator[Result]:
    """Give one text to the problems of a service's published ports that have no server.

    Two failures keep their details. So does a TCP port on which another replica listens.
    """
    idle, served = set(), set()
    for task in tasks:
        for port in task.facts.ports:
            title = port_title(task.facts.service, port)
            if not on_port(task.facts.listeners, port.protocol, port.target):
                idle.add(title)
            elif port.protocol == "tcp":
                served.add(title)
    idle -= served
    groups = defaultdict(list)
    for result in results:
        if result.fault == "not-listening" and result.title in idle:
            groups[result.subject.service, result.status].append(result)
        else:
            yield result
    text = "no server listens behind {}"
    for (_, status), group in groups.items():
        if status is Status.WARNING and len({result.text for result in group}) > 1:
            fix = "unless the program opens these ports on demand, correct their target ports"
            yield from (replace(result, text=text, fix=fix) for result in group)
        elif len({result.title for result in group}) > 2:
            yield from (replace(result, text=text) for result in group)
        else:
            yield from group
