"""Tasks of a node whose container engine is down."""

from dataclasses import replace

from support.managers.scheduling.queries import deploy, end, reasons, running, tasks

from swarm.contract import AGENT_VERSION_LABEL, ENGINE_PROBLEM_LABEL
from swarm.model import EngineDescription, TaskState

DOWN = EngineDescription(labels={AGENT_VERSION_LABEL: "0.2.0", ENGINE_PROBLEM_LABEL: "no answer"})


def stop_engine(world, node_id):
    world.edit_node(node_id, lambda n: replace(n, description=replace(n.description, engine=DOWN)))


def test_a_lost_task_is_replaced_without_the_restart_delay(world):
    deploy(world, world.spec("web"))
    (lost,) = running(world)
    stop_engine(world, lost.node_id)
    end(world, lost, TaskState.SHUTDOWN)
    world.run(1)
    successor = tasks(world)[-1]
    assert successor.desired_state is TaskState.RUNNING
    assert successor.node_id not in {"", lost.node_id}


def test_a_pending_task_names_the_outage(world):
    for node_id in ("n1", "n2", "n3"):
        stop_engine(world, node_id)
    deploy(world, world.spec("web"))
    assert reasons(world) == ["no suitable node (the container engine is down on 3 nodes)"]
