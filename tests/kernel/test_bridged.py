"""An encrypted bridged network on a distribution's kernel, where br_netfilter is a module."""

from __future__ import annotations

import pytest
from kernel.test_encryption import KEYS, SECRET, SLOW
from kernel.wiretap import Wiretap
from support.lab import appliances
from support.lab.appliances import Member
from support.namespaces import balancers, packets, wire
from support.namespaces.segments import Segment

from agent.balancer import Backend

pytestmark = pytest.mark.release


def test_unmodified_programs_work_and_nothing_leaves_in_clear_text(world, tmp_path):
    appliances.require_programs()
    switch, nodes = world.switched()
    wiretap = Wiretap(switch.netns)
    for node in nodes:
        node.plane.set_keys(KEYS[:3])
    switch.call(packets.capture_start, "p1")
    segment = Segment(world, tuple(nodes), encrypted=True)
    wiretap.forbid_network(segment.net)
    assert segment.a.ping("fd00:1::4", timeout=SLOW) == 1

    subnet = segment.net.subnets[0].cidr
    segment.one.call(balancers.balancer_start)
    segment.one.balancer.add_network(segment.net.id)
    backend = Backend(frontend=subnet[100], target=subnet[4])
    segment.one.balancer.put_backend(segment.net.id, "c", backend)
    segment.c.call(packets.serve, "10.0.1.4")
    assert segment.a.call(packets.fetch, "10.0.1.100", 100_000) == ("10.0.1.2", 100_000)

    boxes = (segment.a, segment.b, segment.c)
    a, b, c = (Member(box.netns, f"10.0.1.{last}") for last, box in enumerate(boxes, 2))
    appliances.check_ospf(tmp_path, a, c)
    appliances.check_keepalived(tmp_path, a, b, c, "10.0.1.200")
    appliances.check_vpn(tmp_path, a, c, b)
    kinds = wire.kinds(switch.call(packets.finish, "capture"))
    assert kinds["esp-in-udp"] > 20
    assert kinds[f"vxlan {SECRET}"] == 0
    assert segment.drift() == [0, 0]
