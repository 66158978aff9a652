"""Data path addresses of real hosts: on ``lo``, behind 1:1 NAT, changing, and IPv6 only."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from typing import Any

import pytest
from support.namespaces import dataplanes, packets
from support.namespaces.nat import translate
from support.namespaces.overlay import Overlay

pytestmark = [pytest.mark.netns, pytest.mark.long]


def test_an_address_on_loopback_gets_the_mtu_of_the_uplink(world: Overlay, network: Any) -> None:
    net = network(1, mtu=8000)
    one, two = world.pair(planes=0, mtu=1400)
    one.vtep = ip_address("198.51.100.1")
    one.settings = replace(one.settings, vtep=one.vtep)
    one.sh("ip link set lo up; ip addr add 198.51.100.1/32 dev lo")
    two.sh("ip route add 198.51.100.1 via 192.0.2.1")
    for node in (one, two):
        node.start()
        node.plane.put_network(net)
    a = world.attach(one, net, "10.0.1.2/24", out=True)
    world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    assert "mtu 1350" in a.sh("ip link show eth0")
    assert a.ping("10.0.1.3", size=1350, timeout=5) == a.ping("192.0.2.2", timeout=5) == 1


def test_a_node_moves_behind_nat_with_its_containers(world: Overlay, network: Any) -> None:
    net = network(1)
    switch, (one, two) = world.switched(net)
    a = world.attach(one, net, "10.0.1.2/24", out=True)
    b = world.attach(two, net, "10.0.1.3/24")
    world.gossip()
    assert a.ping("10.0.1.3", timeout=5) == 1
    one.stop()
    translate(switch, one, "p1", public="192.0.2.77")
    one.start()
    report = one.plane.reconcile(world.wanted(one, net))
    assert (len(report.adopted), report.failed) == (1, ())
    world.gossip()
    assert a.ping("10.0.1.3", timeout=5) == b.ping("10.0.1.2", timeout=5) == 1
    two.plane.probe_paths()
    assert one.plane.probe_paths() == 1
    assert (one.plane.check().drift, one.call(dataplanes.plane_problem)) == (0, "")


def test_containers_of_an_ipv6_only_host_reach_the_outside(world: Overlay, network: Any) -> None:
    """Even on a network without IPv6."""
    net = network(1)
    one, two = world.pair(net, v6=True, planes=1)
    two.call(packets.serve, "2001:db8::2")
    a = world.attach(one, net, "10.0.1.2/24", out=True)
    assert a.call(packets.fetch, "2001:db8::2", 10) == ("2001:db8::1", 10)
    assert one.plane.check().drift == 0
