"""Decides which problems remain after a round has tested them again. This module does no I/O.

A problem stays until a retest passes, or its task or client has ended.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from swarmctl.diagnose.check import Status
from swarmctl.diagnose.probes.model import Clients, Probe, Result, Subject, Survey, SurveyedTask


@dataclass(frozen=True, slots=True)
class Finding:
    """A result, and how it came about.

    Attributes:
        probe: its packet, or None if it rests on the nodes' answers alone.
        is_unexplained: the packet has failed, but could not be followed.
        is_excused: the packet has not passed the test, for a reason that says nothing against
            its path.
        is_unconfirmed: it is a problem that the latest round could not test again.
    """

    result: Result
    probe: Probe | None = None
    is_unexplained: bool = False
    is_excused: bool = False
    is_unconfirmed: bool = False

    def reported(self) -> Result:
        if not self.is_unconfirmed:
            return self.result
        return replace(self.result, text=f"{self.result.text}; the test could not be repeated")


@dataclass(frozen=True, slots=True)
class Round:
    """The answers on which a round's tests were based, and what they have found."""

    survey: Survey
    clients: Clients
    findings: Sequence[Finding]


def needs_last_round(findings: Iterable[Finding]) -> bool:
    """Return whether a problem is a failure, or could turn out to be one."""
    return any(
        finding.result.status is Status.FAILED or finding.is_unconfirmed or finding.is_unexplained
        for finding in findings
        if finding.result.is_problem
    )


def settle(
    earlier: Iterable[Finding], suspects: Sequence[SurveyedTask], retest: Round
) -> list[Finding]:
    """Return the findings that hold after a retest of the problems among ``earlier``.

    ``suspects`` are the tasks about which the retest has asked, as the first round saw them.
    """
    repeated: dict[Subject, list[Finding]] = defaultdict(list)
    for finding in retest.findings:
        repeated[finding.result.subject].append(finding)
    settled = []
    for finding in earlier:
        subject = finding.result.subject
        if not finding.result.is_problem:
            settled.append(finding)
        elif not _is_superseded(finding, repeated[subject], suspects, retest):
            settled.append(replace(finding, is_unconfirmed=True))
    unsettled = {finding.result.subject for finding in settled if finding.is_unconfirmed}
    return settled + [new for new in retest.findings if new.result.subject not in unsettled]


def _is_superseded(
    problem: Finding, repeated: Sequence[Finding], suspects: Sequence[SurveyedTask], retest: Round
) -> bool:
    """Return whether the findings about the same subject, or their absence, replace a problem."""
    subject, probe = problem.result.subject, problem.probe
    siblings = [task for task in suspects if task.facts.service == subject.service]
    own = [task for task in siblings if subject.task_id in {"", task.facts.id}]
    if subject.service and all(map(retest.survey.has_ended, own)):
        return True
    if probe is not None and _has_client_ended(probe, retest.clients):
        return True
    # Without one of these nodes, a packet takes another path.
    node_ids = {hop.node_id for hop in probe.journey.path} if probe else set()
    is_comparable = not node_ids & retest.survey.errors.keys() and (
        not subject.client or subject.client in retest.clients.answered
    )
    if problems := [new for new in repeated if new.result.is_problem]:
        is_explained = not any(new.is_unexplained for new in problems)
        return problem.is_unexplained or (is_explained and is_comparable)
    if not is_comparable:
        return False
    if repeated:
        return all(
            new.result.status is Status.OK or (new.is_excused and problem.is_unexplained)
            for new in repeated
        )
    # A test without a packet may pass silently, and may compare a task with its siblings.
    return probe is None and all(map(retest.survey.has_examined, siblings))


def _has_client_ended(probe: Probe, clients: Clients) -> bool:
    """Return whether a node was asked for the container that has sent a packet, and lacks it."""
    node_id = probe.subject.client
    if node_id not in clients.answered:
        return False
    network_id = probe.journey.path[1].namespace.network_id
    task_ids = {task.facts.id for task in probe.tasks.values()}
    servers = [
        server
        for server in clients.offers
        if server.endpoint.network_id == network_id and server.task.facts.id in task_ids
    ]
    offers = (
        offer.facts
        for server in servers
        for offer in clients.offers[server]
        if offer.node.id == node_id
    )
    sender = probe.journey.packet.container_id
    return bool(servers) and not any(
        offer.endpoint is None or offer.endpoint.container_id == sender for offer in offers
    )
