"""Packets between containers on two nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from support.namespaces import packets
from support.namespaces.overlay import Overlay
from support.namespaces.peers import put_peer, remove_peer
from support.waiting import eventually

pytestmark = pytest.mark.netns


def test_containers_reach_each_other_on_one_node_and_across(world: Overlay, network: Any) -> None:
    """With full-size packets, from the first one; a larger one does not leave the interface."""
    net = network(1)
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24")
    b = world.attach(one, net, "10.0.1.3/24")
    c = world.attach(two, net, "10.0.1.4/24")
    world.gossip()
    assert a.ping("10.0.1.3", size=1450) == 1
    assert a.ping("10.0.1.4", size=1450) == 1
    assert a.ping("10.0.1.4", size=1451) == 0
    assert c.ping("10.0.1.2", count=20) == 20
    assert b.ping("10.0.1.1") == 1, "the gateway is the router"
    assert a.ping("10.0.1.99", timeout=0.1) == 0
    c.call(packets.serve, "10.0.1.4")
    assert a.call(packets.fetch, "10.0.1.4", 3_000_000) == ("10.0.1.2", 3_000_000)
    counters = one.plane.counters(net.id)
    assert counters.tx_bytes > 3_000_000
    assert counters.rx_bytes > 3_000_000
    (peer,) = one.plane.peers()
    assert (peer.vtep, peer.silent) == ("192.0.2.2", False)
    assert peer.received_bytes > 3_000_000
    assert "10.0.1.2/24" in a.sh("ip -4 -o addr show dev eth0")
    assert "mtu 1450" in a.sh("ip link show dev eth0")
    assert not a.sh("ip -6 addr show dev eth0")


@pytest.mark.long
@pytest.mark.parametrize("v6", [False, True])
def test_a_network_with_several_subnets(world: Overlay, network: Any, v6: bool) -> None:
    """IPv4 and IPv6 work over either underlay. An IPv6 underlay lowers the MTU by 20 bytes."""
    net = network(1, "10.0.1.0/24", "10.0.2.0/24", "fd00:1::/64")
    one, two = world.pair(net, v6=v6)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    b = world.attach(one, net, "10.0.2.2/24", "fd00:1::3/64")
    c = world.attach(two, net, "10.0.2.3/24", "fd00:1::4/64")
    d = world.attach(two, net, "10.0.1.4/24")
    world.gossip()
    mtu = 1430 if v6 else 1450
    assert one.plane.default_mtu() == mtu
    assert f"mtu {mtu}" in a.sh("ip link show dev eth0")
    for address in ("10.0.2.2", "10.0.2.3", "10.0.1.4", "fd00:1::3", "fd00:1::4", "fd00:1::1"):
        assert a.ping(address, size=mtu, timeout=1.0) == 1, address
    assert c.ping("fd00:1::2", count=5) == 5
    assert d.ping("10.0.2.2") == 1
    assert b.ping("fd00:1::99", timeout=0.1) == 0
    c.call(packets.serve, "fd00:1::4")
    assert a.call(packets.fetch, "fd00:1::4", 500_000) == ("fd00:1::2", 500_000)


def test_the_mtu_follows_the_underlay(world: Overlay, network: Any) -> None:
    net = network(1, mtu=8900)
    one, two = world.pair(net, mtu=9000)
    a = world.attach(one, net, "10.0.1.2/24")
    b = world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    assert a.ping("10.0.1.3", size=8900) == 1
    for node in (one, two):
        node.sh("ip link set eth0 mtu 1400")
        node.plane.check()
    assert "mtu 1350" in a.sh("ip link show dev eth0")
    assert a.ping("10.0.1.3", size=1350) == 1
    assert b.ping("10.0.1.2", size=1350) == 1


def test_networks_are_isolated(world: Overlay, network: Any) -> None:
    """A container that is on both does not connect them."""
    red, blue = network(1), network(2)
    one, two = world.pair(red, blue)
    a = world.attach(one, red, "10.0.1.2/24")
    b = world.attach(one, blue, "10.0.2.2/24")
    both = world.attach(two, red, "10.0.1.3/24")
    world.attach(two, blue, "10.0.2.3/24", container=both, ifname="eth1")
    world.gossip()
    assert a.ping("10.0.1.3") == 1
    assert b.ping("10.0.2.3") == 1
    assert both.ping("10.0.1.2") == 1
    assert both.ping("10.0.2.2") == 1
    for container, gateway, target in ((a, "10.0.1.1", "10.0.2.2"), (b, "10.0.2.1", "10.0.1.2")):
        assert container.ping(target, timeout=0.1) == 0
        container.sh(f"ip route add default via {gateway}")
        assert container.ping(target, timeout=0.1) == 0
        assert container.ping("192.0.2.1", timeout=0.1) == 0, "nor is the host reachable"


def test_a_remote_endpoint_is_removed_and_moves(world: Overlay, network: Any) -> None:
    net = network(1)
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24")
    world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    (peer,) = world.wanted(one, net).peers
    for _ in range(3):
        assert a.ping("10.0.1.3") == 1
        one.in_worker(remove_peer, net.id, peer.ip)
        assert a.ping("10.0.1.3", timeout=0.1) == 0
        world.gossip()
    # A local endpoint with the same address takes precedence while it exists.
    container = world.container()
    local = world.endpoint(net, container, "10.0.1.3/24")
    one.plane.attach(local)
    container.call(packets.serve, "10.0.1.3")
    assert a.call(packets.fetch, "10.0.1.3")[0] == "10.0.1.2"
    one.plane.detach(local.id)
    assert a.ping("10.0.1.3") == 1


@pytest.mark.parametrize("v6", [False, True])
def test_forged_source_addresses_are_dropped(world: Overlay, network: Any, v6: bool) -> None:
    """Of local containers by the router, and of remote ones if the address is on this node."""
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    b = world.attach(one, net, "10.0.1.3/24", "fd00:1::3/64")
    c = world.attach(two, net, "10.0.1.4/24", "fd00:1::4/64")
    world.gossip()
    base, length = ("fd00:1::", 128) if v6 else ("10.0.1.", 32)
    assert a.ping(f"{base}3") == 1
    assert c.ping(f"{base}3") == 1

    def arriving(sender: Any, port: int, *sources: str) -> list[str]:
        """Send a datagram from each address; return the sources that arrive."""
        b.call(packets.udp_count_start, f"{base}3", port)
        for source in sources:
            sender.call(packets.send_udp, f"{base}{source}", f"{base}3", port)
        return [source.removeprefix(base) for source in b.call(packets.finish, "count")]

    # A kernel only sends from its own addresses.
    nodad = "nodad" if v6 else ""
    a.sh(
        f"ip addr add {base}4/{length} dev lo {nodad}; ip addr add {base}77/{length} dev lo {nodad}"
    )
    assert arriving(a, 7778, "4", "77", "2") == ["2"]
    # Another node may be compromised, so it filters nothing here.
    two.in_router(
        net,
        "nft delete table ip6 overswarm; "
        "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 > $f; done",
    )
    c.sh(f"ip addr add {base}2/{length} dev lo {nodad}")
    assert arriving(c, 7779, "2", "4") == ["4"]
    one.in_router(
        net,
        "nft -a list chain netdev overswarm vx-001010 | grep saddr | while read rule; do "
        'nft delete rule netdev overswarm vx-001010 handle "${rule##* }"; done',
    )
    assert arriving(c, 7780, "2") == ["2"], "so it was the rule"
    assert one.plane.check().drift > 0
    assert arriving(c, 7781, "2") == []
    assert one.plane.check().drift == 0


@pytest.mark.long
def test_tcp_segments_fit_the_tunnel(world: Overlay, network: Any) -> None:
    """Also if both containers have raised the MTU of their interfaces."""
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    b = world.attach(two, net, "10.0.1.3/24", "fd00:1::3/64")
    world.gossip()
    for address, headers in (("10.0.1.3", 20), ("fd00:1::3", 40)):
        b.call(packets.serve, address)
        size = a.call(packets.segment, address)
        assert size == 1450 - headers - 20 - 12  # TCP and its time stamps
        for container in (a, b):
            container.sh("ip link set eth0 mtu 1500")
        assert a.call(packets.segment, address) == size
        assert a.call(packets.fetch, address, 200_000)[1] == 200_000
        for container in (a, b):
            container.sh("ip link set eth0 mtu 1450")


def test_a_subnet_may_contain_the_addresses_of_the_tunnels(world: Overlay, network: Any) -> None:
    """Each container has the address of the other one's host."""
    net = network(1, "192.0.0.0/16")
    one, two = world.pair(net)
    a = world.attach(one, net, "192.0.2.2/16")
    b = world.attach(two, net, "192.0.2.1/16")
    world.gossip()
    b.call(packets.serve, "192.0.2.1")
    assert a.call(packets.fetch, "192.0.2.1", 1_000_000) == ("192.0.2.2", 1_000_000)


