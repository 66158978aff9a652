"""All nodes of a bridged network use one MTU."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.namespaces import dataplanes, packets
from support.namespaces.balanced import Nodes
from support.namespaces.overlay import network_of
from support.namespaces.peers import put_peer, remove_peer
from support.namespaces.segments import BROADCAST, counts, taps


def mtus(*boxes):
    return [int(box.sh("ip -o link show eth0").split()[4]) for box in boxes]


def limit_path(reconciler, vtep, mtu):
    reconciler.underlay.path_mtus[vtep] = mtu


def test_the_segment_follows_its_smallest_host(world):
    net = network_of(1, l2=True)
    _, nodes = world.switched(net, count=3, planes=3)
    for node in world.nodes:
        node.call(dataplanes.pause_path_probes)
    boxes = [world.attach(node, net, f"10.0.1.{i}/24") for i, node in enumerate(nodes, 2)]
    own = world.attach(nodes[0], net, "10.0.1.9/24")
    own.sh("ip link set eth0 mtu 1200")
    for host_mtu, expected in ((1400, 1350), (9000, 1450), (1300, 1250)):
        nodes[2].sh(f"ip link set eth0 mtu {host_mtu}")
        nodes[2].plane.check()
        world.gossip()
        assert mtus(*boxes, own) == [expected, expected, expected, 1200]
        assert nodes[0].plane.default_mtu(net) == expected
        boxes[0].sh("ping -c 1 -W 10 -s 3000 10.0.1.4")
        with taps(*boxes) as (sender, *receivers):
            sender.send(BROADCAST, bytes(expected))
            assert counts(receivers, 1, 1) == (1, 1)
    nodes[0].restart()
    nodes[0].call(dataplanes.pause_path_probes)
    assert nodes[0].plane.reconcile(world.wanted(nodes[0], net)).operations == 0
    nodes[0].in_worker(remove_peer, net.id, net.subnets[0].cidr[4])
    assert mtus(boxes[0], own) == [1450, 1200]
    assert [node.plane.check().drift for node in nodes] == [0, 0, 0]


def test_only_the_paths_to_the_segments_own_nodes_count(world):
    bridged, routed = network_of(1, l2=True), network_of(2)
    one, two = world.pair(bridged, routed)
    for node in world.nodes:
        node.call(dataplanes.pause_path_probes)
    boxes = world.attach(one, bridged, "10.0.1.2/24"), world.attach(one, routed, "10.0.2.2/24")
    world.attach(two, routed, "10.0.2.3/24")
    world.gossip()
    one.in_worker(limit_path, two.vtep, 1400)
    one.plane.check()
    assert mtus(*boxes) == [1450, 1350]
    world.attach(two, bridged, "10.0.1.3/24")
    world.gossip()
    assert mtus(*boxes) == [1350, 1350]
    assert [one.plane.mtu_limit(net.id) for net in (bridged, routed)] == [1350, 0]


@pytest.mark.parametrize("has_service", [False, True])
def test_large_packets_of_a_node_with_its_own_mtu_are_fragmented_or_reported(world, has_service):
    """Docker engines neither announce a limit nor follow one."""
    net = network_of(1, "10.0.1.0/24", "fd00:1::/64", l2=True)
    nodes = Nodes(world, net)
    for node in world.nodes:
        node.call(dataplanes.pause_path_probes)
    small = nodes.box(nodes.one, "10.0.1.2/24", "fd00:1::2/64")
    large = nodes.box(nodes.two, "10.0.1.3/24", "fd00:1::3/64")
    if has_service:
        nodes.service("10.0.1.200", "10.0.1.3")
    for peer in world.wanted(nodes.one, net).peers:
        nodes.one.in_worker(put_peer, replace(peer, mtu_limit=0))
    nodes.one.in_worker(limit_path, nodes.two.vtep, 1400)
    nodes.one.plane.check()
    assert mtus(small, large) == [1350, 1450]
    large.sh("ping -c 1 -W 10 -M dont -s 3000 10.0.1.2; ping -c 1 -W 10 -t 1 10.0.1.2")
    for address in ("10.0.1.2", "fd00:1::2"):
        assert "1350" in large.sh(f"ping -c 1 -W 10 -M do -s 1400 {address} || true")
        large.sh(f"ping -c 1 -W 10 -s 3000 {address}")
    large.call(packets.serve, "10.0.1.3")
    server = "10.0.1.200" if has_service else "10.0.1.3"
    assert small.call(packets.fetch, server, 1_000_000) == ("10.0.1.2", 1_000_000)
    assert nodes.one.plane.check().drift == 0


def test_a_peer_cannot_lower_the_mtu_below_what_ipv6_needs(segment):
    peer = segment.world.wanted(segment.one, segment.net).peers[0]
    segment.one.in_worker(put_peer, replace(peer, mtu_limit=1))
    assert mtus(segment.a) == [1280]
    assert segment.a.ping("fd00:1::4") == 1
