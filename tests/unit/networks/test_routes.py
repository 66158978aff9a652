"""Who holds floating addresses and gateways' prefixes."""

from __future__ import annotations

from ipaddress import ip_address, ip_network

import pytest
from support.samples.networks import VTEP, local_network, network, request

from agent.gossip.networkdb.wire import valid_name
from agent.gossip.records import ENDPOINT_TABLE, PEER_TABLE, EndpointRecord, PeerRecord
from agent.networks.attachment import new_attachment
from agent.networks.files import GossipCache
from agent.networks.routes import CLAIM_TABLE

FLOATING, PREFIX = ip_address("10.0.1.100"), ip_network("192.168.0.0/24")
OPTIONS = {
    "overswarm.floating": f"{FLOATING} on web",
    "overswarm.routes": f"{PREFIX} via VPN, 172.16.0.0/12 via {FLOATING}",
}


def start(path):
    return local_network(
        network(**OPTIONS),
        vtep=VTEP,
        cache=GossipCache(path / "cache"),
    )


@pytest.fixture
def local(tmp_path):
    return start(tmp_path)


def peer(local, key, number, *, claim=None, name="", **record):
    ip = f"10.0.1.{number}"
    location = PeerRecord(
        endpoint_ip=f"{ip}/24", endpoint_mac="02:42:00:00:00:01", tunnel_endpoint_ip="192.0.2.20"
    )
    local.put_entry(PEER_TABLE, key, location.encode(), "other")
    if claim is not None:
        local.put_entry(CLAIM_TABLE, f"{key}@{FLOATING}", claim.to_bytes(8, "big"), "other")
    if name:
        value = EndpointRecord(name=key, endpoint_ip=ip, aliases=(name,), **record).encode()
        local.put_entry(ENDPOINT_TABLE, key, value, "other")


def attach(local, name="web"):
    made = new_attachment(request(container_name=name), "t", ("10.0.1.2/24",), local.overlay, ())
    local.put(made)
    local.announce(made)
    return made


def holder(local, target=FLOATING):
    found = local.routes.current.get(ip_network(target))
    return found and found.packed[-1]


def test_the_newest_claim_of_a_living_node_wins(local):
    peer(local, "b", 8, claim=20)
    peer(local, "a", 9, claim=10)
    assert holder(local) == holder(local, "172.16.0.0/12") == 8
    local.mark_stale(CLAIM_TABLE, f"b@{FLOATING}")
    assert holder(local) == 9
    local.remove_entry(CLAIM_TABLE, f"a@{FLOATING}")
    assert holder(local) == 8
    local.remove_entry(PEER_TABLE, "b")
    assert local.routes.current == {}


def test_a_new_claim_wins_even_if_this_nodes_clock_is_behind(local):
    peer(local, "a", 9, claim=1000)
    web = attach(local)
    local.routes.update_claims(web, {FLOATING}, (), now=5)
    assert holder(local) == 2
    assert all(map(valid_name, local.routes.own)), "gossip must accept the keys"
    peer(local, "a", 9, claim=2000)
    local.routes.update_claims(web, {FLOATING}, (), now=3000)
    assert holder(local) == 9, "an address that is still there is no new claim"
    local.routes.update_claims(web, {FLOATING}, {FLOATING}, now=6)
    assert holder(local) == 2
    local.routes.update_claims(web, (), (), now=7)
    assert holder(local) == 9


def test_a_restarted_agent_does_not_take_an_address_back(local, tmp_path):
    web = attach(local)
    local.routes.update_claims(web, {FLOATING}, (), now=10)
    local.save_claim(*next(iter(local.routes.own.items())))
    peer(local, "a", 9, claim=20)
    again = start(tmp_path)
    again.put(web)
    again.announce(web)
    again.restore_entries()
    again.routes.update_claims(web, {FLOATING}, (), now=30)
    assert holder(again) == 9
    again.remove_entry(CLAIM_TABLE, f"a@{FLOATING}")
    assert holder(again) == 2


def test_only_the_named_containers_claim_only_floating_addresses(local):
    other = attach(local, "other")
    local.routes.update_claims(other, {FLOATING, ip_address("10.0.1.9")}, {FLOATING}, now=1)
    assert local.routes.own == {}


@pytest.mark.parametrize(
    ("key", "value"),
    [("a@10.0.1.7", bytes(8)), ("a", bytes(8)), (f"a@{FLOATING}", b"x"), ("a@::%x", bytes(8))],
)
def test_invalid_claims_are_ignored(local, key, value):
    peer(local, "a", 9)
    local.put_entry(CLAIM_TABLE, key, value, "other")
    assert local.routes.current == {}


def test_the_gateway_is_the_serving_endpoint_with_the_lowest_address(local):
    peer(local, "x", 3, name="db")
    assert holder(local, PREFIX) is None
    peer(local, "b", 9, name="vpn")
    peer(local, "a", 8, name="Vpn")
    assert holder(local, PREFIX) == 8
    peer(local, "a", 8, name="vpn", service_disabled=True)
    assert holder(local, PREFIX) == 9
    own = attach(local, "vpn")
    assert holder(local, PREFIX) == 2
    local.withdraw(own)
    local.remove_entry(ENDPOINT_TABLE, "b")
    assert holder(local, PREFIX) == 8


def test_a_gateway_outlives_its_agent_but_not_the_reuse_of_its_address(local):
    peer(local, "a", 8, name="vpn")
    for table in (PEER_TABLE, ENDPOINT_TABLE):
        local.mark_stale(table, "a")
    local.remove_entry(ENDPOINT_TABLE, "a")
    assert holder(local, PREFIX) == 8
    peer(local, "b", 8, name="db")
    assert holder(local, PREFIX) is None
