"""Tasks of a node whose container engine is down."""

from dataclasses import replace

import pytest
from support.managers.scheduling.queries import deploy, end, reasons, running, tasks
from support.managers.scheduling.services import labelled

from manager.cluster.nodes import engine_of
from swarm.contract import (
    AGENT_VERSION_LABEL,
    ENGINE_LOST_LABEL,
    ENGINE_PROBLEM_LABEL,
    STICKY_LABEL,
)
from swarm.model import EngineDescription, TaskState
from swarm.release import version

DOWN = EngineDescription(labels={AGENT_VERSION_LABEL: version(), ENGINE_PROBLEM_LABEL: "no answer"})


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


def lose_engine(world, node_id):
    """Report a long outage, and return a function that ends it."""
    before = world.store.view.nodes.require(node_id).description
    labels = {**DOWN.labels, **engine_of(before).labels, ENGINE_LOST_LABEL: "true"}
    lost = replace(before, engine=EngineDescription(labels=labels))
    world.edit_node(node_id, lambda node: replace(node, description=lost))
    return lambda: world.edit_node(node_id, lambda node: replace(node, description=before))


def test_replaceable_tasks_leave_a_lost_engine(world):
    deploy(world, world.spec("web", replicas=6))
    lose_engine(world, "n2")
    world.run(60)
    assert len(running(world)) == 6
    assert {task.node_id for task in running(world)} == {"n1", "n3"}


@pytest.mark.parametrize("kind", ["global", "sticky", "constrained", "no restart"])
def test_other_tasks_outlast_a_lost_engine(world, kind):
    settings = {
        "global": {"mode": "global"},
        "constrained": {"constraints": ["Node.ID!=n1"]},
        "no restart": {"condition": "none"},
    }
    spec = world.spec("web", replicas=3, **settings.get(kind, {}))
    if kind == "constrained":
        stop_engine(world, "n3")
    deploy(world, labelled(spec, {STICKY_LABEL: "true"}) if kind == "sticky" else spec)
    before = {task.id for task in running(world)}
    assert len(before) == 3
    restore = lose_engine(world, "n2")
    world.run(300)
    restore()
    world.run(60)
    assert {task.id for task in running(world)} == before
    assert reasons(world) == []
