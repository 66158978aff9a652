"""The subjects and results of the doctor's tests of services. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from swarm.reports.facts import ClientFacts, EndpointFacts, SurveyFacts, TaskFacts
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.packets import Hop, Journey, container_hop, host_hop, router_hop

MALFORMED: Final = "its answer is malformed"


class Topic(StrEnum):
    """What users rely on. The values are the names of the checks."""

    TASKS = "tasks"
    PUBLISHED = "published"
    OVERLAY = "overlay"
    NAMES = "names"
    OUTBOUND = "outbound"


@dataclass(frozen=True, slots=True, kw_only=True)
class SurveyedNode:
    """A node that has answered the survey. ``address`` is where other nodes reach it."""

    id: str
    name: str
    address: str
    facts: SurveyFacts = field(compare=False)

    @property
    def host(self) -> Hop:
        return host_hop(self.id, self.name)

    def router(self, endpoint: EndpointFacts) -> Hop:
        return router_hop(self.id, self.name, endpoint.network_id, endpoint.network)


@dataclass(frozen=True, slots=True)
class SurveyedTask:
    node: SurveyedNode
    facts: TaskFacts

    def __hash__(self) -> int:
        return hash(self.facts.id)

    @property
    def hop(self) -> Hop:
        if self.facts.is_on_host:
            return self.node.host
        return container_hop(self.node.id, self.node.name, self.facts.container_id, self.facts.name)

    def has(self, address: str) -> bool:
        return any(address in it.endpoint.addresses for it in self.facts.endpoints)

    def __str__(self) -> str:
        return f"{self.facts.name} on {self.node.name}"


@dataclass(slots=True)
class Survey:
    """The nodes that have answered with their tasks, and the others' errors by node ID."""

    nodes: list[SurveyedNode] = field(default_factory=list)
    tasks: list[SurveyedTask] = field(default_factory=list)
    errors: dict[str, str] = field(default_factory=dict)

    def has_ended(self, task: SurveyedTask) -> bool:
        """Return whether a node that was asked about a task has answered without it."""
        is_listed = any(other.facts.id == task.facts.id for other in self.tasks)
        return not is_listed and task.node.id not in self.errors

    def has_examined(self, task: SurveyedTask) -> bool:
        """Return whether a node has looked into a task, or has found that it has ended."""
        has_failed = any(
            other.facts.error for other in self.tasks if other.facts.id == task.facts.id
        )
        return not has_failed and task.node.id not in self.errors


class Server(NamedTuple):
    """A task's address on one of its networks, and the port at which it is tested."""

    task: SurveyedTask
    endpoint: EndpointFacts
    address: str
    protocol: str
    port: int


class Client(NamedTuple):
    node: SurveyedNode
    facts: ClientFacts


@dataclass(slots=True)
class Clients:
    """The nodes' answers about the containers that may use some servers.

    Attributes:
        offers: each server's clients, one for each node, and the best first. An offer without an
            endpoint says that a policy refuses all of that node's containers.
        answered: the IDs of the nodes that have answered.
        silent: the names of the nodes that were asked, but have not.
        is_partial: some nodes of the swarm were not asked.
    """

    offers: dict[Server, list[Client]] = field(default_factory=dict)
    answered: set[str] = field(default_factory=set)
    silent: set[str] = field(default_factory=set)
    is_partial: bool = False

    def admitted(self, server: Server) -> list[Client]:
        return [client for client in self.offers[server] if client.facts.endpoint is not None]


class Subject(NamedTuple):
    """What one test is about. It identifies the test from one round to the next.

    Attributes:
        service: empty in the test of a host.
        task_id: empty if the load balancer chooses the task.
        detail: tells apart the tests of one task or service.
        client: the ID of the client's node, in a test on an overlay network, or of a tested host.
    """

    topic: Topic
    service: str
    task_id: str = ""
    detail: str = ""
    client: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Probe:
    """A test with a packet.

    Attributes:
        title: what does not answer if it fails.
        tasks: the tasks that it may reach, by their hop.
        entry: the node at whose published port it is aimed.
        balancer: the router that has to see it, or else another program has answered.
        ends: the client and the server on an overlay network.
    """

    subject: Subject
    title: str
    journey: Journey
    tasks: Mapping[Hop, SurveyedTask]
    entry: SurveyedNode | None = None
    balancer: Hop | None = None
    ends: tuple[Located, Located] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """The result of one test. With the status ``UNKNOWN``, it has not taken place.

    Attributes:
        title: the affected task, port or service. Results that differ only in this are merged.
        text: a sentence, in which ``{}`` stands for the titles.
        commands: the commands in ``fix``.
        is_ping: the test has passed with a ping, which says nothing about a server.
        closed_port: a node's ID, and a TCP port that its firewall closes to all other machines.
    """

    subject: Subject
    status: Status
    title: str = ""
    text: str = ""
    fix: str = ""
    commands: tuple[str, ...] = ()
    fault: str = ""
    is_ping: bool = False
    closed_port: tuple[str, int] | None = None

    @property
    def is_problem(self) -> bool:
        return self.status in {Status.FAILED, Status.WARNING}


def untested(subject: Subject, what: str, reason: str, title: str = "") -> Result:
    """Return the result of a test that is impossible. ``what`` may have ``{}`` for the title."""
    text = f"not tested: {what}, because {reason}"
    return Result(subject=subject, status=Status.UNKNOWN, title=title or subject.service, text=text)
