"""A bridged network behaves like one switch."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from functools import partial

import pytest
from support.namespaces import packets
from support.namespaces.groups import listeners, send
from support.namespaces.overlay import network_of
from support.namespaces.peers import put_peer, start_probing
from support.namespaces.segments import BROADCAST, Segment, counts, taps
from support.waiting import eventually

from agent.dataplane.plan import bridge_rules
from swarm.settings.network_options import NetworkOptions

ARP = 0x0806
IPV6 = 0x86DD
SOLICITATION = 135
VMAC = "00:00:5e:00:01:07"
LLDP = "01:80:c2:00:00:0e"
LACP = "01:80:c2:00:00:02"
STP = "01:80:c2:00:00:00"


def test_any_frame_reaches_each_container_once_and_nothing_else(segment):
    a, b, c, d = segment.a, segment.b, segment.c, segment.d
    other = network_of(2, "10.0.1.0/24", l2=True)
    segment.one.plane.put_network(other)
    stranger = segment.world.attach(segment.one, other, "10.0.1.9/24")
    with taps(a, b, c, d, stranger, *segment.nodes) as found:
        sender = found[0]
        for target in (BROADCAST, "03:00:00:00:00:01", LLDP, LACP, STP, VMAC):
            sender.send(target)
            assert counts(found[1:4], 1, 1, 1) == (1, 1, 1), target
        for receiver in found[1:4]:
            sender.send(receiver.mac, receiver.mac.encode())
        assert [tap.take(1) for tap in found[1:4]] == [[tap.mac.encode()] for tap in found[1:4]]
        assert counts([sender, *found[4:]], 0, 0, 0, 0) == (0, 0, 0, 0)
    assert stranger.ping("10.0.1.2", timeout=0.1) == 0
    assert a.ping(segment.one.vtep, timeout=0.1) == 0
    assert segment.drift() == [0, 0]


def test_ip_packets_keep_their_ttl_in_all_subnets(segment):
    a, receivers = segment.a, (segment.b, segment.c, segment.d)
    for target in ("10.0.1.1", "10.1.1.1", "fd00:1::1"):
        assert a.call(packets.ping_until, target, 10)
    for box, address in zip(receivers, ("10.0.1.3", "10.0.1.4", "10.1.1.5"), strict=True):
        for target in (address, f"fd00:1::{address[-1]}"):
            assert "1 received" in a.sh(f"ping -c 1 -W 10 -t 1 -M do -s 1400 {target}")
        assert box.ping("10.0.1.2", size=1450) == 1
    for v6, group in ((False, "239.1.2.3"), (True, "ff05::1:3")):
        with listeners([box.netns for box in receivers], group, v6=v6) as found:
            send(a.netns, group, b"y" * 4000)
            assert [[each.ttl for each in one.take(1)] for one in found] == [[1]] * 3


def test_known_addresses_are_resolved_without_flooding(segment):
    """Unlike an address that a container has added, which only its owner answers for."""
    a, b, c = segment.a, segment.b, segment.c
    c.sh("ip addr add 10.0.1.200/24 dev eth0; ip addr add fd00:1::200/64 dev eth0 nodad")
    with taps(b, segment.d, ether_type=ARP) as arp, taps(b, segment.d, ether_type=IPV6) as ipv6:
        for target in (
            "10.0.1.1",
            "10.0.1.4",
            "fd00:1::1",
            "fd00:1::4",
            "10.0.1.200",
            "fd00:1::200",
        ):
            assert a.call(packets.ping_until, target, 10), target
        for tap in arp:
            assert {ipaddress.ip_address(data[24:28]).exploded for data in tap.take(1)} == {
                "10.0.1.200"
            }
        for tap in ipv6:
            # Duplicate address detection has no source address.
            frames = (data for data in tap.take(1) if any(data[8:24]))
            targets = {data[48:64] for data in frames if data[40] == SOLICITATION}
            assert {str(ipaddress.ip_address(target)) for target in targets} == {"fd00:1::200"}


def test_a_learned_mac_follows_each_move_with_its_first_frame(world):
    """Between two other nodes, to the client's own node, and away from it."""
    net = network_of(1, l2=True)
    _, nodes = world.switched(net, count=3, planes=3)
    boxes = [world.attach(nodes[i % 3], net, f"10.0.1.{i + 2}/24") for i in range(4)]
    world.gossip()
    with taps(*boxes) as found:
        client, *holders = found
        for holder in (*holders, holders[0]):
            holder.send(BROADCAST, source=VMAC)
            expected = tuple(int(tap is not holder) for tap in found)
            assert counts(found, *expected) == expected
            client.send(VMAC)
            expected = tuple(int(tap is holder) for tap in found)
            assert counts(found, *expected) == expected
        # The MAC of a known endpoint stays where it is.
        holders[2].send(BROADCAST, source=holders[0].mac)
        client.take(1)
        for tap in holders:
            tap.take()
        client.send(holders[0].mac)
        assert counts(holders, 1, 0, 0) == (1, 0, 0)
    assert [node.plane.check().drift for node in nodes] == [0, 0, 0]


