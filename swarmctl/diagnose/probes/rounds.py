"""Tests services in rounds, and reports only the problems that persist.

The first round is quick. The later ones repeat what has failed, with a new survey, so a task that
was starting or stopping raises no alarm. They also follow the packets along their whole path.
``retests`` decides what they have settled.
"""

from __future__ import annotations

import itertools
import random
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from swarm.model import Task, TaskState
from swarm.reports.facts import MAX_SURVEYED
from swarm.settings.one_off import origin_of
from swarmctl.diagnose.check import Check, Status, unknown
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.nodes import Nodes
from swarmctl.diagnose.paths.follow import follow
from swarmctl.diagnose.paths.packets import Cause, Ending, Outcome
from swarmctl.diagnose.probes import (
    outbound,
    plan,
    plan_outbound,
    plan_overlay,
    plan_published,
    verdicts,
)
from swarmctl.diagnose.probes.interior import judge_task
from swarmctl.diagnose.probes.model import Clients, Probe, Result, Subject, Survey, untested
from swarmctl.diagnose.probes.plan_overlay import Coverage
from swarmctl.diagnose.probes.queues import look_again, watch_queues
from swarmctl.diagnose.probes.report import report
from swarmctl.diagnose.probes.retests import Finding, Round, needs_last_round, settle
from swarmctl.diagnose.probes.servers import compare_replicas, conclude, fail_closed_services
from swarmctl.diagnose.probes.survey import find_clients, take_survey
from swarmctl.diagnose.trace import find_cause
from swarmctl.text import listed

MAX_TASKS: Final = MAX_SURVEYED
"""Number of tasks above which the doctor tests a sample, unless it is asked about one service."""

MAX_ENTRANCES: Final = 200
"""The same for the ports of the routing mesh, counted on every node."""

MAX_FURTHER_CLIENTS: Final = 200
"""The same for the tests of a task's port from further nodes, after the first."""

PAUSE: Final = 2.0
"""Seconds before the last round, in which changes can reach all nodes."""

MAX_EXAMINED_PATHS: Final = 5
"""Maximum number of lost packets whose routers and tunnel are examined, as by ``swarm trace``."""

_DOCKER: Final = "a Docker engine in swarm mode cannot take part"


def check_services(nodes: Nodes, facts: ClusterFacts, service: str = "") -> Iterator[Check]:
    """Test the running tasks of all services, or of the one with this name."""
    tester = _Tester(nodes, facts, service)
    if nodes.limit:  # The node chooses the tasks.
        results = tester.test(None)
    else:
        running = [task for task in facts.tasks if _is_testable(facts, task, service)]
        chosen = running if service else sample(running, MAX_TASKS)
        tester.note_sample("tasks", len(chosen), len(running))
        results = []
        if not chosen and not service:  # The hosts may have standalone containers.
            results = tester.test([])
        for start in range(0, len(chosen), MAX_TASKS):
            results += tester.test(chosen[start : start + MAX_TASKS])
    yield from report(results, is_partial=tester.is_partial)
    yield from tester.gaps()


def _is_testable(facts: ClusterFacts, task: Task, service: str) -> bool:
    annotations = task.service_annotations
    is_wanted = task.desired_state <= TaskState.RUNNING and service in {"", annotations.name}
    is_replica = bool(task.service_id) and origin_of(annotations.labels) is None
    return is_wanted and is_replica and facts.is_running(task)


def sample(tasks: Sequence[Task], count: int) -> list[Task]:
    """Draw tasks at random, but from as many services as possible."""
    by_service = defaultdict(list)
    for task in random.sample(tasks, len(tasks)):
        by_service[task.service_id].append(task)
    in_turn = itertools.chain.from_iterable(itertools.zip_longest(*by_service.values()))
    return list(itertools.islice(filter(None, in_turn), count))


def _with_client(result: Result, probe: Probe, outcome: Outcome) -> Result:
    """Name the client's node in a problem, unless the packets end inside the server's task."""
    if not (result.is_problem and probe.subject.client):
        return result
    seen = outcome.back or outcome.there
    if seen and seen[-1].hop in probe.tasks:
        return result
    return replace(result, title=f"{result.title} for a client on {probe.journey.path[0].node}")


