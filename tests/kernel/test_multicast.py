"""Multicast and broadcast on an encrypted network."""

from __future__ import annotations

import pytest
from kernel.test_encryption import KEYS, SECRET, SLOW
from kernel.wiretap import Wiretap
from support.namespaces import packets, wire
from support.namespaces.groups import listeners, send

from swarm.settings.network_options import parse_options


@pytest.mark.usefixtures("ordinary_path")
def test_copies_for_other_nodes_are_encrypted(world, network):
    options = parse_options({"overswarm.multicast": "swarm"})
    net = network(1, "10.0.1.0/24", "fd00:1::/64", encrypted=True, options=options)
    switch, nodes = world.switched(net, count=3, planes=3)
    wiretap = Wiretap(switch.netns)
    wiretap.forbid_network(net)
    wiretap.forbid(b"secret")
    for node in nodes:
        node.plane.set_keys(KEYS[:3])
    sender, *others = (
        world.attach(node, net, f"10.0.1.{number}/24", f"fd00:1::{number}/64")
        for number, node in enumerate((nodes[0], *nodes), 2)
    )
    world.gossip()
    for number in (3, 4, 5):
        assert sender.ping(f"fd00:1::{number}", timeout=SLOW) == 1
    switch.call(packets.capture_start, "p1")
    data, spaces = b"secret" * 500, [box.netns for box in others]
    for source, group, *more in (("10.0.1.2", "239.1.2.3", "10.0.1.255"), ("fd00:1::2", "ff05::9")):
        with listeners(spaces, group, v6=":" in group) as found:
            for target in (group, *more):
                send(sender.netns, target, data, ttl=255 if more else 1)
                received = [each.take(1, seconds=10) for each in found]
                assert [[(got.source, got.data) for got in each] for each in received] == [
                    [(source, data)]
                ] * 3
    frames = switch.call(packets.finish, "capture")
    kinds = wire.kinds(frames)
    assert kinds["esp-in-udp"] >= 18, "three datagrams of three fragments to two nodes"
    assert kinds[f"vxlan {SECRET}"] == 0
    assert [node.plane.check().drift for node in nodes] == [0, 0, 0]
