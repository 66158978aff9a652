"""Endpoints of service tasks, and the ingress network."""

from __future__ import annotations

import ipaddress
from dataclasses import replace

import pytest
from support.samples.networks import (
    CONTAINER,
    VIP,
    VTEP,
    SampleNode,
    identities,
    ingress_node,
    network,
    published,
    request,
    service_endpoint,
    service_request,
)
from support.waiting import until

from agent.dataplane.names import vxlan_mac
from agent.gossip import ChangeKind, TableChange
from agent.gossip.records import (
    ENDPOINT_TABLE,
    EndpointRecord,
)
from agent.networks import Stage
from agent.networks.attachment import names_of_task
from swarm.errors import (
    HostError,
)
from swarm.model import Annotations, NetworkAttachment, Task
from swarm.settings.addressing import FALLBACK


async def test_without_a_dns_server_a_service_endpoint_is_removed(world: SampleNode) -> None:
    world.dns.errors = [HostError("no nftables")]
    async with world.start() as networks:
        with pytest.raises(HostError, match="no nftables"):
            await service_endpoint(networks)
        assert world.dataplane.endpoints == {}
        assert world.run.attachments() == []
        assert not world.gossip.entries


async def test_a_service_endpoint_is_announced_when_it_serves_and_when_it_drains(
    world: SampleNode,
) -> None:
    async with world.start() as networks:
        await service_endpoint(networks)
        ids = [network(1).id]
        assert "10.0.1.7" in {
            str(peer.addresses[0].ip) for peer in world.dataplane.endpoints.values()
        }
        assert published(world) is None
        assert world.balancer.vips(network(1).id) == ()
        assert world.names.lookup(ids, "web", "A") is None
        networks.backends.set_stage(CONTAINER, Stage.SERVING)
        record = published(world)
        assert record is not None
        assert (record.service_id, record.virtual_ip, record.aliases) == ("s1", str(VIP), ("www",))
        assert not record.service_disabled
        assert world.names.lookup(ids, "web", "A") == (VIP,)
        assert [str(a) for a in world.names.lookup(ids, "tasks.web", "A")] == ["10.0.1.7"]
        assert world.balancer.vips(network(1).id) == (VIP,)
        networks.backends.set_stage(CONTAINER, Stage.DRAINING)
        record = published(world)
        assert record is not None
        assert record.service_disabled
        assert not world.names.lookup(ids, "tasks.web", "A")
        assert world.names.lookup(ids, "web", "A") == (VIP,)


async def test_a_network_is_ready_before_the_engine_connects_a_task(world: SampleNode) -> None:
    async with world.start() as networks:
        with networks.connector.preparing([network(1), network(2)]):
            await until(lambda: len(world.dataplane.networks) == 2)
            await service_endpoint(networks)
        await until(lambda: list(world.dataplane.networks) == [network(1).id])
        assert world.log.count(("put_network", network(1).id)) == 1
        await networks.detacher.detach_container(CONTAINER)
        assert world.dataplane.networks == {}


async def test_a_prepared_network_stays_until_the_last_start_has_ended(world: SampleNode) -> None:
    async with world.start() as networks:
        with networks.connector.preparing([network(1)]):
            with networks.connector.preparing([network(1)]):
                await until(lambda: world.dataplane.networks)
            await service_endpoint(networks)
            await networks.detacher.detach_container(CONTAINER)
            assert ("remove_network", network(1).id) not in world.log
        await until(lambda: not world.dataplane.networks)
        assert world.run.networks() == []


async def test_a_network_that_cannot_be_prepared_fails_its_endpoint(world: SampleNode) -> None:
    world.dataplane.errors["put_network"] = [HostError("no VXLAN"), HostError("no VXLAN")]
    async with world.start() as networks:
        with networks.connector.preparing([network(1)]), pytest.raises(HostError, match="no VXLAN"):
            await service_endpoint(networks)
        await until(
            lambda: not world.dataplane.errors["put_network"] and not networks.local.in_use()
        )


async def test_managers_get_no_requests_for_service_endpoints(world: SampleNode) -> None:
    async with world.start() as networks:
        await service_endpoint(networks)
        world.service.events.task_removed("t1")
        world.service.events.assignments_complete()
        await networks.detacher.detach_container(CONTAINER)
        assert not networks.attachments()
        assert not [line for line in world.log if line[0] in {"report", "release", "allocate"}]


async def test_a_service_endpoint_keeps_its_stage_after_a_restart(world: SampleNode) -> None:
    async with world.start() as networks:
        await service_endpoint(networks)
        networks.backends.set_stage(CONTAINER, Stage.SERVING)
        before = networks.attachments()
    world = world.restarted()
    async with world.start() as networks:
        await until(lambda: published(world) is not None)
        assert networks.attachments() == before
        assert world.dataplane.wanted is not None
        assert world.dataplane.wanted.vips == ((network(1).id, VIP),)
        assert not world.session.statuses


async def test_every_node_joins_the_ingress_network(world: SampleNode) -> None:
    """It publishes its address there with the MAC of its tunnel device."""
    async with world.start():
        world.service.events.node_changed(ingress_node())
        await until(lambda: bool(identities(world)))
        (record,) = identities(world)
        assert (record.endpoint_ip, record.tunnel_endpoint_ip) == ("10.0.1.3/24", str(VTEP))
        assert record.endpoint_mac == vxlan_mac(VTEP, 4097)
        assert network(1).id in world.dataplane.networks
        world.service.events.node_changed(ingress_node())
        assert len(identities(world)) == 1


