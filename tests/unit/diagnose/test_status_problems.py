"""A node's problem and remedy reach the doctor intact, whatever punctuation they contain."""

import pytest

from swarm import model
from swarm.api import codec
from swarm.contract import ENGINE_PROBLEM_LABEL
from swarm.reports.facts import NodeFacts
from swarm.reports.problems import Problem, problem_in, status_message
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.members import judge_nodes, status_problem

PROBLEM = Problem(text="it failed. Cause: unknown", remedy="stop it; wait. Then: start it")
MESSAGE = status_message(PROBLEM.text, PROBLEM.remedy)


@pytest.mark.parametrize("state", [model.NodeState.DISCONNECTED, model.NodeState.READY])
def test_the_fields_of_a_nodes_answer_are_used(state):
    engine = model.EngineDescription(labels={ENGINE_PROBLEM_LABEL: MESSAGE})
    node = model.Node(
        id="w1",
        status=model.NodeStatus(state=state, message=MESSAGE),
        description=model.NodeDescription(engine=engine),
    )
    answer = NodeFacts(status_problem=problem_in(MESSAGE), engine_problem=problem_in(MESSAGE))
    facts = ClusterFacts(
        nodes={"w1": codec.loads(model.Node, codec.dumps(node))},
        answers={"w1": codec.decode(NodeFacts, codec.encode(answer))},
        now=0,
    )
    (check,) = judge_nodes(facts)
    assert check.text.endswith(PROBLEM.text)
    assert check.fix == PROBLEM.remedy


def test_an_answer_about_another_problem_is_ignored():
    assert status_problem("eth0 is down: set it up", PROBLEM).remedy == "set it up"