def test_a_successor_with_the_same_address_and_another_mac_is_reached_at_once(segment):
    world, a, c = segment.world, segment.a, segment.c
    for box in (a, c):
        assert box.ping("10.0.1.3") == box.ping("fd00:1::3") == 1
    old = next(id_ for id_, (_, each) in world.endpoints.items() if each.netns == segment.b.netns)
    segment.one.plane.detach(old)
    endpoint = world.endpoint(segment.net, world.container(), "10.0.1.3/24", "fd00:1::3/64")
    endpoint = replace(endpoint, mac="06:00:00:00:00:01")
    segment.one.plane.attach(endpoint)
    for peer in world.peers_of(segment.one, endpoint):
        segment.two.in_worker(put_peer, replace(peer, answers_probes=True))
    for box in (a, c):
        assert box.sh("ip neigh").count(endpoint.mac) == 2
        assert box.ping("10.0.1.3") == box.ping("fd00:1::3") == 1
    assert segment.drift() == [0, 0]


def test_a_flooding_container_is_limited_and_affects_nobody_else(world):
    segment = Segment(world, options=NetworkOptions(rate=20))
    with taps(segment.a, segment.b, segment.c) as (a, b, c):
        for target in (BROADCAST, VMAC):
            a.send(target, b"a", count=1000)
        b.send(BROADCAST, b"b", count=5)
        flooded = c.take(20)
        assert flooded.count(b"b") == 5
        assert 10 <= flooded.count(b"a") < 1000
        dropped = segment.one.plane.counters(segment.net.id).multicast_dropped
        assert dropped >= 2000 - flooded.count(b"a")
        c.send(b.mac, source=VMAC)
        eventually(lambda: b"x" in b.take(), True)
        for target in (VMAC, c.mac):  # neither is flooded
            a.send(target, count=200)
        assert counts([c], 400) == (400,)
    assert segment.a.ping("10.1.1.5") == 1


@pytest.mark.long
def test_learning_is_limited_for_each_container_and_each_node(segment):
    def mac(number):
        return "06:00:00:00:" + number.to_bytes(2).hex(":")

    def learned(node):
        return node.in_router(segment.net, "bridge fdb show br br0").count("06:00:00:00:")

    burst = bridge_rules.NEW_MACS_BURST
    with taps(segment.a, segment.b, segment.c) as (a, b, c):
        # Begin with a resolved tunnel, and with an allowance that no frame of the set-up has used.
        a.send(c.mac)
        assert counts([c], 1) == (1,)
        segment.one.in_router(segment.net, "nft flush set bridge overswarm arrivals")
        for number in range(4 * burst):
            a.send(c.mac, source=mac(number))
        passed = len(c.take(burst))
        assert burst <= passed < 2 * burst
        assert learned(segment.one) == passed
        assert segment.one.plane.counters(segment.net.id).macs_dropped == 4 * burst - passed
        assert learned(segment.two) == 2 * passed  # in the bridge and in the VXLAN device
        b.send(c.mac, source=VMAC)
        assert counts([c], 1) == (1,)

        listing = segment.one.in_router(segment.net, "nft list set bridge overswarm learned")
        free = bridge_rules.MAX_LEARNED - listing.count("expires")
        filling = segment.world.directory / "node1" / "filling"
        macs = ", ".join(mac(10_000 + number) for number in range(free))
        filling.write_text(f"add element bridge overswarm learned {{ {macs} }}\n")
        segment.one.in_router(segment.net, f"nft -f {filling}")
        for source in ("06:00:00:01:00:00", VMAC, b.mac):
            b.send(c.mac, source.encode(), source=source)
        assert c.take(2) == [VMAC.encode(), b.mac.encode()]
    assert segment.drift() == [0, 0]


