"""A node that drains itself for ``swarm migrate``."""

from __future__ import annotations

from dataclasses import replace

import pytest

from manager.cluster.node_move import AVAILABILITY_LABEL, drain_step, resume
from swarm.model import (
    Annotations,
    Node,
    NodeAvailability,
    NodeSpec,
    ReplicatedService,
    Service,
    ServiceSpec,
    Task,
    TaskState,
    TaskStatus,
)

ACTIVE, PAUSE, DRAIN = NodeAvailability


def build(replicas, availability, *placement: str) -> None:
    """Create the node w1, and the service web with a running task on each of the given nodes."""
    spec = NodeSpec(annotations=Annotations(labels={"zone": "east"}), availability=availability)
    replicas.transact(lambda tx: tx.create(Node(id="w1", spec=spec)))
    size = ReplicatedService(replicas=len(placement))
    web = ServiceSpec(annotations=Annotations(name="web"), replicated=size)
    replicas.transact(lambda tx: tx.create(Service(id="s", spec=web)))
    for slot, node_id in enumerate(placement, 1):
        run(replicas, f"t{slot}", slot, node_id)


def run(replicas, task_id: str, slot: int, node_id: str) -> None:
    status = TaskStatus(state=TaskState.RUNNING)
    task = Task(id=task_id, service_id="s", slot=slot, node_id=node_id, status=status)
    replicas.transact(lambda tx: tx.create(replace(task, desired_state=TaskState.RUNNING)))


def step(replicas, *, force=False):
    """Return the pending services, the node's availability, and the tasks that are to stop."""
    pending = replicas.transact(lambda tx: drain_step(tx, "w1", force=force))
    tasks = replicas.view.tasks.all()
    stopping = [task.id for task in tasks if task.desired_state is TaskState.SHUTDOWN]
    return pending, replicas.view.nodes.require("w1").spec.availability, stopping


@pytest.mark.parametrize("placement", [("w1",), ("w1", "w2"), ("w1", "w1", "w2")])
def test_the_node_is_drained_at_once_if_waiting_would_not_help(replicas, placement):
    build(replicas, ACTIVE, *placement)
    assert step(replicas) == (["web"], DRAIN, [])


def test_one_replica_moves_first_if_all_run_on_the_node(replicas):
    build(replicas, ACTIVE, "w1", "w1", "w1")
    assert step(replicas) == (["web"], PAUSE, ["t3"])
    assert step(replicas) == (["web"], PAUSE, ["t3"])
    run(replicas, "t4", 3, "w2")
    assert step(replicas) == (["web"], DRAIN, ["t3"])


def test_force_does_not_wait(replicas):
    build(replicas, ACTIVE, "w1", "w1")
    assert step(replicas, force=True) == (["web"], DRAIN, [])


@pytest.mark.parametrize("availability", NodeAvailability)
def test_a_node_gets_back_exactly_what_it_had(replicas, availability):
    build(replicas, availability, "w2")
    before = replicas.view.nodes.require("w1").spec
    assert step(replicas) == step(replicas) == ([], DRAIN, [])
    labels = replicas.view.nodes.require("w1").spec.annotations.labels
    assert (AVAILABILITY_LABEL in labels) is (availability is not DRAIN)
    for _ in range(2):
        replicas.transact(lambda tx: resume(tx, "w1"))
        assert replicas.view.nodes.require("w1").spec == before
