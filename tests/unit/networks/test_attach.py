"""Attaching and detaching containers."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from dataclasses import replace
from typing import Any

import pytest
from support.samples.networks import CONTAINER, VTEP, SampleNode, network, request
from support.waiting import until

from agent.gossip.records import (
    ENDPOINT_TABLE,
    PEER_TABLE,
    Owner,
    PeerRecord,
    decode_endpoint_untrusted,
    decode_peer_untrusted,
)
from agent.networks import NetnsOwner
from agent.networks.attachment import MAX_ALIASES
from swarm import model
from swarm.errors import (
    ConflictError,
    HostError,
    InvalidArgumentError,
    NotFoundError,
    SwarmError,
)
from swarm.model import (
    NodeAvailability,
    TaskState,
)


def tables_during(world: SampleNode, step: str) -> set[str]:
    """Return a set that records which gossip tables have entries during a data plane step."""
    tables, method = set[str](), getattr(world.dataplane, step)

    async def observe(*arguments: Any) -> None:
        await method(*arguments)
        tables.update(table for table, _, _ in world.gossip.entries)

    setattr(world.dataplane, step, observe)
    return tables


async def test_other_nodes_learn_the_location_first_and_the_name_once_it_works(
    world: SampleNode,
) -> None:
    early = tables_during(world, "attach")
    async with world.start() as networks:
        attachment = await networks.connector.attach(request(aliases=("api",)))
    assert attachment.addresses == ("10.0.1.2/24",)
    assert attachment.mac == "02:42:0a:00:01:02"
    assert attachment.interface == "eth0"
    assert early == {PEER_TABLE}
    assert list(world.dataplane.endpoints) == [attachment.endpoint_id]
    assert world.dns.served == {CONTAINER: (network().id,)}
    assert world.session.statuses == {"task2": TaskState.RUNNING}
    records = {table: value for (table, _, _), value in world.gossip.entries.items()}
    assert decode_peer_untrusted(records[PEER_TABLE]) == PeerRecord(
        endpoint_ip="10.0.1.2/24",
        endpoint_mac="02:42:0a:00:01:02",
        tunnel_endpoint_ip=str(VTEP),
        owner=Owner(container="web"),
    )
    named = decode_endpoint_untrusted(records[ENDPOINT_TABLE])
    assert (named.name, named.task_aliases) == ("web", ("api", CONTAINER[:12]))
    found = world.names.lookup([network().id], "api", "A")
    assert found == (ipaddress.ip_address("10.0.1.2"),)


async def test_a_detach_stops_the_senders_first_and_leaves_nothing(world: SampleNode) -> None:
    late, release = tables_during(world, "detach"), world.session.detach_network

    async def release_if_unused(attachment_id: str) -> None:
        assert not world.dataplane.endpoints, "another container may get its address"
        await release(attachment_id)

    world.session.detach_network = release_if_unused
    async with world.start() as networks:
        attachment = await networks.connector.attach(request())
        await networks.detacher.detach(attachment.endpoint_id)
        await until(lambda: not world.session.known)
    assert not late
    assert not world.dataplane.endpoints
    assert not world.dataplane.networks
    assert not world.dns.served
    assert not world.gossip.joined
    assert not world.gossip.entries
    assert world.run.attachments() == []
    assert world.run.networks() == []
    assert world.names.lookup([network().id], "web", "A") is None


async def test_a_network_stays_while_it_has_endpoints(world: SampleNode) -> None:
    async with world.start() as networks:
        first = await networks.connector.attach(request())
        await networks.connector.attach(request(container_id="d" * 64, container_name="other"))
        await networks.detacher.detach(first.endpoint_id)
        assert network().id in world.dataplane.networks
        assert network().id in world.gossip.joined


async def test_the_first_network_has_the_default_route(world: SampleNode) -> None:
    async with world.start() as networks:
        one = await networks.connector.attach(request("backend1"))
        two = await networks.connector.attach(request("backend2"))
        assert (one.interface, two.interface) == ("eth0", "eth1")
        assert (one.default_route, two.default_route) == (True, False)
        assert world.dns.served[CONTAINER] == (network(1).id, network(2).id)
        await networks.detacher.detach(one.endpoint_id)
        again = await networks.connector.attach(request("backend1"))
        assert again.interface == "eth0"


async def test_a_namespace_keeps_its_default_route(world: SampleNode) -> None:
    async with world.start() as networks:
        attachment = await networks.connector.attach(
            request(owner=NetnsOwner.OTHER, outbound=False)
        )
    assert not attachment.default_route


async def test_a_namespace_that_vanished_is_detached(world: SampleNode) -> None:
    """An engine that was killed does not detach its containers."""
    async with world.start() as networks:
        await networks.connector.attach(request(owner=NetnsOwner.OTHER, netns="/proc/self/ns/net"))
        gone = {"container_id": "d" * 64, "netns": "/run/netns/none"}
        await networks.connector.attach(request(owner=NetnsOwner.OTHER, **gone))
        await networks.detacher.detach_vanished()
        assert [each.container_id for each in networks.attachments()] == [CONTAINER]
        await until(lambda: ("release", "task3") in world.log)


async def test_an_engine_reserves_the_ports_of_its_containers(world: SampleNode) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as engine:
        engine.bind(("", 0))
        number = engine.getsockname()[1]
        async with world.start() as networks:
            attachment = await networks.connector.attach(
                request(owner=NetnsOwner.OTHER, publish=(f"{number}:80/tcp",))
            )
        assert attachment.published == (f"{number}:80/tcp",)


async def test_a_chosen_mac_is_used(world: SampleNode) -> None:
    async with world.start() as networks:
        attachment = await networks.connector.attach(request(mac="02:00:00:00:00:07"))
    assert attachment.mac == "02:00:00:00:00:07"


async def test_internal_networks_have_no_upstream_name_servers(world: SampleNode) -> None:
    inside = network(1)
    world.session.networks["backend1"] = replace(inside, spec=replace(inside.spec, internal=True))
    async with world.start() as networks:
        await networks.connector.attach(request(upstreams=("192.0.2.53",)))
        assert world.dns.upstreams[CONTAINER] == ()
        await networks.connector.attach(request("backend2"))
        assert world.dns.upstreams[CONTAINER] == ("192.0.2.53",)


async def test_a_second_attach_to_a_network_is_rejected(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        for target in ("backend1", network().id):
            with pytest.raises(ConflictError, match="already on network"):
                await networks.connector.attach(request(target))


@pytest.mark.parametrize(
    "changes",
    [
        {"target": ""},
        {"container_name": ""},
        {"aliases": ("",)},
        {"aliases": tuple(str(i) for i in range(MAX_ALIASES + 1))},
        {"aliases": ("ü" * 200,) * MAX_ALIASES},
        {"ipv4": "fd00::1"},
        {"ipv4": "10.0.0.300"},
        {"ipv6": "10.0.0.3"},
    ],
)
async def test_invalid_requests_are_rejected(world: SampleNode, changes: dict[str, Any]) -> None:
    async with world.start() as networks:
        with pytest.raises(InvalidArgumentError):
            await networks.connector.attach(request(**changes))
    assert world.log == []


async def test_the_manager_reports_an_unknown_network(world: SampleNode) -> None:
    async with world.start() as networks:
        with pytest.raises(NotFoundError, match="network nope not found"):
            await networks.connector.attach(request("nope"))
        assert world.dns.served == {}
        await networks.connector.attach(request())
        with pytest.raises(NotFoundError, match="network nope not found"):
            await networks.connector.attach(request("nope"))
        assert world.dns.served == {CONTAINER: (network().id,)}


async def test_a_drained_node_accepts_containers_if_its_managers_do(
    world: SampleNode, monkeypatch
) -> None:
    async with world.start() as networks:
        world.service.events.node_changed(
            model.Node(spec=model.NodeSpec(availability=NodeAvailability.DRAIN))
        )
        with monkeypatch.context() as patch:
            patch.setattr("agent.networks.allocation.ATTACH_TIMEOUT", 0.01)
            patch.setattr(world.session, "delay", True)  # Docker's managers never assign the task.
            with pytest.raises(SwarmError, match="availability is drain") as refusal:
                await networks.connector.attach(request())
        assert refusal.value.retryable  # so the container is started again
        assert (await networks.connector.attach(request())).addresses


@pytest.mark.parametrize("step", ["put_network", "attach"])
async def test_an_attach_that_the_kernel_refuses_is_undone(world: SampleNode, step: str) -> None:
    world.dataplane.errors[step] = [HostError("no VXLAN in this kernel")]
    async with world.start() as networks:
        with pytest.raises(HostError, match="no VXLAN"):
            await networks.connector.attach(request())
        await until(lambda: ("release", "task2") in world.log)
        assert networks.attachments() == []
        assert networks.local.in_use() == []
        assert world.run.attachments() == []
        assert world.gossip.joined == set()
        assert world.dns.served == {}
        assert ("report", "task2", "FAILED") in world.log
        await networks.connector.attach(request())


async def test_a_failed_attach_withdraws_the_published_location(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request(container_id="d" * 64, container_name="other"))
        before = dict(world.gossip.entries)
        world.log.clear()
        world.dataplane.errors["attach"] = [HostError("no veth in this kernel")]
        with pytest.raises(HostError, match="no veth"):
            await networks.connector.attach(request())
        assert ("put", PEER_TABLE) in world.log
        assert world.gossip.entries == before


async def test_without_a_dns_server_the_attachment_is_released(world: SampleNode) -> None:
    world.dns.errors = [HostError("no nftables")]
    async with world.start() as networks:
        with pytest.raises(HostError, match="no nftables"):
            await networks.connector.attach(request())
        await until(lambda: ("release", "task2") in world.log)
        assert not [entry for entry in world.log if entry[0] in {"put_network", "attach"}]
        assert world.run.attachments() == []


async def test_an_attach_continues_if_the_caller_is_cancelled(world: SampleNode) -> None:
    world.session.delay = True
    async with world.start() as networks:
        calling = asyncio.ensure_future(networks.connector.attach(request()))
        await until(lambda: bool(world.session.delayed))
        calling.cancel()
        await asyncio.wait({calling})
        world.session.assign(world.session.delayed[0])
        await until(lambda: world.session.statuses.get("task2") is TaskState.RUNNING)
        assert len(networks.attachments()) == 1


async def test_an_attach_with_a_port_in_use_is_undone(world: SampleNode) -> None:
    holder = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    with holder:
        holder.bind(("", 0))
        number = holder.getsockname()[1]
        async with world.start() as networks:
            with pytest.raises(ConflictError, match=str(number)):
                await networks.connector.attach(request(publish=(f"{number}:80/tcp",)))
            assert not networks.attachments()
            assert not world.dataplane.endpoints
            await until(lambda: ("release", "task2") in world.log)
            attachment = await networks.connector.attach(request(publish=("0:80/tcp",)))
            assert attachment.published
            assert attachment.published[0].endswith(":80/tcp")


async def test_leaving_detaches_everything(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request("backend1"))
        await networks.connector.attach(request("backend2"))
        await world.service.leave(1.0)
        assert networks.attachments() == []
        assert {entry for entry in world.log if entry[0] == "release"} == {
            ("release", "task2"),
            ("release", "task3"),
        }
