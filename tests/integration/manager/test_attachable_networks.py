"""What nodes are told about networks for their container engines."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from swarm.api.docker.swarmkit import control_pb2
from swarm.api.overswarm.v1 import networks_pb2, networks_pb2_grpc

pytestmark = pytest.mark.slow


async def test_a_worker_follows_the_attachable_networks(swarm: Any) -> None:
    blue = await swarm.network("blue")
    await swarm.network("services", attachable=False)
    engine = await swarm.worker()
    await engine.register()
    stub = networks_pb2_grpc.AttachableNetworksStub(engine.conn)
    stream = stub.WatchNetworks(networks_pb2.WatchNetworksRequest())

    async def names() -> list[str]:
        async with asyncio.timeout(10):
            answer = await stream.read()
        assert all(network.ipam.configs[0].subnet for network in answer.networks)
        return sorted(network.spec.annotations.name for network in answer.networks)

    assert await names() == ["blue"]
    await swarm.network("ignored", attachable=False)
    await swarm.network("green")
    assert await names() == ["blue", "green"]
    await swarm.control.RemoveNetwork(control_pb2.RemoveNetworkRequest(network_id=blue.id))
    assert await names() == ["green"]
    stream.cancel()
