"""What the managers do for ``swarm migrate``."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from manager.cluster.network_keys import with_first_keys, with_rotated_keys
from manager.cluster.node_move import AVAILABILITY_LABEL, drain_step, resume, rewind_keys
from manager.cluster.nodes import update_node
from swarm.api.docker.swarmkit import specs_pb2
from swarm.contract import GOSSIP_KEYS
from swarm.errors import InvalidArgumentError
from swarm.model import (
    Annotations,
    Cluster,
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


def test_force_does_not_wait_for_a_start_first_replacement(replicas):
    build(replicas, ACTIVE, "w1", "w2")
    web = replicas.view.services.require("s")
    update = specs_pb2.UpdateConfig(order=specs_pb2.UPDATE_ORDER_START_FIRST).SerializeToString()
    replicas.transact(lambda tx: tx.update(replace(web, spec=replace(web.spec, update=update))))
    assert step(replicas) == (["web"], DRAIN, [])
    assert step(replicas, force=True) == (["web"], DRAIN, ["t1"])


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


@pytest.mark.parametrize("rotations", [0, 1, 2, 3, 40])
def test_keys_go_back_in_steps_that_an_engine_can_follow(replicas, rotations):
    def gossip(keys):
        return sorted(key.lamport_time for key in keys if key.subsystem == GOSSIP_KEYS)

    cluster = with_first_keys(Cluster(id="c"), os.urandom)
    dockers = cluster.network_bootstrap_keys
    for _ in range(rotations):
        cluster = with_rotated_keys(cluster, os.urandom)
    replicas.transact(lambda tx: tx.create(cluster))
    seen = [gossip(cluster.network_bootstrap_keys)]
    while replicas.transact(lambda tx: rewind_keys(tx, dockers)) and len(seen) < 9:
        seen.append(gossip(replicas.view.clusters.only().network_bootstrap_keys))
    assert len(seen) == min(max(rotations, 1), 3)
    for old, new in zip(seen, [*seen[1:], gossip(dockers)], strict=True):
        assert len(set(new) - set(old)) <= 1
        assert new[1] in old  # nodes that are ahead and those that lag understand each other
        assert old[1] in new
    with pytest.raises(InvalidArgumentError, match="needs 3 keys"):
        replicas.transact(lambda tx: rewind_keys(tx, dockers[1:]))


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"availability": DRAIN}, DRAIN),
        ({"availability": PAUSE}, PAUSE),
        ({"annotations": Annotations(labels={AVAILABILITY_LABEL: "active", "a": "b"})}, ACTIVE),
    ],
)
def test_a_node_cannot_undo_the_availability_that_an_administrator_has_set(
    replicas, change, expected
):
    build(replicas, ACTIVE, "w1")
    step(replicas)
    node = replicas.view.nodes.require("w1")
    replicas.transact(lambda tx: update_node(tx, node, replace(node.spec, **change), {}, int))
    replicas.transact(lambda tx: resume(tx, "w1"))
    assert replicas.view.nodes.require("w1").spec.availability is expected
