"""The subjects and results of the doctor's tests of services. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from swarm.reports.facts import ClientFacts, EndpointFacts, SurveyFacts, TaskFacts
from swarmctl.diagnose.check import Status
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.packets import Hop, Journey, container_hop, host_hop, router_hop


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


class Subject(NamedTuple):
    """What one test is about. It identifies the test from one round to the next.

    Attributes:
        task_id: empty if the load balancer chooses the task.
        detail: tells apart the tests of one task or service.
    """

    topic: Topic
    service: str
    task_id: str = ""
    detail: str = ""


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
    """

    subject: Subject
    status: Status
    title: str = ""
    text: str = ""
    fix: str = ""
    fault: str = ""

    @property
    def is_problem(self) -> bool:
        return self.status in {Status.FAILED, Status.WARNING}


def untested(subject: Subject, what: str, reason: str, title: str = "") -> Result:
    """Return the result of a test that is impossible. ``what`` may have ``{}`` for the title."""
    text = f"not tested: {what}, because {reason}"
    return Result(subject=subject, status=Status.UNKNOWN, title=title or subject.service, text=text)
