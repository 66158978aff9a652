"""Subnets that are added to a network in use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from swarm.api.docker.swarmkit import types_pb2
from swarm.api.overswarm.v1 import networks_pb2, networks_pb2_grpc


async def test_a_node_hears_of_the_new_subnet_of_its_network(swarm: Any) -> None:
    network = await swarm.network("web")
    engine = await swarm.worker()
    session = await engine.register()
    task_id = await engine.attach("web")
    await session.assignments.until(lambda _: task_id in session.known())
    answer = await networks_pb2_grpc.NetworksStub(swarm.local).AddSubnets(
        networks_pb2.AddSubnetsRequest(
            network_id=network.id, subnets=[types_pb2.IPAMConfig(subnet="10.66.0.0/16")]
        )
    )
    assert [each.subnet for each in answer.network.ipam.configs] == ["10.0.1.0/24", "10.66.0.0/16"]

    def knows(journal: Any) -> bool:
        networks = [each.network for each in journal.messages[-1].node.attachments]
        return any(
            each.id == network.id and each.ipam.configs[-1].subnet == "10.66.0.0/16"
            for each in networks
        )

    await session.session.until(knows)


async def test_only_managers_may_add_subnets(swarm: Any, code_of: Callable[..., Any]) -> None:
    engine = await swarm.engine().join(swarm.worker_token)
    stub = networks_pb2_grpc.NetworksStub(engine.channel(engine.credentials))
    code, _ = await code_of(stub.AddSubnets(networks_pb2.AddSubnetsRequest(network_id="x")))
    assert code == "PERMISSION_DENIED"
