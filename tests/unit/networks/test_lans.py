"""Names on macvlan and ipvlan networks."""

from dataclasses import replace
from ipaddress import ip_address

import pytest
from support.samples.networks import (
    CONTAINER,
    name_change,
    network,
    peer_change,
    published,
    request,
)
from support.waiting import until

from agent.gossip import MemberState
from agent.networks import Attachment, NetnsOwner, ServiceConfig, Stage, absent_peers
from agent.networks.saved_names import saved_names
from swarm.model import Annotations, Network, NetworkSpec

LAN = Network(id="lan" + "0" * 22, spec=NetworkSpec(annotations=Annotations(name="a-lan")))
OWN = Attachment(
    endpoint_id="e" * 64,
    attachment_id="",
    network_id=LAN.id,
    target=LAN.id,
    container_id=CONTAINER,
    container_name="web.1.t1",
    netns="/proc/self/ns/net",
    interface="",
    mac="",
    addresses=("198.18.9.33/24",),
    owner=NetnsOwner.DOCKER,
    service=ServiceConfig(service_id="s1", service_name="web", stage=Stage.SERVING),
    links=(("DB", "far"),),
)


def far(kind="create"):
    return replace(name_change("key", "far", "198.18.9.65", kind=kind), network=LAN.id)


def knows(names, name):
    return bool(names.lookup((LAN.id,), name, "A"))


async def test_a_task_is_published_only_while_it_is_healthy(world):
    async with world.start() as networks:
        on_lans = networks.local.lans
        on_lans.set_networks([LAN])
        on_lans.set_endpoints(CONTAINER, [OWN])
        record = published(world)
        assert (record.service_name, record.endpoint_ip) == ("web", "198.18.9.33")
        assert len(world.gossip.entries) == 1, "there is no peer record"
        assert knows(world.names, "tasks.web")
        starting = replace(OWN.service, stage=Stage.STARTING)
        on_lans.set_endpoints(CONTAINER, [replace(OWN, service=starting)])
        assert published(world) is None
        assert not knows(world.names, "web")
        on_lans.set_networks([])
        assert not world.gossip.joined
        assert not on_lans.attachments()


async def test_names_and_links_outlast_the_agent_until_gossip_denies_them(world):
    async with world.start() as networks:
        networks.local.lans.set_networks([LAN])
        networks.local.lans.set_endpoints(CONTAINER, [OWN])
        networks.local.entry_changed(far())
    saved = saved_names(world.path)
    assert saved.names.lookup((LAN.id,), "db", "A", saved.links[CONTAINER])
    world = world.restarted()
    async with world.start(gossip=False) as networks:
        await until(lambda: world.dns.served == {CONTAINER: (LAN.id,)})
        assert knows(world.names, "far")
        networks.local.set_gossip(world.gossip)
        assert published(world).name == "web.1.t1"
        world.gossip.states["other"] = MemberState.ALIVE
        networks.local.exchange.drop_unconfirmed()
        assert not knows(world.names, "far")


@pytest.mark.usefixtures("steady_clock")
async def test_saved_names_of_a_stopped_daemon_stay_until_its_node_is_removed(world, monkeypatch):
    monkeypatch.setattr(absent_peers, "CUT_OFF_AFTER", 0.01)
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.lans.set_networks([LAN])
        networks.local.entry_changed(peer_change("k1", "10.0.1.9/24"))
        networks.local.entry_changed(far())
        await world.dataplane.updated.wait()
    world = world.restarted()
    world.dataplane.alive.add(ip_address("192.0.2.20"))  # its tunnel address
    async with world.start() as networks:
        networks.local.exchange.drop_unconfirmed()
        await until(lambda: world.dataplane.liveness_probes > 15)
        assert knows(world.names, "far")
        networks.local.exchange.nodes_removed(frozenset({"192.0.2.20"}))
        await until(lambda: not knows(world.names, "far"))


async def test_names_of_a_silent_node_stay_while_its_host_answers(world, monkeypatch):
    async with world.start() as networks:
        networks.local.lans.set_networks([LAN])
        networks.local.entry_changed(far())
        world.gossip.states["other"] = MemberState.DEAD
        world.dataplane.alive.add(ip_address("192.0.2.1"))
        networks.local.entry_changed(far("delete"))
        await until(lambda: world.dataplane.liveness_probes > 2)
        assert knows(world.names, "far")
        world.dataplane.alive.clear()
        monkeypatch.setattr(absent_peers, "CUT_OFF_AFTER", 0)
        await until(lambda: not knows(world.names, "far"))
        monkeypatch.setattr(absent_peers, "CUT_OFF_AFTER", 60)
        world.dataplane.alive.add(ip_address("192.0.2.1"))
        await until(lambda: knows(world.names, "far"))


@pytest.mark.parametrize("overlay_id", [CONTAINER, "f" * 64])
async def test_a_container_has_one_server_even_with_a_placeholder_id(world, overlay_id):
    async with world.start() as networks:
        networks.local.lans.set_networks([LAN])
        networks.local.lans.set_endpoints(CONTAINER, [OWN])
        await networks.editor.refresh_dns(CONTAINER)
        await networks.connector.attach(
            request(container_id=overlay_id, netns=OWN.netns, owner=OWN.owner)
        )
        await networks.editor.refresh_dns(CONTAINER)
        assert world.dns.served == {overlay_id: (LAN.id, network().id)}
