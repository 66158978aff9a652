"""Relates the paths between nodes to their services. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import permutations

from swarm.reports.facts import ProbeFacts
from swarmctl.diagnose.check import Check
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.paths.loss import Pair, judge_loss


class _Users:
    """Finds the services whose traffic can take a path."""

    def __init__(self, facts: ClusterFacts) -> None:
        names = {node.id: name for name, node in facts.nodes.items()}
        self._ingress = {network.id for network in facts.networks if network.spec.ingress}
        # The services on each node's networks. The empty name stands for standalone containers.
        self._services: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
        for task in filter(facts.is_running, facts.tasks):
            service = task.service_annotations.name if task.service_id else ""
            for attachment in task.networks:
                self._services[names[task.node_id]][attachment.network.id].add(service)

    def of(self, pair: Pair) -> set[str]:
        """Return those with a task at one end, and a container or the routing mesh at the other."""
        users = set()
        for here, there in permutations(pair, 2):
            for network_id, services in self._services[here].items():
                if network_id in self._ingress or network_id in self._services[there]:
                    users |= services
        return users - {""}


def judge_lossy_paths(facts: ClusterFacts) -> Iterator[Check]:
    if any(probe.lost for probe in facts.probes.values()):
        yield from judge_loss(facts.probes, _Users(facts).of)


def probes_of(facts: ClusterFacts, service: str) -> dict[tuple[str, str], ProbeFacts]:
    """Return the probes of the paths that a service or its clients can use."""
    users = _Users(facts)
    return {
        ends: probe for ends, probe in facts.probes.items() if service in users.of(frozenset(ends))
    }
