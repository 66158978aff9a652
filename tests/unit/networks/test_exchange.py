"""The exchange of endpoint records over gossip."""

from __future__ import annotations

import asyncio
import ipaddress
from dataclasses import replace

import pytest
from support.samples.networks import (
    VIP,
    SampleNode,
    identities,
    ingress_node,
    name_change,
    network,
    peer_change,
    request,
)
from support.waiting import until

from agent.api.convert import remote_endpoints
from agent.gossip import LAN, ChangeKind, MemberState, TableChange
from agent.gossip.records import (
    ENDPOINT_TABLE,
    PEER_TABLE,
    EndpointRecord,
)
from swarm.contract import VNI_OPTION
from swarm.errors import HostError
from swarm.model import (
    Driver,
    IPAMConfig,
    IPAMFamily,
    Meta,
    NetworkAttachment,
    Node,
    Task,
    Version,
)
from swarm.presence import Presence
from swarm.settings.balancing import Balancing


async def test_remote_endpoints_and_names_are_applied(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        networks.local.exchange.entry_changed(name_change("k1", "db", "10.0.1.9"))
        await world.dataplane.updated.wait()
        peer = world.dataplane.peers[network().id, ipaddress.ip_address("10.0.1.9")]
        assert (peer.mac, str(peer.vtep)) == ("02:42:0a:00:01:09", "192.0.2.20")
        assert world.names.lookup([network().id], "db", "A")


@pytest.mark.parametrize("is_local", [False, True])
async def test_a_restored_name_never_leads_to_another_container(world, is_local):
    async with world.start() as networks:
        await networks.connector.attach(request())
        for name, host in ("removed", 3), ("other", 9):
            networks.local.exchange.entry_changed(peer_change(name, f"10.0.1.{host}/24"))
            networks.local.exchange.entry_changed(name_change(name, name, f"10.0.1.{host}"))
    fresh = world.restarted()
    async with fresh.start() as networks:
        assert fresh.names.lookup([network().id], "removed", "A")
        if is_local:
            await networks.connector.attach(request(container_id="2" * 64))
        else:
            networks.local.exchange.entry_changed(name_change("new", "new", "10.0.1.3"))
        assert not fresh.names.lookup([network().id], "removed", "A")
        assert fresh.names.lookup([network().id], "other", "A")


async def test_many_remote_endpoints_are_updated_in_one_batch(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        for host in range(20, 120):
            networks.local.exchange.entry_changed(peer_change(f"k{host}", f"10.0.1.{host}/24"))
        await world.dataplane.updated.wait()
        assert len(world.dataplane.peers) == 100


@pytest.mark.parametrize("count", [1, 100])
async def test_remote_endpoints_that_the_kernel_refuses_are_tried_again(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    monkeypatch.setattr("agent.networks.local.REMOTE_RETRY", 0.01)
    world.dataplane.errors["peer"] = [HostError("no buffer space available")]
    async with world.start() as networks:
        await networks.connector.attach(request())
        for host in range(20, 20 + count):
            networks.local.exchange.entry_changed(peer_change(f"k{host}", f"10.0.1.{host}/24"))
        while len(world.dataplane.peers) < count:  # the first attempt leaves one out
            await world.dataplane.updated.wait()
            world.dataplane.updated.clear()


async def test_own_entries_and_unknown_networks_are_ignored(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24", owner="self"))
        networks.local.exchange.entry_changed(
            replace(peer_change("k1", "10.0.1.9/24"), network="elsewhere")
        )
        (overlay,) = networks.local.in_use()
        assert len(overlay.remote) == 0


async def test_invalid_entries_are_rejected(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        for table in (PEER_TABLE, ENDPOINT_TABLE):
            change = replace(peer_change("k1", "10.0.1.9/24"), table=table, value=b"\xff\xff")
            networks.local.exchange.entry_changed(change)
        networks.local.exchange.entry_changed(name_change("k2", "evil", "8.8.8.8"))
        (overlay,) = networks.local.in_use()
        assert len(overlay.remote) == 0
        assert world.names.lookup([network().id], "evil", "A") is None


async def test_entries_of_a_dead_node_expire(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agent.networks.absent_peers.GONE_AFTER", 0.02)
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        await world.dataplane.updated.wait()
        world.dataplane.updated.clear()
        world.gossip.states["other"] = MemberState.DEAD
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24", kind="delete"))
        assert len(world.dataplane.peers) == 1
        await world.dataplane.updated.wait()
        assert len(world.dataplane.peers) == 0


@pytest.mark.parametrize("dies_first", [True, False])
async def test_entries_of_a_removed_node_are_dropped_when_it_is_dead(
    world: SampleNode, dies_first: bool
) -> None:
    """It will not return. Without its endpoints, its packets are not accepted any more."""
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        await until(lambda: len(world.dataplane.peers) == 1)

        def remove() -> None:
            networks.local.exchange.nodes_removed(frozenset({"192.0.2.1"}))

        if not dies_first:
            remove()
        world.gossip.states["other"] = MemberState.DEAD
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24", kind="delete"))
        if dies_first:
            remove()
        await until(lambda: not world.dataplane.peers)
        assert not networks.local.exchange._kept


async def test_remote_endpoints_expire_sooner_on_the_ingress_network(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients that connected through the dead node can then connect through another one."""
    monkeypatch.setattr("agent.networks.absent_peers.CUT_OFF_AFTER", 0.01)
    monkeypatch.setattr("agent.networks.absent_peers.DOWN_AFTER", 0.02)
    ordinary, ingress = network(2).id, network(1).id
    async with world.start() as networks:
        world.service.events.node_changed(ingress_node())
        await until(lambda: bool(identities(world)))
        world.session.networks["backend2"] = network(2)
        await networks.connector.attach(request(target="backend2"))
        changes = [
            peer_change("k1", "10.0.1.9/24"),
            replace(peer_change("k2", "10.0.2.9/24"), network=ordinary),
        ]
        for change in changes:
            networks.local.exchange.entry_changed(change)
        await until(lambda: {net for net, _ in world.dataplane.peers} == {ordinary, ingress})
        kept = networks.local.find(ordinary)
        assert [each.endpoint_id for each in remote_endpoints(kept)] == ["k2"]
        world.gossip.states["other"] = MemberState.DEAD
        for change in changes:
            networks.local.exchange.entry_changed(replace(change, kind=ChangeKind.DELETE))
        assert not remote_endpoints(kept)
        await until(lambda: {net for net, _ in world.dataplane.peers} == {ordinary})
        (peer,) = networks.local.exchange._absent.values()
        left = peer.deadline - asyncio.get_running_loop().time()
        assert left == pytest.approx(LAN.tombstone_age, abs=30)


async def test_backends_of_dead_nodes_are_the_last_choice(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until the entries expire, or the node returns."""
    monkeypatch.setattr("agent.networks.exchange.RETURN_HOLD", 0)

    def record_change(key: str, ip: str, owner: str, kind: str = "create") -> TableChange:
        record = EndpointRecord(
            name=key, endpoint_ip=ip, service_name="web", service_id="s", virtual_ip=str(VIP)
        )
        change = replace(name_change(key, key, ip, kind=kind), owner=owner)
        return replace(change, value=record.encode())

    def slots() -> set[str]:
        found = world.balancer._networks[network(1).id].backends.slots(VIP)
        return set() if found is None else {str(each) for each in found.targets}

    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(record_change("k1", "10.0.1.9", "other"))
        networks.local.exchange.entry_changed(record_change("k2", "10.0.1.10", "third"))
        assert slots() == {"10.0.1.9", "10.0.1.10"}
        world.gossip.states["other"] = MemberState.DEAD
        networks.local.exchange.entry_changed(record_change("k1", "10.0.1.9", "other", "delete"))
        assert slots() == {"10.0.1.10"}
        world.gossip.states["third"] = MemberState.ALIVE
        networks.local.exchange.entry_changed(record_change("k2", "10.0.1.10", "third", "delete"))
        assert slots() == {"10.0.1.9"}
        world.gossip.states["other"] = MemberState.ALIVE
        networks.local.exchange.entry_changed(record_change("k2", "10.0.1.10", "third"))
        networks.local.exchange.entry_changed(record_change("k1", "10.0.1.9", "other"))
        await until(lambda: slots() == {"10.0.1.9", "10.0.1.10"})


@pytest.mark.parametrize("end", ["host dies", "replaced", "removed", "address reused", "too long"])
@pytest.mark.usefixtures("steady_clock")
async def test_names_of_an_absent_agent_stay_while_its_host_answers(
    world: SampleNode, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    def resolved() -> list[str]:
        return list(map(str, world.names.lookup([network().id], "db", "A") or ()))

    monkeypatch.setattr("agent.networks.absent_peers.CUT_OFF_AFTER", 0.01)
    world.dataplane.alive.add(ipaddress.ip_address("192.0.2.20"))
    changes = [peer_change("k1", "10.0.1.9/24"), name_change("k1", "db", "10.0.1.9")]
    async with world.start() as networks:
        await networks.connector.attach(request())
        for change in changes:
            networks.local.exchange.entry_changed(change)
        world.gossip.states["other"] = MemberState.DEAD
        for change in changes:
            networks.local.exchange.entry_changed(replace(change, kind=ChangeKind.DELETE))
        await until(lambda: world.dataplane.liveness_probes > 15)
        assert resolved() == ["10.0.1.9"]
        assert not remote_endpoints(networks.local.find("backend1"))

        networks.local.exchange.entry_changed(name_change("k2", "db", "10.0.1.10"))
        assert resolved() == ["10.0.1.10"]
        world.gossip.states["third"] = MemberState.ALIVE
        deleted = name_change("k2", "db", "10.0.1.10", kind="delete")
        networks.local.exchange.entry_changed(replace(deleted, owner="third"))
        assert resolved() == ["10.0.1.9"]

        match end:
            case "host dies":
                world.dataplane.alive.clear()
            case "replaced":
                world.gossip.states["other"] = MemberState.LEFT
            case "removed":
                networks.local.exchange.nodes_removed(frozenset({"192.0.2.1"}))
            case "address reused":
                networks.local.exchange.entry_changed(
                    peer_change("k3", "10.0.1.9/24", owner="third")
                )
            case "too long":
                monkeypatch.setattr("agent.networks.absent_peers.GONE_AFTER", 0.02)
        await until(lambda: not resolved())


@pytest.mark.parametrize("state", [Presence.CUT_OFF, Presence.DOWN])
@pytest.mark.parametrize("is_reused", [False, True])
@pytest.mark.usefixtures("steady_clock")
async def test_names_return_with_their_host_unless_the_address_is_reused(
    world, monkeypatch, state, is_reused
):
    monkeypatch.setattr("agent.networks.absent_peers.CUT_OFF_AFTER", 0.01)
    monkeypatch.setattr("agent.networks.exchange.DOWN_PAUSE", 0.01)
    if state is Presence.DOWN:
        monkeypatch.setattr("agent.networks.absent_peers.DOWN_AFTER", 0.02)
    changes = [name_change("k1", "db", "10.0.1.9"), peer_change("k1", "10.0.1.9/24")]
    async with world.start() as networks:
        exchange = networks.local.exchange
        await networks.connector.attach(request())
        world.gossip.states["other"] = MemberState.DEAD
        for change in (*changes, *(replace(it, kind=ChangeKind.DELETE) for it in changes)):
            exchange.entry_changed(change)
        await until(lambda: exchange._absent["other"].presence is state)
        assert not world.names.lookup([network().id], "db", "A")
        if is_reused:
            exchange.entry_changed(peer_change("k3", "10.0.1.9/24", owner="third"))
        world.dataplane.alive.add(ipaddress.ip_address("192.0.2.20"))
        probes = world.dataplane.liveness_probes
        await until(lambda: world.dataplane.liveness_probes > probes + 3)
        assert bool(world.names.lookup([network().id], "db", "A")) is not is_reused


async def test_clients_with_affinity_stay_for_as_long_as_a_restart_may_take(world, monkeypatch):
    def backend(key, ip, owner):
        record = EndpointRecord(
            name=key,
            endpoint_ip=ip,
            service_name="web",
            service_id="s",
            virtual_ip=str(VIP),
            balancing=Balancing(sticky=True),
        )
        named = replace(name_change(key, key, ip), owner=owner, value=record.encode())
        return [peer_change(key, f"{ip}/24", owner=owner), named]

    def slots():
        return world.balancer._networks[network(1).id].backends.slots(VIP).targets

    world.dataplane.alive.add(ipaddress.ip_address("192.0.2.20"))
    stopped = backend("k1", "10.0.1.9", "other")
    async with world.start() as networks:
        await networks.connector.attach(request())
        for change in (*stopped, *backend("k2", "10.0.1.10", "third")):
            networks.local.exchange.entry_changed(change)
        before = slots()
        assert len(set(before)) == 2
        world.gossip.states["other"] = MemberState.DEAD
        for change in stopped:
            networks.local.exchange.entry_changed(replace(change, kind=ChangeKind.DELETE))
        await until(lambda: world.dataplane.liveness_probes > 2)
        assert slots() == before
        monkeypatch.setattr("agent.networks.absent_peers.AFFINITY_HOLD", 0)
        await until(lambda: set(map(str, slots())) == {"10.0.1.10"})


async def test_entries_of_a_node_that_returns_stay(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        await world.dataplane.updated.wait()
        world.dataplane.updated.clear()
        world.gossip.states["other"] = MemberState.DEAD
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24", kind="delete"))
        world.gossip.states["other"] = MemberState.ALIVE
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        await until(lambda: not networks.local.in_use()[0].remote.changed)
        assert len(world.dataplane.peers) == 1


async def test_entries_that_a_live_node_deletes_are_removed_at_once(world: SampleNode) -> None:
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24"))
        await world.dataplane.updated.wait()
        world.dataplane.updated.clear()
        world.gossip.states["other"] = MemberState.ALIVE
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.1.9/24", kind="delete"))
        await world.dataplane.updated.wait()
        assert world.dataplane.peers == {}


async def test_all_endpoints_are_published_when_gossip_starts(world: SampleNode) -> None:
    async with world.start(gossip=False) as networks:
        await networks.connector.attach(request())
        assert not world.gossip.entries
        networks.local.set_gossip(world.gossip)
        assert {table for table, _, _ in world.gossip.entries} == {PEER_TABLE, ENDPOINT_TABLE}


async def test_a_network_that_has_grown(world: SampleNode) -> None:
    """Endpoints in the new subnet may be known before it. An older description does not undo it."""
    old = network()
    assert old.ipam is not None
    more = IPAMConfig(family=IPAMFamily.IPV4, subnet="10.0.8.0/22", gateway="10.0.8.1")
    grown = replace(
        old,
        meta=Meta(version=Version(index=7)),
        driver_state=Driver(name="overlay", options={VNI_OPTION: "4097,4444"}),
        ipam=replace(old.ipam, configs=(*old.ipam.configs, more)),
    )
    async with world.start() as networks:
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(peer_change("k1", "10.0.9.9/22"))
        networks.local.exchange.entry_changed(name_change("k1", "db", "10.0.9.9"))
        assert world.names.lookup([old.id], "db", "A") is None
        world.service.events.node_changed(
            Node(id="n1", attachments=(NetworkAttachment(network=grown),))
        )
        await until(lambda: (old.id, ipaddress.ip_address("10.0.9.9")) in world.dataplane.peers)
        assert world.dataplane.networks[old.id].vnis == {4097, 4444}
        assert world.names.lookup([old.id], "db", "A")
        await networks.connector.attach(request(container_id="d" * 64))
        assert world.dataplane.networks[old.id].vnis == {4097, 4444}
    assert world.run.networks() == [grown]


async def test_a_restored_network_waits_for_the_endpoints_in_a_lost_subnet(world) -> None:
    same = replace(network(), meta=Meta(version=Version(index=10**13)))
    other = IPAMConfig(family=IPAMFamily.IPV4, subnet="10.0.8.0/22", gateway="10.0.8.1")
    without_subnet = replace(same, ipam=replace(same.ipam, configs=(other,)))
    async with world.start() as networks:
        await networks.connector.attach(request())
        local = networks.local.by_id[same.id]
        await networks.local.follow(without_subnet)
        assert local.network == network()
        await networks.local.follow(same)
        assert local.network == same


@pytest.mark.parametrize("holder", ["remote endpoint", "service", "local task"])
async def test_an_address_that_is_given_away_is_noticed(world: SampleNode, holder: str) -> None:
    """That happens after a restore from a backup that lacks the address's owner."""
    async with world.start() as networks:
        own = await networks.connector.attach(request())
        exchange, (address,), assigned = networks.local.exchange, own.addresses, []
        exchange.entry_changed(peer_change("k1", "10.0.1.99/24"))
        assert not networks.backends.has_lost_address(own.attachment_id, assigned)
        if holder == "remote endpoint":
            exchange.entry_changed(peer_change("k2", address))
        elif holder == "service":
            record = EndpointRecord(
                name="a", endpoint_ip="10.0.1.99", service_id="s", virtual_ip=str(own.ips[0])
            )
            change = name_change("k1", "a", "10.0.1.99")
            exchange.entry_changed(replace(change, value=record.encode()))
        else:
            attachment = NetworkAttachment(network=network(), addresses=(address,))
            assigned.append(Task(id="other", networks=(attachment,)))
        assert networks.backends.has_lost_address(own.attachment_id, assigned)
