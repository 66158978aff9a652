"""Hosts with strict ARP, or with IPv6 turned off by sysctl. ``tests/kernel`` has a machine."""

from __future__ import annotations

import time

import pytest
from support.namespaces import service_traffic
from support.namespaces.ingress import CLIENT, Ingress
from support.namespaces.overlay import network_of
from support.waiting import eventually

STRICT = (
    "for d in /proc/sys/net/ipv4/conf/*; do "
    "echo 2 > $d/arp_ignore; echo 1 > $d/arp_filter; echo 1 > $d/rp_filter; done"
)
NO_IPV6 = "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6"
FORGET = "ip -4 neigh flush dev gw0 nud all"

routed_and_bridged = pytest.mark.parametrize("l2", [False, True], ids=["routed", "bridged"])


@routed_and_bridged
def test_outbound_access_works_with_strict_arp(world, l2):
    net = network_of(l2=l2)
    host, outside = world.pair(net, planes=1)
    host.sh(STRICT)
    box = world.attach(host, net, "10.0.1.2/24", out=True)
    assert box.ping(outside.vtep)

    host.stop()
    box.sh(FORGET)
    host.start()
    host.plane.reconcile(world.wanted(host, net))
    assert box.ping(outside.vtep)

    # The gateway's address moves out of the way of a new route.
    host.sh("ip route add 172.30.192.0/24 dev eth0")
    host.plane.check()
    assert "172.29.192.1" in box.sh("ip route show default")
    assert box.ping(outside.vtep)


@pytest.mark.long
def test_a_deleted_entry_for_the_gateway_returns(watching, world):
    net = network_of()
    host, _ = world.pair(net, planes=1)
    box = world.attach(host, net, "10.0.1.2/24", out=True)
    box.sh(FORGET)
    eventually(lambda: "PERMANENT" in box.sh("ip -4 neigh show dev gw0"), True, seconds=20)


def test_a_router_undoes_inherited_restrictions_on_old_and_new_ports(world):
    net = network_of()
    host, _ = world.pair(net, planes=1)
    old = world.attach(host, net, "10.0.1.2/24")
    host.stop()
    host.in_router(net, STRICT)
    host.start()
    host.plane.reconcile(world.wanted(host, net))
    new = world.attach(host, net, "10.0.1.3/24")
    assert old.ping("10.0.1.1")
    assert new.ping("10.0.1.1")


@pytest.mark.long
def test_a_new_mac_is_announced_to_containers_that_drop_gratuitous_arp(world):
    net = network_of(l2=True)
    host, _ = world.pair(net, planes=1)
    box = world.attach(host, net, "10.0.1.2/24")
    inherited = "echo 1 > /proc/sys/net/ipv4/conf/all/drop_gratuitous_arp"
    host.in_router(net, inherited)
    host.restart()
    host.plane.reconcile(world.wanted(host, net))
    box.sh(inherited)
    box.sh("ip neigh add 10.0.1.3 dev eth0 lladdr 06:00:00:00:00:01 nud stale")
    time.sleep(1.1)  # the kernel's locktime
    world.attach(host, net, "10.0.1.3/24")
    eventually(lambda: "02:42:0a:00:01:03" in box.sh("ip neigh"), True, seconds=10)


@pytest.mark.long
def test_an_ingress_network_with_ipv6_works_on_strict_hosts_without_it(nodes):
    for node in (nodes.one, nodes.two):
        node.sh(f"{STRICT}; {NO_IPV6}")
    ingress = Ingress(nodes, client_has_ipv6=False)
    task = ingress.task(nodes.two, "10.0.1.12", "b")
    task.sh(STRICT)
    ingress.record(nodes.two, "10.0.1.12")
    assert ingress.client.call(service_traffic.ask, "198.51.100.1", 30080) == ("b", CLIENT)
    assert ingress.client.call(service_traffic.ask_udp, "198.51.100.1", 30080) == f"b {CLIENT}"
    assert task.ping(nodes.one.vtep)
    assert task.ping("fd00:1::1")