class _Tester:
    """Runs the rounds, and keeps what they could not cover."""

    def __init__(self, nodes: Nodes, facts: ClusterFacts, service: str) -> None:
        self._nodes = nodes
        self._facts = facts
        self._service = service
        ids = {name: node.id for name, node in facts.nodes.items() if node.id in facts.ready}
        if nodes.limit:
            ids = {nodes.name(nodes.local): nodes.local}
        self._addresses = {
            ids[name]: answer.advertise_addr
            for name, answer in facts.answers.items()
            if name in ids and answer.advertise_addr
        }
        self._errors = {
            node.id: _DOCKER if nodes.is_docker_engine(node.id) else "not ready, or no answer"
            for node in nodes.all
            if node.id not in self._addresses
        }
        self._untested: dict[str, set[str]] = defaultdict(set)  # services, by node ID
        self._samples: list[str] = []
        self._examined: dict[tuple[str, str, str], Check | None] = {}
        self._has_tasks = False

    @property
    def is_partial(self) -> bool:
        """Whether some nodes do not take part."""
        return bool(self._errors)

    def note_sample(self, what: str, count: int, total: int) -> None:
        if count < total:
            self._samples.append(f"{count} of {total} {what}")

    def gaps(self) -> Iterator[Check]:
        """Yield a check for each part of the cluster that was left out."""
        if self._samples:
            text = f"only a random sample was tested: {', and '.join(self._samples)}"
            yield replace(
                unknown("tasks", text), fix="'swarm doctor SERVICE' tests all of a service"
            )
        by_reason = defaultdict(list)
        for node_id, reason in self._errors.items():
            by_reason[reason].append(node_id)
        for reason, node_ids in sorted(by_reason.items()):
            names = listed(map(self._nodes.name, node_ids))
            services = set().union(*(self._untested[node_id] for node_id in node_ids))
            if services or self._has_tasks or self._nodes.limit:
                of = f", with tasks of {listed(services)}" if services else ""
                yield unknown("tasks", f"not tested: {names}{of}: {reason}")
        if self._service and not self._has_tasks and not any(self._untested.values()):
            where = " on this node" if self._nodes.limit else ""
            yield unknown("tasks", f"not tested: no task of {self._service} is running{where}")

    def test(self, tasks: Sequence[Task] | None) -> list[Result]:
        """Return the lasting results for these tasks, or with None for those of this node."""
        task_ids: dict[str, list[str]] | None = None
        if tasks is not None:
            task_ids = defaultdict(list)
            for task in tasks:
                task_ids[task.node_id].append(task.id)
        survey = take_survey(self._nodes, self._addresses, task_ids, self._service)
        self._errors |= survey.errors
        for node_id in survey.errors:
            del self._addresses[node_id]
        for task in tasks or ():
            if task.node_id in self._errors:
                self._untested[task.node_id].add(task.service_annotations.name)
        if tasks is None:
            total = sum(node.facts.task_count for node in survey.nodes)
            self.note_sample("tasks", len(survey.tasks), total)
        self._has_tasks |= bool(survey.tasks)
        findings = self._repeat(survey, self._round(survey, None).findings)
        if needs_last_round(findings):
            time.sleep(PAUSE)
            findings = self._repeat(survey, findings)
        results = list(outbound.merge(finding.reported() for finding in findings))
        results += watch_queues(survey.tasks, partial(look_again, self._nodes))
        if not self.is_partial and not self._samples:
            results = list(fail_closed_services(results, survey.tasks, self._addresses))
        return conclude(results, survey.tasks)

    def _repeat(self, first: Survey, findings: Sequence[Finding]) -> Sequence[Finding]:
        """Test the problems among the findings again, and return the findings that then hold."""
        problems = [finding for finding in findings if finding.result.is_problem]
        if not problems:
            return findings
        services = {problem.result.subject.service for problem in problems}
        suspects = [task for task in first.tasks if task.facts.service in services]
        task_ids = defaultdict(list)
        for task in suspects:
            task_ids[task.node.id].append(task.facts.id)
        survey = take_survey(self._nodes, self._addresses, task_ids, self._service)
        return settle(findings, suspects, self._round(survey, problems))

    def _round(self, survey: Survey, problems: Sequence[Finding] | None) -> Round:
        """Test everything quickly, or only the subjects of ``problems`` thoroughly."""
        subjects = None if problems is None else {problem.result.subject for problem in problems}
        earlier = (problem.probe for problem in problems or () if problem.probe)
        senders = {probe.journey.packet.container_id for probe in earlier if probe.subject.client}
        tasks = [task for task in survey.tasks if not task.facts.error]
        servers = [server for task in tasks for server in plan_overlay.servers_of(task)]
        clients = find_clients(self._nodes, survey.nodes, servers, senders)
        planned = self._plan(survey, clients, subjects)
        wanted = [it for it in planned if subjects is None or it.subject in subjects]
        probes = [it for it in wanted if isinstance(it, Probe)]
        journeys = [probe.journey for probe in probes]
        outcomes = follow(self._nodes, journeys, is_thorough=subjects is not None)
        findings = [Finding(it) for it in wanted if isinstance(it, Result)]
        for probe, outcome in zip(probes, outcomes, strict=True):
            result = _with_client(self._judge(probe, outcome), probe, outcome)
            is_excused = result.status is Status.UNKNOWN and not outcome.untested
            is_unexplained = bool(outcome.blind_spot) and not verdicts.has_passed(probe, outcome)
            findings.append(
                Finding(result, probe, is_unexplained=is_unexplained, is_excused=is_excused)
            )
        return Round(survey, clients, findings)

    def _plan(
        self, survey: Survey, clients: Clients, subjects: Collection[Subject] | None
    ) -> Iterator[plan.Planned]:
        for task in survey.tasks:
            yield from judge_task(task)
        tasks = [task for task in survey.tasks if not task.facts.error]
        yield from compare_replicas(tasks)
        hosts = survey.nodes
        if subjects is None:
            hosts = outbound.hosts_to_test(survey, with_all_containers=not self._service)
        yield from map(outbound.judge_default_route, hosts)
        for task in tasks:
            yield from plan_outbound.plan_way_out(task)
            yield from plan_published.plan_ports(task, survey.nodes)
        if subjects is not None:
            yield from plan_overlay.plan_overlay(clients, Coverage.ALL)
        elif self._service:
            yield from plan_overlay.plan_overlay(clients, Coverage.NODES)
        else:
            yield from self._sample_clients(plan_overlay.plan_overlay(clients, Coverage.SERVICE))
        entrances = plan_published.entrances(tasks, survey.nodes)
        if subjects is not None:
            entrances = [it for it in entrances if it.subject in subjects]
        elif not self._service and len(entrances) > MAX_ENTRANCES:
            self.note_sample(
                "ports of the routing mesh on all nodes", MAX_ENTRANCES, len(entrances)
            )
            entrances = random.sample(entrances, MAX_ENTRANCES)
        for entrance in entrances:
            yield from plan_published.plan_entrance(entrance, survey.nodes)

    def _sample_clients(self, planned: Iterable[plan.Planned]) -> Iterator[plan.Planned]:
        """Yield each server's first test, and a sample of those from further nodes."""
        tested = set()
        further = []
        for test in planned:
            server = test.subject._replace(client="")
            if isinstance(test, Probe) and server in tested:
                further.append(test)
            else:
                tested.add(server)
                yield test
        self.note_sample(
            "further nodes with a service's clients", MAX_FURTHER_CLIENTS, len(further)
        )
        yield from random.sample(further, min(len(further), MAX_FURTHER_CLIENTS))

    def _judge(self, probe: Probe, outcome: Outcome) -> Result:
        subject = probe.subject
        if outcome.untested:
            return untested(subject, "{}", f"of an error on {outcome.untested}")
        if result := outbound.judge_host(probe, outcome):
            return result
        is_ping = probe.journey.packet.protocol == "icmp"
        success = Result(subject=subject, status=Status.OK, is_ping=is_ping)
        if verdicts.has_passed(probe, outcome):
            return success
        if outcome.blind_spot:
            text = f"no answer to a test of {{}}, which could not be followed: {outcome.blind_spot}"
            fix = "run the command again"
            return Result(
                subject=subject, status=Status.WARNING, title=probe.title, text=text, fix=fix
            )
        ending = verdicts.ending_of(probe, outcome)
        if ending is None:
            return success
        result = verdicts.judge(probe, outcome, ending)
        if result.status is Status.FAILED and (cause := self._find_cause(probe, outcome, ending)):
            text = f"{result.text}; {cause.text}"
            return replace(
                result, text=text, fix=cause.fix, commands=cause.commands, fault=cause.fault
            )
        return result

    def _find_cause(self, probe: Probe, outcome: Outcome, ending: Ending) -> Check | None:
        """Examine the routers and the tunnel if the packets are lost there without a reason."""
        if ending.cause not in {Cause.IN_TRANSIT, Cause.ROUTING, Cause.UNKNOWN}:
            return None
        pair = verdicts.nodes_on_path(probe, outcome)
        is_in_overlay = ending.hop.namespace.network_id or (
            probe.ends and ending.cause is Cause.IN_TRANSIT
        )
        if pair is None or not is_in_overlay:
            return None
        ends = probe.ends
        key = (*pair, ends[1].endpoint.endpoint_id if ends else "")
        if key not in self._examined:
            if sum(bool(endpoint) for _, _, endpoint in self._examined) >= MAX_EXAMINED_PATHS:
                ends = None
            self._examined[key] = find_cause(self._nodes, pair, ends, self._facts.probes)
        return self._examined[key]
