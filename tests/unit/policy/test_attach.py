"""A container is connected only once the kernel has its rules, and other nodes learn who it is."""

import asyncio
from dataclasses import replace
from ipaddress import ip_address

import pytest
from support.samples.networks import SampleNode, identities, network, peer_change, request
from support.waiting import until

from agent.gossip.records import MAX_LABELS, Owner, decode_peer_untrusted
from agent.policy import policies
from swarm.api.overswarm.v1 import policy_pb2 as pb
from swarm.errors import HostError, UnavailableError, WireError
from swarm.model import Meta, Version
from swarm.settings.policy import ALLOW, MODE, Identity, label_digest

NET = network().id
ENFORCE = pb.WatchPoliciesResponse(
    network_ids=[NET], networks=[pb.NetworkPolicy(network_id=NET, version=5, mode="enforce")]
)


@pytest.fixture
def world(tmp_path):
    """A node whose manager says that the network enforces."""
    world, base = SampleNode(tmp_path), network()
    annotations = replace(base.spec.annotations, labels={MODE: "enforce"})
    world.session.networks["backend1"] = replace(
        base, meta=Meta(version=Version(index=5)), spec=replace(base.spec, annotations=annotations)
    )

    async def tables(method, place, table, *elements):
        if getattr(table, "owner", "") == "policy":
            world.dataplane._check("policy")
            world.log.append(("policy",))

    world.dataplane.tables = tables
    world.dataplane.change_vips = lambda *_: asyncio.sleep(0)
    return world


def steps(world):
    return [entry[0] for entry in world.log if entry[0] in {"policy", "attach"}]


async def test_a_container_waits_for_the_rules_and_gets_them_first(world):
    async with world.start() as networks:
        attaching = asyncio.create_task(networks.connector.attach(request()))
        await until(lambda: world.dataplane.networks)
        for _ in range(50):
            await asyncio.sleep(0)
        assert steps(world) == []
        await networks.local.policy.received(ENFORCE)
        address = (await attaching).ips[0]
        assert steps(world)[-2:] == ["policy", "attach"]
        assert networks.local.policy.identity(NET, address) == Identity(container="web")


async def test_no_container_is_connected_without_its_rules(world, monkeypatch):
    monkeypatch.setattr(policies, "DESCRIPTION_TIMEOUT", 0)
    async with world.start() as networks:
        with pytest.raises(UnavailableError, match="no manager has sent the policy of network"):
            await networks.connector.attach(request())
        await networks.local.policy.received(ENFORCE)
        world.dataplane.errors["policy"] = [HostError("the kernel refused")] * 9
        with pytest.raises(HostError):
            await networks.connector.attach(request())
    assert "attach" not in steps(world)


async def test_an_address_changes_its_identity_even_if_its_route_stays(world):
    def announced(key, name, kind="create"):
        change = peer_change(key, "10.0.1.9/24", kind=kind)
        record = replace(decode_peer_untrusted(change.value), owner=Owner(container=name))
        return replace(change, value=record.encode())

    def is_(name):
        return networks.local.policy.identity(NET, ip_address("10.0.1.9")) == Identity(
            container=name
        )

    async with world.start() as networks:
        await networks.local.policy.received(ENFORCE)
        await networks.connector.attach(request())
        networks.local.exchange.entry_changed(announced("a", "old"))
        await until(lambda: is_("old"))
        networks.local.exchange.entry_changed(announced("b", "new"))
        networks.local.exchange.entry_changed(announced("a", "old", "delete"))
        await until(lambda: is_("new"))


async def test_a_record_has_the_containers_rules_and_its_shortest_labels(world):
    labels = {f"about.{n}": "x" * 99 for n in range(MAX_LABELS)}
    async with world.start() as networks:
        await networks.connector.attach(
            request("backend2", labels={**labels, "a": "b", ALLOW: "1 from a,b"})
        )
    (record,) = identities(world)
    assert (record.owner.container, record.owner.allow) == ("web", "1 from a, b")
    assert len(record.owner.labels) == MAX_LABELS
    assert label_digest("a", "b") in record.owner.labels
    longer = replace(record, owner=Owner(labels=(b"x",) * (MAX_LABELS + 1)))
    with pytest.raises(WireError, match="more than 48 labels"):
        decode_peer_untrusted(longer.encode())
