"""The state in a backup is adapted to nodes that have kept running."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest
from unit.cluster.test_node_move import run

from manager.cluster.network_keys import with_first_keys, with_rotated_keys
from manager.cluster.networks import create_network
from manager.cluster.nodes import register_node, set_presence
from manager.cluster.restore import (
    mark_unseen_nodes,
    refuse_node_of_live_swarm,
    skip_used_key_times,
    unconfirmed_services,
)
from manager.cluster.service_status import count_tasks
from manager.cluster.successors import follow_successor
from manager.process.from_backup import read_backup
from manager.store import Store
from swarm.api.overswarm.v1 import backup_pb2
from swarm.contract import UNSEEN_LABEL
from swarm.errors import PreconditionError
from swarm.model import (
    Annotations,
    Cluster,
    EngineDescription,
    IPAMConfig,
    IPAMOptions,
    NetworkSpec,
    Node,
    NodeDescription,
    NodeState,
    NodeStatus,
    ReplicatedService,
    Service,
    ServiceSpec,
    TaskState,
)
from swarm.presence import Presence
from swarm.reports.restore import is_unseen

DESCRIPTION = NodeDescription(engine=EngineDescription(labels={"a": "b"}))


@pytest.fixture
def restored(replicas):
    """A restored swarm whose only task was on w1."""
    for name, state in (("new", "READY"), ("w1", "READY"), ("w2", "DISCONNECTED"), ("w3", "DOWN")):
        node = Node(id=name, description=DESCRIPTION, status=NodeStatus(state=NodeState[state]))
        replicas.transact(lambda tx, node=node: tx.create(node))
    spec = ServiceSpec(
        annotations=Annotations(name="web"), replicated=ReplicatedService(replicas=1)
    )
    replicas.transact(lambda tx: tx.create(Service(id="s", spec=spec)))
    run(replicas, "t1", 1, "w1")
    assert unconfirmed_services(replicas.view) == ()
    replicas.transact(lambda tx: mark_unseen_nodes(tx, "new"))
    assert unconfirmed_services(replicas.view) == ("s",)
    return replicas


def test_only_an_unseen_node_with_a_manager_since_the_restore_is_refused(restored):
    nodes = restored.view.nodes
    restored_at = int(nodes.require("w1").description.engine.labels[UNSEEN_LABEL])
    with pytest.raises(PreconditionError, match="another manager since the restore"):
        refuse_node_of_live_swarm(nodes.require("w1"), restored_at + 1)
    refuse_node_of_live_swarm(nodes.require("w1"), restored_at - 1)
    refuse_node_of_live_swarm(nodes.require("new"), restored_at + 1)
    timeless = EngineDescription(labels={UNSEEN_LABEL: "true"})  # from a restore by 0.13
    refuse_node_of_live_swarm(Node(description=NodeDescription(engine=timeless)), restored_at + 1)


def test_a_node_is_not_ready_before_it_connects(restored):
    states = {node.id: node.status.state.name for node in restored.view.nodes.all()}
    assert states == {"new": "READY", "w1": "UNKNOWN", "w2": "UNKNOWN", "w3": "DOWN"}
    restored.transact(lambda tx: register_node(tx, "w1", DESCRIPTION, "192.0.2.1"))
    assert [node.id for node in restored.view.nodes.all() if is_unseen(node)] == ["w2", "w3"]
    assert unconfirmed_services(restored.view) == ()


def test_a_service_awaits_a_dead_node_until_its_task_is_given_up(restored):
    restored.transact(lambda tx: set_presence(tx, "w1", Presence.DOWN, "heartbeat failure"))
    assert unconfirmed_services(restored.view) == ("s",)
    task = replace(restored.view.tasks.require("t1"), desired_state=TaskState.SHUTDOWN)
    restored.transact(lambda tx: tx.update(task))
    assert unconfirmed_services(restored.view) == ()


def test_new_keys_do_not_reuse_the_times_of_those_since_the_backup(replicas):
    lost = backed_up = with_first_keys(Cluster(id="c"), os.urandom)
    for _ in range(1000):
        lost = with_rotated_keys(lost, os.urandom)
    replicas.transact(lambda tx: tx.create(backed_up))
    replicas.transact(lambda tx: skip_used_key_times(tx, bytes))
    cluster = replicas.view.clusters.only()
    assert cluster.network_bootstrap_keys == backed_up.network_bootstrap_keys
    assert cluster.encryption_key_lamport_clock > lost.encryption_key_lamport_clock


@pytest.mark.parametrize(("node_id", "first"), [("", "10.5.0.129/24"), ("migrated", "10.5.0.2/24")])
def test_a_restore_avoids_the_addresses_of_newer_tasks(replicas, tmp_path, node_id, first):
    ipam = IPAMOptions(configs=(IPAMConfig(subnet="10.5.0.0/24"),))
    spec = NetworkSpec(annotations=Annotations(name="blue"), ipam=ipam)
    replicas.transact(lambda tx: tx.clusters.all() or tx.create(Cluster(id="c")))
    network = replicas.transact(lambda tx: create_network(tx, spec, network_id="blue"))
    store = replicas.machines[0]
    state = backup_pb2.ClusterState(index=store.index, snapshot=store.snapshot(), node_id=node_id)
    (tmp_path / "backup").write_bytes(state.SerializeToString())

    saved = read_backup(tmp_path / "backup")

    restored = Store(clock_ns=lambda: 0)
    restored.restore(saved.index, saved.snapshot)
    (pool,) = restored.view.pools(network.id)
    assert pool.text(pool.next_free(0)) == first


def test_a_task_counts_only_once_its_node_has_connected(restored):
    assert count_tasks(restored.view, "s").running == 0
    restored.transact(lambda tx: register_node(tx, "w1", DESCRIPTION, "192.0.2.1"))
    assert count_tasks(restored.view, "s").running == 1


def test_a_successor_does_not_wait_until_the_lost_node_is_down(restored):
    restored.transact(lambda tx: tx.create(Cluster(id="c")))
    restored.transact(lambda tx: follow_successor(tx, "web", "w1", "new"))
    assert restored.view.tasks.require("t1").desired_state is TaskState.SHUTDOWN
