"""Which nodes get more time for the doctor's query."""

from __future__ import annotations

import pytest

from swarm.reports.facts import Facts, NodeFacts
from swarm.reports.stalls import Stall
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.collect import with_answers
from swarmctl.diagnose.nodes import TIMEOUT, Answer


class OneNode:
    """A node that needs so many seconds for its stalls and for its status."""

    all = ()

    def __init__(self, for_stalls, for_status, stalls):
        self.for_stalls, self.for_status, self.stalls = for_stalls, for_status, stalls
        self.status_queries = 0

    def ask(self, question, *_, timeout=TIMEOUT):
        seconds, facts = self.for_stalls, Facts(stalls=self.stalls)
        if question.node is not None:
            self.status_queries += 1
            seconds, facts = self.for_status, Facts(node=NodeFacts())
        result = {"facts": facts} if seconds < timeout else {"error": "silent"}
        yield Answer(node_id="id", node="w1", **result)


@pytest.mark.parametrize(
    ("node", "queries", "answers"),
    [
        pytest.param((0, 1, ()), 1, True, id="quick"),
        pytest.param((1, 8, ()), 2, True, id="slow"),
        pytest.param((1, 99, ()), 2, False, id="too slow"),
        pytest.param((1, 99, (Stall(),)), 1, False, id="stalled"),
        pytest.param((99, 99, ()), 1, False, id="hung"),
    ],
)
def test_only_a_slow_node_is_asked_again(node, queries, answers):
    nodes = OneNode(*node)
    facts = with_answers(ClusterFacts(now=0), nodes)
    assert nodes.status_queries == queries
    assert ("w1" in facts.answers, "w1" in facts.errors) == (answers, not answers)
    assert bool(facts.stalls) == bool(nodes.stalls)
