"""Managers keep settings and nodes that cannot honour them apart."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.lab.services import process
from support.store.manager_groups import Group
from support.waiting import until

from manager.rpc.membership import NEW_MEMBER, RAFT_ID_KEY
from swarm.api.docker.swarmkit import control_pb2, membership_pb2, membership_pb2_grpc
from swarm.contract import AGENT_VERSION_LABEL, VERSION_KEY
from swarm.model import EngineDescription, NodeDescription, NodeState

pytestmark = [pytest.mark.parametrize("log_settings", ["raft"], indirect=True)]


@pytest.fixture
async def group(short_dir, make_swarm):
    made = Group(short_dir, make_swarm)
    try:
        await made.found()
        yield made
    finally:
        await made.close()


def create(manager, labels=None):
    annotations = {"name": "db", "labels": labels or {"overswarm.discovery": "early"}}
    spec = {"annotations": annotations, "task": process(["true"]), "replicated": {}}
    return manager.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))


async def test_nodes_without_a_feature_in_use_cannot_join(group, code_of):
    leader = group.leader()
    await create(leader)
    engine = await leader.worker()
    code, text = await code_of(engine.register())
    assert (code, "w1 runs a Docker engine" in text) == ("FAILED_PRECONDITION", True)
    status = leader.view.nodes.require(engine.node_id).status
    assert (status.state, status.message) == (NodeState.DOWN, text)

    made = await group.admit()
    join = membership_pb2_grpc.RaftMembershipStub(made.engines[0].connect()).Join(
        membership_pb2.JoinRequest(addr=made.target),
        metadata=((RAFT_ID_KEY, NEW_MEMBER), (VERSION_KEY, "0.1.0")),
    )
    assert "its managers need the current release" in (await code_of(join))[1]

    (service,) = leader.view.services
    await leader.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=service.id))
    await (await engine.register()).close()

    await create(leader, {"overswarm.sticky": "true"})
    join = membership_pb2_grpc.RaftMembershipStub(made.engines[0].connect()).Join(
        membership_pb2.JoinRequest(addr=made.target),
        metadata=((RAFT_ID_KEY, NEW_MEMBER), (VERSION_KEY, "0.2.0")),
    )
    assert "Overswarm 0.2 does not support" in (await code_of(join))[1]


async def test_a_follower_does_not_rely_on_the_leader(group, code_of, monkeypatch):
    """The leader checks nothing here, as one of release 0.1.0 would."""
    await group.add()
    leader, follower = group.leader(), group.followers[0]
    monkeypatch.setattr("manager.cluster.services.use_features", lambda *_: None)
    engine = EngineDescription(labels={AGENT_VERSION_LABEL: "0.1.0"})
    old = replace(leader.view.nodes.managers()[0], description=NodeDescription(engine=engine))
    await leader.manager.store.transact(lambda tx: tx.update(old))
    await until(lambda: follower.view.nodes.require(old.id).description == old.description)
    code, text = await code_of(create(follower))
    assert (code, "runs Overswarm 0.1.0" in text) == ("FAILED_PRECONDITION", True)
    assert not leader.view.services.all()