async def test_a_node_leaves_the_ingress_network_when_it_has_no_address_there(
    world: SampleNode,
) -> None:
    async with world.start() as networks:
        world.service.events.node_changed(ingress_node())
        await until(lambda: bool(identities(world)))
        world.service.events.node_changed(replace(ingress_node(), attachments=()))
        await until(lambda: not world.dataplane.networks)
        assert not identities(world)
        assert not networks.local.in_use()


async def test_the_ingress_network_survives_a_restart(world: SampleNode) -> None:
    """The first reconcile includes it, so the router is not removed and created again."""
    async with world.start():
        world.service.events.node_changed(ingress_node())
        await until(lambda: bool(identities(world)))
    world = world.restarted()
    world.node = ingress_node()
    async with world.start():
        assert world.dataplane.wanted is not None
        assert [each.id for each in world.dataplane.wanted.networks] == [network(1).id]
        assert world.dataplane.wanted.vips == ((network(1).id, ipaddress.ip_address("10.0.1.3")),)


@pytest.mark.parametrize("vip", ["10.0.1.1", "10.0.9.9", "10.0.1.5", "fd00::1"])
async def test_a_record_with_an_invalid_virtual_ip_is_no_backend(
    world: SampleNode, vip: str
) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        record = EndpointRecord(
            name="x", service_id="s", service_name="web", virtual_ip=vip, endpoint_ip="10.0.1.5"
        )
        networks.local.exchange.entry_changed(
            TableChange(
                kind=ChangeKind.CREATE,
                table=ENDPOINT_TABLE,
                network=network(1).id,
                key="k",
                value=record.encode(),
                owner="other",
            )
        )
        assert world.balancer.vips(network(1).id) == ()


@pytest.mark.parametrize("vips", [(str(VIP),), ()])
async def test_a_task_has_its_names_before_it_is_a_backend(
    world: SampleNode, vips: tuple[str, ...]
) -> None:
    def resolved(name: str) -> list[str]:
        return list(map(str, world.names.lookup([network(1).id], name, "A") or ()))

    wanted = service_request()
    wanted = replace(wanted, service=replace(wanted.service, virtual_ips=vips))
    assigned = NetworkAttachment(network=network(1), addresses=("10.0.1.7/24",))
    async with world.start() as networks:
        await networks.connector.attach_task(wanted, "t1", assigned)
        assert not resolved("tasks.web")
        networks.backends.announce_names(wanted.container_id)
        assert resolved("tasks.web") == resolved("web.1.t1") == ["10.0.1.7"]
        assert resolved("web") == list(vips or ["10.0.1.7"])
        assert published(world).endpoint_ip == "10.0.1.7"
        assert not world.balancer.has_backends(network(1).id, VIP)


PORTLESS = {"portless": "aaaa"}
STARTING = {"starting": True, "service_disabled": True}


@pytest.mark.parametrize(
    ("peers", "expected"),
    [
        pytest.param([], False, id="the first task"),
        pytest.param([PORTLESS], True, id="the same spec"),
        pytest.param([{"portless": "bbbb"}], False, id="only another spec"),
        pytest.param([PORTLESS, {"portless": "bbbb"}], True, id="during an update"),
        pytest.param([PORTLESS, {}], False, id="a server, or a task on an older node"),
        pytest.param([PORTLESS, {"service_disabled": True}], False, id="a draining server"),
        pytest.param([PORTLESS, STARTING], True, id="a task that is still waiting"),
        pytest.param([PORTLESS | STARTING], True, id="a task that did not have to wait"),
        pytest.param([PORTLESS, {"service_id": "s2"}], True, id="a server of another service"),
        pytest.param([PORTLESS | {"service_id": "s2"}], False, id="only another service"),
    ],
)
async def test_portless_peers_on_other_nodes(world: SampleNode, peers, expected) -> None:
    async with world.start() as networks:
        await service_endpoint(networks)
        networks.backends.set_stage(CONTAINER, Stage.SERVING)  # its own record does not count
        for number, fields in enumerate(peers):
            record = EndpointRecord(name="web.2", service_id="s1", endpoint_ip=f"10.0.1.2{number}")
            table = networks.local.by_id[network(1).id].endpoints
            table.put(f"peer{number}", replace(record, **fields))
        assert networks.backends.has_only_portless_peers(CONTAINER, "aaaa") is expected


async def test_a_task_stays_portless_after_a_restart(world: SampleNode) -> None:
    async with world.start() as networks:
        await service_endpoint(networks)
        networks.backends.set_portless(CONTAINER, "aaaa")
        networks.backends.set_stage(CONTAINER, Stage.SERVING)
    world = world.restarted()
    async with world.start() as networks:
        await until(lambda: published(world))
        assert published(world).portless == "aaaa"
        networks.backends.set_portless(CONTAINER, "")
        assert not published(world).portless


async def test_a_starting_task_is_a_backend_while_it_is_a_fallback(world: SampleNode) -> None:
    async with world.start() as networks:
        await service_endpoint(networks)
        networks.backends.set_fallback(CONTAINER, fallback=True)
        assert world.balancer.has_backends(network(1).id, VIP)
        assert world.names.lookup([network(1).id], "tasks.web", "A")
        networks.backends.set_fallback(CONTAINER, fallback=False)
        assert not world.balancer.has_backends(network(1).id, VIP)
        assert published(world) is None


async def test_the_routing_mesh_has_no_fallback(world: SampleNode) -> None:
    (ingress,) = ingress_node().attachments
    assigned = replace(ingress, addresses=("10.0.1.7/24",))
    labelled = Annotations(name="web", labels={FALLBACK: "true"})
    assert not names_of_task(Task(service_annotations=labelled), assigned).fallback
    async with world.start() as networks:
        await networks.connector.attach_task(service_request(), "t1", assigned)
        networks.backends.set_fallback(CONTAINER, fallback=True)
        assert published(world) is None
