"""Checks our netlink encoder and decoder against pyroute2, in both directions."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from ipaddress import ip_address, ip_interface, ip_network
from typing import Any

import pytest
from pyroute2 import IPRoute

from agent.dataplane.drivers import host_routes
from agent.linux import rtnetlink
from agent.linux.rtnetlink import RouteSocket, Rule
from swarm.linux.netns import in_new_netns, own_netns
from swarm.settings.routes import HostRoute

pytestmark = pytest.mark.netns

MAC = "02:42:0a:00:01:04"
FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


class Both:
    """A socket of each library in a new namespace.

    The namespace has the VXLAN device ``vx`` and the veth pair ``a``, ``b``.
    """

    def __init__(self, ours: RouteSocket, theirs: Any, netns: int) -> None:
        self.ours, self.theirs = ours, theirs
        ours.request(
            rtnetlink.create_veth("a", peer="b", peer_netns=netns, mtu=1400, peer_mac=MAC, group=7),
            rtnetlink.create_vxlan(
                "vx", vni=4097, port=4790, local=ip_address("192.0.2.1"),
                source_ports=(61440, 65535),
                netns=netns, mtu=1450, mac="6e:00:00:00:00:01", group=8,
                dont_fragment=True, checksum=False,
            ),
        )  # fmt: skip
        self.a, self.b, self.vx = map(ours.index, ("a", "b", "vx"))
        ours.request(*(rtnetlink.set_link(each, up=True) for each in (self.a, self.b, self.vx)))


@pytest.fixture
def both() -> Iterator[Both]:
    with in_new_netns(), RouteSocket() as ours, IPRoute() as theirs:
        netns = own_netns()
        try:
            yield Both(ours, theirs, netns)
        finally:
            os.close(netns)


def fields(message: Any, *names: str) -> tuple[Any, ...]:
    return tuple(message.get(name) for name in names)


@pytest.mark.parametrize("text", ["198.51.100.7/24", "2001:db8::7/64"])
def test_reading_only_some_links_addresses_and_routes(both: Both, text: str) -> None:
    address = ip_interface(text)
    both.ours.request(rtnetlink.put_address(both.b, address, prefix_route=True))
    assert both.ours.find_address(address.ip) == both.b
    assert both.ours.find_address(address.network.broadcast_address) == 0
    assert [link.name for link in both.ours.links({both.b, 999})] == ["b"]
    assert both.ours.links(()) == []
    routes = both.ours.routes(address.version, rtnetlink.RTN_UNICAST)
    assert {each.kind for each in routes} == {rtnetlink.RTN_UNICAST}
    assert address.network in {each.target for each in routes}


def test_links(both: Both) -> None:
    both.ours.request(rtnetlink.set_link(both.a, mtu=1300, alias="mine"))
    a, b, vx = (both.theirs.link("get", index=each)[0] for each in (both.a, both.b, both.vx))
    assert fields(a, "mtu", "ifalias", "group", "link", "state") == (1300, "mine", 7, both.b, "up")
    assert fields(b, "mtu", "address") == (1400, MAC)
    data = vx.get_nested("IFLA_LINKINFO", "IFLA_INFO_DATA")
    names = ("ID", "PORT", "LOCAL", "LEARNING", "UDP_CSUM")
    assert [data.get_attr(f"IFLA_VXLAN_{each}") for each in names] == [
        4097,
        4790,
        "192.0.2.1",
        0,
        0,
    ]
    assert fields(data.get_attr("IFLA_VXLAN_PORT_RANGE"), "low", "high") == (61440, 65535)
    both.theirs.link(
        "add", ifname="t", kind="vxlan", vxlan_id=9, vxlan_port=99, vxlan_local="192.0.2.9", group=5
    )
    link = both.ours.link("t")
    assert link is not None
    assert (link.kind, link.vni, link.port, str(link.local), link.group, link.up) == (
        "vxlan",
        9,
        99,
        "192.0.2.9",
        5,
        False,
    )


@pytest.mark.parametrize(
    ("address", "hop", "target"),
    [("10.0.1.2/24", "10.0.1.1", "10.9.0.0/16"), ("fd00:1::2/64", "fd00:1::1", "fd00:9::/48")],
)
def test_addresses_routes_rules_and_neighbours(
    both: Both, address: str, hop: str, target: str
) -> None:
    own, via, subnet = ip_interface(address), ip_address(hop), ip_network(target)
    family, theirs = FAMILIES[own.version], both.theirs
    rule = Rule(
        version=own.version, table=28534, priority=84, mark=0x10000, mask=0xFFFF0000, source=own.ip
    )
    route: dict[str, Any] = {
        "protocol": 84,
        "index": both.a,
        "via": via,
        "table": 28534,
        "metric": 7,
    }

    def seen() -> list[tuple[Any, ...]]:
        return [
            *(
                fields(each, "address", "prefixlen")
                for each in theirs.addr("dump", index=both.a, family=family, scope=0)
            ),
            *(
                fields(each, "dst", "dst_len", "gateway", "oif", "proto")
                for each in theirs.route("dump", family=family, table=28534)
            ),
            *(
                fields(each, "priority", "fwmark", "fwmask", "src")
                for each in theirs.get_rules(family)
                if each.get_attr("FRA_TABLE") == 28534
            ),
            *(
                fields(each, "dst", "lladdr")
                for each in theirs.get_neighbours(family, ifindex=both.a, state=0x80)
            ),
        ]

    both.ours.request(
        rtnetlink.put_address(both.a, own),
        rtnetlink.put_route(subnet, **route),
        rtnetlink.create_rule(rule),
        rtnetlink.put_neighbour(both.a, via, MAC),
    )
    assert seen() == [
        (str(own.ip), own.network.prefixlen),
        (str(subnet[0]), subnet.prefixlen, hop, both.a, 84),
        (84, 0x10000, 0xFFFF0000, str(own.ip)),
        (hop, MAC),
    ]
    assert rule in both.ours.rules(own.version)
    assert (subnet, both.a, via, 1, 84, 28534, False, 7) in both.ours.routes(own.version)
    both.ours.request(
        rtnetlink.delete_neighbour(both.a, via),
        rtnetlink.delete_rule(rule),
        rtnetlink.delete_route(subnet, **route),
    )
    assert len(seen()) == 1
    both.ours.request(rtnetlink.delete_address(both.a, own))
    assert seen() == []


def test_forwarding_entries(both: Both) -> None:
    both.ours.request(rtnetlink.put_fdb_entry(both.vx, MAC, ip_address("192.0.2.2")))
    entries = both.theirs.fdb("dump", ifindex=both.vx)
    assert [fields(each, "lladdr", "dst") for each in entries if each.get("dst")] == [
        (MAC, "192.0.2.2")
    ]
    both.theirs.fdb("add", ifindex=both.vx, lladdr="02:42:00:00:00:09", dst="192.0.2.9")
    assert ("02:42:00:00:00:09", ip_address("192.0.2.9")) in set(both.ours.fdb_entries(both.vx))


def test_the_routes_of_a_host_with_bgp_and_a_vpn(both: Both) -> None:
    """Several next hops, an IPv6 next hop for IPv4, and another table.

    Half a default route does not count.
    """
    theirs, hops = both.theirs, [{"gateway": "192.0.2.2"}, {"gateway": "192.0.2.3"}]
    theirs.addr("add", index=both.a, address="192.0.2.1", prefixlen=24)
    theirs.route("add", dst="10.1.0.0/16", multipath=hops)
    theirs.route(
        "add", dst="10.2.0.0/16", oif=both.a, via={"family": socket.AF_INET6, "addr": "fe80::9"}
    )
    theirs.route("add", dst="10.3.0.0/16", oif=both.b, table=52)
    theirs.route("add", dst="128.0.0.0/1", oif=both.b)
    assert set(host_routes.host_routes()) == {
        HostRoute(ip_network("192.0.2.0/24"), "a", direct=True),
        HostRoute(ip_network("10.1.0.0/16"), "a"),
        HostRoute(ip_network("10.2.0.0/16"), "a"),
        HostRoute(ip_network("10.3.0.0/16"), "b", direct=True),
    }