@pytest.mark.long
def test_the_router_reports_undeliverable_packets(world: Overlay, network: Any) -> None:
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, _ = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    assert "unreachable" in a.sh("ping -n -c 1 -W 2 fd00:1::99 || true")


def test_no_packet_returns_to_the_tunnel(world: Overlay, network: Any) -> None:
    """Although a node believes that the other node's container is on this one."""
    net = network(1, "10.0.1.0/24", "10.0.2.0/24")
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24")
    world.attach(two, net, "10.0.2.3/24")
    world.gossip()
    assert a.ping("10.0.2.3") == 1
    near, far = (endpoint for _, endpoint in world.endpoints.values())
    two.plane.detach(far.id)
    (record,) = world.peers_of(one, near)
    two.in_worker(put_peer, replace(record, ip=far.addresses[0].ip, mac=far.mac))
    before = two.plane.counters(net.id).tx_packets
    assert a.ping("10.0.2.3", timeout=0.3) == 0
    assert two.plane.counters(net.id).tx_packets == before


@pytest.mark.long
def test_an_answer_does_not_wait_for_the_remote_endpoint(world: Overlay, network: Any) -> None:
    """A container may answer before its node knows where to; then it does not wait for a second."""
    net = network(1)
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24")
    b = world.attach(two, net, "10.0.1.3/24")
    one.in_worker(put_peer, world.wanted(one, net).peers[0])
    two.plane.set_members([one.vtep], complete=True)
    assert int(b.sh("sysctl -n net.ipv4.neigh.eth0.retrans_time_ms")) <= 100
    b.sh("sysctl -w net.ipv4.neigh.eth0.mcast_solicit=1000")  # so that it outlasts a stall
    a.call(packets.ping_start, "10.0.1.3", 0.0, 20)
    eventually(lambda: b.sh("ip neigh show 10.0.1.2"), lambda shown: "INCOMPLETE" in shown)
    two.in_worker(put_peer, world.wanted(two, net).peers[0])
    sent, answered = a.call(packets.ping_stop)
    assert sent == answered
