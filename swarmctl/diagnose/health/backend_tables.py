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
from swarmctl.diagnose.health.backends import find_stale, judge_stale, unchecked_nodes
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.collect import QUICK_TIMEOUT
from swarmctl.diagnose.nodes import TIMEOUT, Answer, Nodes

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
    reader = _TableReader(nodes, facts)
    tables = reader.read()
    stale = find_stale(facts, tables)
    for pause in PAUSES:
        if not stale:
            break
        sleep(pause)
        later = reader.read()
        current = find_stale(replace(facts, tasks=client.tasks()), later)
        stale = {task for task in current if task in stale}
    docker_nodes = {nodes.name(node.id) for node in nodes.all if nodes.is_docker_engine(node.id)}
    if stale:
        yield from judge_stale(stale, docker_nodes)
    elif names := unchecked_nodes(facts, tables):
        text = "tasks are in use that cannot be checked, because their nodes are not ready"
        yield unknown("backends", f"{text}: {', '.join(names)}")
    elif reader.errors:
        for name, error in sorted(reader.errors.items()):
            yield unknown("backends", f"the backends of {name} were not checked: {error}")
    elif any(len(table) >= MAX_ANNOUNCEMENTS for table in tables.values()):
        yield unknown("backends", f"only {MAX_ANNOUNCEMENTS} endpoints of each node were checked")
    elif any(tables.values()):
        count = "1 node" if len(tables) == 1 else f"{len(tables)} nodes"
        yield passed("backends", f"{count} with only running tasks as backends and DNS names")


class _TableReader:
    """Reads the nodes' tables, and gives a slow node a second attempt with more time.

    Attributes:
        errors: why a node that seemed healthy has not sent its table, by host name.
    """

    def __init__(self, nodes: Nodes, facts: ClusterFacts) -> None:
        self.errors: dict[str, str] = {}
        self._nodes = nodes
        self._facts = facts
        responsive = {node.id for name, node in facts.nodes.items() if name in facts.answers}
        self._others = responsive - {nodes.local}
        endpoints = sum(len(task.networks) for task in facts.tasks if facts.is_running(task))
        self._is_small = len(self._others) * endpoints <= MAX_COMPARED

    def read(self) -> dict[str, tuple[AnnouncementFacts, ...]]:
        """Return the tables of the nodes that answer, by host name."""
        answers = self._ask({self._nodes.local, *self._others}, QUICK_TIMEOUT)
        slow = {answer.node_id for answer in answers if self._deserves_retry(answer)}
        retries = self._ask(slow, TIMEOUT)
        self.errors |= {answer.node: answer.error for answer in retries if answer.error}
        successes = (answer for answer in answers + retries if not answer.error)
        return {answer.node: answer.facts.announcements for answer in successes}

    def _deserves_retry(self, answer: Answer) -> bool:
        if not answer.error or answer.node in self.errors:
            return False
        # Other checks report the nodes that are absent, silent or stalled.
        facts = self._facts
        is_responsive = answer.node in facts.answers and answer.node not in facts.stalls
        return is_responsive and answer.node_id in facts.ready

    def _ask(self, node_ids: set[str], timeout: float) -> list[Answer]:
        calls = []
        local, others = node_ids - self._others, node_ids & self._others
        for group, remote in ((local, True), (others, self._is_small)):
            if group:
                question = Question(announcements=AnnouncementsQuestion(remote=remote))
                calls.append(self._nodes.ask(question, *sorted(group), timeout=timeout))
        return [answer for call in calls for answer in call]
