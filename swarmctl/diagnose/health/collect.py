"""Collects :class:`ClusterFacts` from the managers and agents. All functions block."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Final

from swarm.api import codec
from swarm.api.overswarm.v1 import rollouts_pb2
from swarm.client import Client
from swarm.model import NodeState
from swarm.reports.facts import NodeFacts, NodeQuestion, Question, StallsQuestion
from swarm.reports.rollout import RolloutReport
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.nodes import Answer, Nodes
from swarmctl.text import natural

QUICK_TIMEOUT: Final = 4.0
"""Timeout in seconds for queries that a node can answer without sending probes."""

STALLS_TIMEOUT: Final = 6.0
"""Timeout in seconds for the query about stalls, in which a node may wait for its manager."""


def read_cluster(client: Client, nodes: Nodes) -> ClusterFacts:
    """Read the cluster's nodes and settings. On a worker, the result is mostly empty."""
    cluster = None if nodes.limit else client.cluster()
    info = client.info()
    return ClusterFacts(
        outage=nodes.limit if info.manager else "",
        nodes={nodes.name(node.id): node for node in nodes.all},
        autolock=cluster.spec.encryption_config.auto_lock_managers if cluster else None,
        has_etcd=info.log == "etcd",
        clients=cluster.client_certificates if cluster else (),
        homes=cluster.slot_homes if cluster else (),
        now=time.time_ns(),
    )


def read_rollouts(client: Client) -> dict[str, RolloutReport]:
    """Read the scheduler's reports on all services, by service ID."""
    response = client.rollouts.ListRollouts(rollouts_pb2.ListRolloutsRequest())
    return {report.service_id: codec.decode(RolloutReport, report) for report in response.reports}


def with_answers(facts: ClusterFacts, nodes: Nodes, *, lists_routes: bool = False) -> ClusterFacts:
    """Query the status of all nodes, and return a copy of ``facts`` with their answers."""
    stall_answers = nodes.ask(Question(stalls=StallsQuestion()), timeout=STALLS_TIMEOUT)
    start = time.time_ns()
    answers: dict[str, NodeFacts] = {}
    errors: dict[str, str] = {}
    skews: dict[str, int] = {}
    absent = {node.id for node in nodes.all if node.status.state is not NodeState.READY}

    def record(answer: Answer) -> None:
        own = answer.facts.node
        if own is not None:
            errors.pop(answer.node, None)
            answers[answer.node] = own
            skews[answer.node] = _skew(own.time or 0, start, time.time_ns())
        elif not answer.unasked and answer.node_id not in absent:
            errors[answer.node] = answer.error

    question = Question(node=NodeQuestion(lists_routes=lists_routes))
    for answer in nodes.ask(question, timeout=QUICK_TIMEOUT):
        record(answer)
    responsive = [answer for answer in stall_answers if not answer.error]
    stalls = {answer.node: answer.facts.stalls for answer in responsive if answer.facts.stalls}
    # An agent that responds and has no stalled part is only slow, so it gets more time.
    slow = [each.node_id for each in responsive if each.node in errors and each.node not in stalls]
    if slow:
        for answer in nodes.ask(question, *slow):
            record(answer)
    answers = {name: answers[name] for name in sorted(answers, key=natural)}
    return replace(facts, answers=answers, errors=errors, skews=skews, stalls=stalls)


def _skew(remote_time: int, start: int, end: int) -> int:
    """Return the minimum skew of a remote clock that was read between ``start`` and ``end``."""
    if remote_time > end:
        return remote_time - end
    return min(remote_time - start, 0)
