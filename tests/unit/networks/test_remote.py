"""Remote endpoints from gossip records."""

from __future__ import annotations

import ipaddress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.dataplane import OverlayNetwork, OverlaySubnet, RemoteEndpoint
from agent.dataplane.names import vxlan_mac
from agent.endpoints.remote import RemoteEndpoints
from agent.gossip.records import PeerRecord
from swarm.errors import WireError
from swarm.util.ip import IPAddress

VTEP = ipaddress.ip_address("192.0.2.10")
IP = ipaddress.ip_address("10.0.1.9")
NETWORK = OverlayNetwork(
    id="n1",
    name="backend",
    subnets=(
        OverlaySubnet(
            cidr=ipaddress.ip_network("10.0.1.0/24"),
            gateway=ipaddress.ip_address("10.0.1.1"),
            vni=4097,
        ),
    ),
)


def record(
    ip: str = "10.0.1.9/24", vtep: str = "192.0.2.20", mac: str = "02:42:0a:00:01:09"
) -> PeerRecord:
    return PeerRecord(endpoint_ip=ip, endpoint_mac=mac, tunnel_endpoint_ip=vtep)


def vtep_of(endpoints: RemoteEndpoints) -> str | None:
    endpoint = endpoints.get(IP)
    return None if endpoint is None else str(endpoint.vtep)


@pytest.fixture
def endpoints() -> RemoteEndpoints:
    return RemoteEndpoints(NETWORK, VTEP)


@pytest.mark.parametrize(
    ("invalid", "reason"),
    [
        (record(vtep="192.0.2.10"), "this node's own"),
        (record(vtep="2001:db8::1"), "tunnel address"),
        (record(vtep="224.0.0.1"), "tunnel address"),
        (record(vtep="0.0.0.0"), "tunnel address"),
        (record(vtep="127.0.0.1"), "tunnel address"),
        (record(vtep="255.255.255.255"), "tunnel address"),
        (record(ip="10.0.2.9/24"), "subnet"),
        (record(ip="10.0.1.9/16"), "subnet"),
        (record(ip="10.0.1.1/24"), "gateway"),
        (record(ip="10.0.1.255/24"), "host address"),
        (record(mac="01:00:5e:00:00:01"), "MAC"),
    ],
)
def test_invalid_records_are_rejected(
    endpoints: RemoteEndpoints, invalid: PeerRecord, reason: str
) -> None:
    with pytest.raises(WireError, match=reason):
        endpoints.put("k", invalid)
    assert list(endpoints) == []


def test_the_first_of_two_records_for_an_address_is_used(endpoints: RemoteEndpoints) -> None:
    endpoints.put("a", record(vtep="192.0.2.20"))
    endpoints.changed.clear()
    endpoints.put("b", record(vtep="192.0.2.30"))
    assert not endpoints.changed
    endpoints.remove("a")
    assert endpoints.changed == {IP}
    assert vtep_of(endpoints) == "192.0.2.30"


def test_a_new_record_replaces_a_stale_one(endpoints: RemoteEndpoints) -> None:
    """A reallocated address is reachable without waiting for the dead node's record."""
    endpoints.put("dead", record(vtep="192.0.2.20"))
    endpoints.mark_stale("dead")
    assert vtep_of(endpoints) == "192.0.2.20"
    endpoints.put("new", record(vtep="192.0.2.30"))
    assert vtep_of(endpoints) == "192.0.2.30"
    endpoints.changed.clear()
    endpoints.remove("dead")
    assert not endpoints.changed


def test_a_record_that_becomes_stale_gives_way(endpoints: RemoteEndpoints) -> None:
    endpoints.put("a", record(vtep="192.0.2.20"))
    endpoints.put("b", record(vtep="192.0.2.30"))
    endpoints.mark_stale("a")
    assert vtep_of(endpoints) == "192.0.2.30"


def test_addresses_of_this_node_cannot_be_claimed(endpoints: RemoteEndpoints) -> None:
    """The record is used once the local endpoint is gone."""
    endpoints.put("k", record())
    endpoints.changed.clear()
    endpoints.add_local([IP])
    assert endpoints.changed == {IP}
    assert list(endpoints) == []
    endpoints.put("k", record(vtep="192.0.2.30"))
    assert list(endpoints) == []
    endpoints.remove_local([IP])
    assert vtep_of(endpoints) == "192.0.2.30"


KEYS = st.sampled_from("abcd")
HOSTS = st.integers(8, 10)
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("put"), KEYS, HOSTS, st.sampled_from(["192.0.2.20", "192.0.2.30"])),
        st.tuples(st.just("remove"), KEYS),
        st.tuples(st.just("mark_stale"), KEYS),
        st.tuples(st.just("add_local"), HOSTS),
        st.tuples(st.just("remove_local"), HOSTS),
    ),
    max_size=30,
)


@given(STEPS)
def test_changed_names_every_address_that_has_changed(steps: list[tuple[object, ...]]) -> None:
    """A data plane that updates only these addresses always has the whole table."""
    endpoints = RemoteEndpoints(NETWORK, VTEP)
    dataplane: dict[IPAddress, RemoteEndpoint] = {}
    for step in steps:
        match step:
            case ("put", str(key), int(host), str(vtep)):
                endpoints.put(key, record(ip=f"10.0.1.{host}/24", vtep=vtep))
            case (str(method), str(key)):
                getattr(endpoints, method)(key)
            case (str(method), host):
                getattr(endpoints, method)([ipaddress.ip_address(f"10.0.1.{host}")])
        for ip in endpoints.changed:
            dataplane.pop(ip, None)
            if (endpoint := endpoints.get(ip)) is not None:
                dataplane[ip] = endpoint
        endpoints.changed.clear()
        assert dataplane == {endpoint.ip: endpoint for endpoint in endpoints}


@pytest.mark.parametrize(("vtep", "succeeds"), [("192.0.2.20", True), ("192.0.2.30", False)])
def test_a_migrated_node_replaces_dockers_record_at_once(endpoints, vtep, succeeds):
    own = record(vtep=vtep, mac=vxlan_mac(ipaddress.ip_address(vtep), 4097))
    endpoints.put("docker", record())
    endpoints.put("agent", own)
    assert endpoints.record(IP) == (own if succeeds else record())