@pytest.mark.long
def test_a_restart_changes_nothing_and_loses_no_packet(segment):
    a, c, one = segment.a, segment.c, segment.one
    c.sh(f"ip link add vmac link eth0 address {VMAC} up type macvlan")
    c.sh("ip addr add 10.0.1.77/32 dev vmac; sysctl -w net.ipv4.conf.all.arp_ignore=1")
    c.sh("sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.vmac.rp_filter=0")
    assert a.call(packets.ping_until, "10.0.1.77", 10)
    assert VMAC in a.sh("ip neigh show 10.0.1.77")
    a.call(packets.ping_start, "10.0.1.77")
    one.restart()
    wanted = segment.world.wanted(one, segment.net)
    peers = tuple(replace(peer, answers_probes=True) for peer in wanted.peers)
    assert one.plane.reconcile(replace(wanted, peers=peers)).operations == 0
    a.call(packets.ping_await, 5, 20)
    sent, answered = a.call(packets.ping_stop)
    assert sent == answered
    one.plane.destroy()
    assert "overswarm" not in one.sh("nft list tables")
    assert "eth0" not in a.sh("ip link")


@pytest.mark.long
def test_each_part_is_restored_without_a_periodic_check(world):
    world.watching = True
    segment = Segment(world)
    inside = partial(segment.one.in_router, segment.net)
    port = "ep000000000001"
    segment.one.plane.check()
    for damage in (
        "ip link del br0",
        "ip link set br0 down",
        "ip link del responder",
        "ip link del vx-001010",
        f"ip link set {port} nomaster",
        f"bridge fdb del 02:42:0a:00:01:02 dev {port} master",
        "bridge fdb del 02:42:0a:00:01:04 dev vx-001010 master",
        f"bridge fdb del 00:00:00:00:00:00 dev vx-001010 dst {segment.two.vtep}",
        "ip neigh del 10.0.1.4 dev responder",
        "nft delete table bridge overswarm",
        "nft flush set bridge overswarm known6",
    ):
        before = segment.one.plane.stats().drift
        inside(damage)
        eventually(lambda: segment.one.plane.stats().drift, lambda now: now > before)  # noqa: B023
        assert segment.drift() == [0, 0], damage
        segment.a.sh("ip neigh flush dev eth0")
        assert segment.a.call(packets.ping_until, "10.0.1.4", 10), damage
    inside("bridge link set dev vx-001010 isolated off")
    segment.one.plane.check()
    assert "isolated on" in inside("bridge -d link show dev vx-001010")


@pytest.mark.long
def test_liveness_probes_are_answered_by_the_kernel(segment):
    def is_silent():
        segment.a.ping("10.0.1.4", timeout=0.1)
        return segment.one.plane.peers()[0].silent

    start_probing(segment.one, segment.net.id)
    segment.two.stop()
    chain = "chain input { type filter hook input priority 0; udp dport 4789 drop; }"
    segment.two.sh(f"nft 'table inet site {{ {chain}; }}'")
    eventually(is_silent, True)
    segment.two.sh("nft delete table inet site")
    eventually(is_silent, False)
