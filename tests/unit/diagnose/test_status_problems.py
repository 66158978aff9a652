"""A node's problem and remedy reach the doctor intact, whatever punctuation they contain."""

import pytest

from swarm import model
from swarm.api import codec
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import ENGINE_PROBLEM_LABEL, ENGINE_PROBLEM_PREFIX
from swarm.reports.facts import NodeFacts
from swarm.reports.problems import Problem, problem_in, status_message
from swarmctl.diagnose.health.cluster_facts import ClusterFacts
from swarmctl.diagnose.health.compat_problems import (
    local_engine_problem,
    local_status_problem,
    status_problem,
)
from swarmctl.diagnose.health.members import judge_nodes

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


def test_the_fields_of_the_local_daemon_are_used():
    info = local_pb2.InfoResponse(problem=MESSAGE)
    info.status_problem.CopyFrom(codec.encode(PROBLEM))
    info.engine_problem.CopyFrom(codec.encode(PROBLEM))
    assert local_status_problem(info) == local_engine_problem(info) == PROBLEM


def test_an_answer_about_another_problem_is_ignored():
    assert status_problem("eth0 is down: set it up", PROBLEM).remedy == "set it up"


def test_the_strings_of_an_older_daemon_are_split():
    error = f"no manager; {ENGINE_PROBLEM_PREFIX}/run/docker.sock is down. Start it"
    info = local_pb2.InfoResponse(problem="eth0 is down: set it up", error=error)
    assert local_status_problem(info).remedy == "set it up"
    assert local_engine_problem(info).remedy == "Start it"
