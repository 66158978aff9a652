"""What nodes are told about networks for their container engines."""

from __future__ import annotations

import asyncio
from typing import Any

from manager.rpc import network_confirmations, service_names
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.overswarm.v1 import networks_pb2, networks_pb2_grpc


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


async def test_a_worker_follows_the_subnets_of_all_networks(swarm: Any) -> None:
    engine = await swarm.worker()
    await engine.register()
    stub = networks_pb2_grpc.AttachableNetworksStub(engine.conn)
    stream = stub.WatchNetworks(networks_pb2.WatchNetworksRequest(wants_subnets=True))
    first = await stream.read()
    assert first.pools[0] == "10.0.0.0/8"
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = "private"
    for subnet in ("172.18.0.0/16", "172.19.0.0/16"):
        request.spec.ipam.configs.add(subnet=subnet)
    network = (await swarm.control.CreateNetwork(request)).network
    second = await stream.read()
    assert (list(second.subnets), list(second.networks)) == ([*first.subnets, "172.18.0.0/15"], [])
    await swarm.control.RemoveNetwork(control_pb2.RemoveNetworkRequest(network_id=network.id))
    assert await stream.read() == first
    stream.cancel()


async def test_a_worker_learns_the_services_on_its_own_networks(swarm: Any) -> None:
    blue, secret = await swarm.network("blue"), await swarm.network("secret")
    engine = await swarm.worker()
    await engine.register()
    await engine.attach("blue")

    async def create(name: str, network_id: str, *, round_robin: bool = False) -> Any:
        request = control_pb2.CreateServiceRequest()
        request.spec.annotations.name = name
        request.spec.task.container.image = "nginx"
        request.spec.task.networks.add(target=network_id, aliases=[f"{name}-alias"])
        request.spec.replicated.replicas = 0
        request.spec.endpoint.mode = int(round_robin)
        return (await swarm.control.CreateService(request)).service

    async def names() -> list[tuple[str, list[str], list[str]]]:
        async with asyncio.timeout(10):
            answer = await stream.read()
        return [(each.name, list(each.aliases), list(each.virtual_ips)) for each in answer.services]

    db = await create("db", blue.id)
    await create("hidden", secret.id)
    request = networks_pb2.WatchServiceNamesRequest(network_ids=[blue.id, secret.id])
    stream = networks_pb2_grpc.ServiceNamesStub(engine.conn).WatchServiceNames(request)
    assert await names() == [("db", ["db-alias"], [db.endpoint.virtual_ips[0].addr.split("/")[0]])]
    await create("also-hidden", secret.id)
    await swarm.control.RemoveService(control_pb2.RemoveServiceRequest(service_id=db.id))
    assert await names() == [("", [], [])]
    await create("peers", blue.id, round_robin=True)
    assert await names() == [("peers", ["peers-alias"], [])]
    stream.cancel()


async def test_a_worker_learns_that_a_service_stays_stopped(swarm, monkeypatch):
    monkeypatch.setattr(service_names, "RECHECK_SECONDS", 0.01)
    monkeypatch.setattr(service_names, "REUSE_SECONDS", 0)
    blue = await swarm.network("blue")
    engine = await swarm.worker()
    await engine.register()
    await engine.attach("blue")
    request = networks_pb2.WatchServiceNamesRequest(network_ids=[blue.id])
    stream = networks_pb2_grpc.ServiceNamesStub(engine.conn).WatchServiceNames(request)
    await stream.read()

    async def becomes(*, idle):
        async with asyncio.timeout(30):
            while [each.idle for each in (await stream.read()).services] != [idle]:
                pass

    create = control_pb2.CreateServiceRequest()
    create.spec.annotations.name = "db"
    create.spec.task.container.image = "nginx"
    create.spec.task.networks.add(target=blue.id)
    create.spec.task.placement.constraints.append("node.hostname==w2")
    getattr(create.spec, "global").SetInParent()
    await swarm.control.CreateService(create)
    await becomes(idle=True)
    await (await swarm.worker("w2")).register()
    await becomes(idle=False)
    stream.cancel()


async def test_a_new_network_waits_for_the_nodes_that_confirm(swarm, monkeypatch):
    engine = await swarm.worker()
    await engine.register()
    node = networks_pb2_grpc.AttachableNetworksStub(engine.conn)
    stream = node.WatchNetworks(networks_pb2.WatchNetworksRequest(confirms=True))
    await stream.read()

    async def count_late(network, seconds):
        monkeypatch.setattr(network_confirmations, "CONFIRM_SECONDS", seconds)
        request = networks_pb2.AwaitNetworkRequest(network_id=network.id)
        response = await networks_pb2_grpc.NetworksStub(swarm.local).AwaitNetwork(request)
        return len(response.late_nodes)

    blue = await swarm.network("blue")
    waiting = asyncio.create_task(count_late(blue, 3600))
    (sent,) = (await stream.read()).networks
    await node.ConfirmNetworks(networks_pb2.ConfirmNetworksRequest(version=sent.meta.version.index))
    assert await waiting == 0
    assert await count_late(await swarm.network("green"), 0.01) == 1
    # A node that has missed one deadline delays no further network.
    assert await count_late(await swarm.network("red"), 3600) == 1
    stream.cancel()


async def test_the_addresses_of_a_network_are_counted(swarm):
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = "blue"
    request.spec.ipv6_enabled = True
    request.spec.ipam.configs.add(subnet="10.9.0.0/24", range="10.9.0.64/28", gateway="10.9.0.1")
    request.spec.ipam.configs.add(subnet="fd00:9::/48")
    network = (await swarm.control.CreateNetwork(request)).network
    usage = await networks_pb2_grpc.NetworksStub(swarm.local).GetAddressUsage(
        networks_pb2.GetAddressUsageRequest(network_id=network.id)
    )
    counts = {subnet.subnet: (subnet.in_use, subnet.available) for subnet in usage.subnets}
    assert counts == {"10.9.0.0/24": (3, 16), "fd00:9::/48": (2, 2**64 - 1)}
