"""Asks the nodes for their backends and DNS names, and reports those that stay wrong."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final

from swarm.client import Client
from swarm.reports.facts import (
    MAX_ANNOUNCEMENTS,
    AnnouncementFacts,
    AnnouncementsQuestion,
    Question,
)
from swarmctl.diagnose.check import Check, passed, unknown
from swarmctl.diagnose.health.backends import Stale, find_stale, judge_stale, unchecked_nodes
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.collect import QUICK_TIMEOUT
from swarmctl.diagnose.nodes import Nodes

PAUSES: Final = (1.0, 2.0, 3.0, 4.0)
"""Seconds before each repeated check. The end of a task takes a moment to reach all nodes."""

MAX_COMPARED: Final = 100_000
"""Largest product of nodes and endpoints for which every node lists the tasks of the others.

Above it, only this node does.
"""


def check_backends(
    client: Client, nodes: Nodes, facts: ClusterFacts, sleep: Callable[[float], None] = time.sleep
) -> Iterator[Check]:
    """Report the backends and DNS names that have no running task in several checks in a row."""
    if nodes.limit:
        return
    tables = _ask(nodes, facts)
    stale = find_stale(facts, tables)
    for pause in PAUSES:
        if not stale:
            break
        sleep(pause)
        stale = _still_stale(stale, client, nodes, facts)
    docker_nodes = {nodes.name(node.id) for node in nodes.all if nodes.is_docker_engine(node.id)}
    if stale:
        yield from judge_stale(stale, docker_nodes)
    elif names := unchecked_nodes(facts, tables):
        text = "tasks are in use that cannot be checked, because their nodes are not ready"
        yield unknown("backends", f"{text}: {', '.join(names)}")
    elif any(len(table) >= MAX_ANNOUNCEMENTS for table in tables.values()):
        yield unknown("backends", f"only {MAX_ANNOUNCEMENTS} endpoints of each node were checked")
    elif any(tables.values()):
        count = "1 node" if len(tables) == 1 else f"{len(tables)} nodes"
        yield passed("backends", f"{count} with only running tasks as backends and DNS names")


def _still_stale(
    suspects: set[Stale], client: Client, nodes: Nodes, facts: ClusterFacts
) -> set[Stale]:
    tables = _ask(nodes, facts)
    current = find_stale(replace(facts, tasks=client.tasks()), tables)
    return {task for task in current if task in suspects}


def _ask(nodes: Nodes, facts: ClusterFacts) -> dict[str, tuple[AnnouncementFacts, ...]]:
    """Return the tables of the nodes that answer, by host name.

    Compatibility with 0.7 and earlier: those nodes refuse the query. What they announce is in the
    tables of the others.
    """
    others = [node.id for name, node in facts.nodes.items() if name in facts.answers]
    others = [node_id for node_id in others if node_id != nodes.local]
    endpoints = sum(len(task.networks) for task in facts.tasks if facts.is_running(task))
    is_small = len(others) * endpoints <= MAX_COMPARED
    calls = [
        nodes.ask(
            Question(announcements=AnnouncementsQuestion(remote=remote)),
            *node_ids,
            timeout=QUICK_TIMEOUT,
        )
        for node_ids, remote in (([nodes.local], True), (others, is_small))
        if node_ids
    ]
    answers = (answer for call in calls for answer in call if not answer.error)
    return {answer.node: answer.facts.announcements for answer in answers}
