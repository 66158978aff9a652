"""A port between nodes counts as closed only if repeated attempts fail too."""

import pytest

from swarm.reports.facts import ConnectionFacts, Facts, Target
from swarmctl.diagnose.health.connection_tests import ConnectionTests
from swarmctl.diagnose.nodes import Answer

TARGETS = [("m1", Target(protocol="tcp", host="192.0.2.1", port=port)) for port in (7946, 2377)]


class ScriptedNodes:
    name = staticmethod(str.upper)

    def __init__(self, replies):
        self.replies = iter(replies)
        self.ports = []

    def ask(self, question, node_id):
        self.ports.append([target.port for target in question.connect.targets])
        results = tuple(ConnectionFacts(error=error) for error in next(self.replies))
        return iter([Answer(node_id=node_id, node=node_id, facts=Facts(connections=results))])


@pytest.mark.parametrize(
    ("replies", "error"),
    [
        ([("", "")], ""),
        ([("", "no answer"), ("no answer", "", "no answer")], ""),
        ([("", "no answer"), ("no answer",) * 3], "no answer"),
        ([("", "no answer"), ()], "no answer"),  # The second query fails.
    ],
)
def test_only_failures_are_repeated(replies, error):
    nodes = ScriptedNodes(replies)
    results = ConnectionTests(nodes, {"w1": TARGETS}).results()
    assert [(test.source, test.target, test.port, test.error) for test in results] == [
        ("W1", "M1", 7946, ""),
        ("W1", "M1", 2377, error),
    ]
    assert nodes.ports == [[7946, 2377], [2377] * 3][: len(replies)]
