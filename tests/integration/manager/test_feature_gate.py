"""Managers keep settings and nodes that cannot honour them apart."""

from __future__ import annotations

import pytest
from support.lab.services import process
from support.store.manager_groups import Group

from swarm.api.docker.swarmkit import control_pb2
from swarm.model import NodeState

pytestmark = [pytest.mark.parametrize("log_settings", ["raft"], indirect=True)]


@pytest.fixture
async def group(short_dir, make_swarm):
    made = Group(short_dir, make_swarm)
    try:
        await made.found()
        yield made
    finally:
        await made.close()


def create(manager):
    annotations = {"name": "db", "labels": {"overswarm.discovery": "early"}}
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

    (service,) = leader.view.services
    await leader.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=service.id))
    await (await engine.register()).close()
