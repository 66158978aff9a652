"""Containers of one network are neighbours: their packets keep the TTL and hop limit."""

from __future__ import annotations

import socket
import struct

import pytest
from netns.dataplane.test_docker import introduce, with_engine
from netns.dataplane.test_gateways import GatewayNodes
from support.namespaces.conversations import Conversation, forwarded, statistics
from support.namespaces.groups import send
from support.waiting import eventually

pytestmark = pytest.mark.netns

_IP_RECVTTL = 12
EVERY_TTL = range(1, 256)


def set_ttl(sock, ttl):
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, ttl)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)


def arriving(sender, receiver, ttls, size=8):
    """Send a datagram with each TTL, and return the TTLs with which they arrive."""
    if receiver.family == socket.AF_INET6:
        receiver.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVHOPLIMIT, 1)
    else:
        receiver.setsockopt(socket.IPPROTO_IP, _IP_RECVTTL, 1)
    seen = []
    for ttl in ttls:
        set_ttl(sender, ttl)
        sender.send(bytes(size))
        _, ((_, _, value),), _, _ = receiver.recvmsg(size, 64)
        seen += struct.unpack("=i", value)
    return seen


def assert_kept(client, server, address, routers, *, fast_path):
    with Conversation(client.netns, server.netns, address, udp=True) as talk:
        # One-way traffic takes the ordinary path. So many packets have IP ids of every kind.
        ttls = [*EVERY_TTL] * 2
        assert arriving(talk.client, talk.server, ttls) == ttls
        assert arriving(talk.client, talk.server, [1, 64, 255], size=4000) == [1, 64, 255]
        assert arriving(talk.server, talk.client, EVERY_TTL) == [*EVERY_TTL]
        for ttl in (1, 255):
            set_ttl(talk.client, ttl)
            set_ttl(talk.server, ttl)
            assert talk.bypasses(routers, attempts=200 if fast_path else 2) == fast_path
            assert arriving(talk.client, talk.server, EVERY_TTL) == [*EVERY_TTL]


def test_every_ttl_is_kept(nodes, fast_path):
    """Within a node, between nodes, and through a virtual address."""
    client = nodes.box(nodes.one, "10.0.1.2/24", "fd00:1::2/64")
    near = nodes.box(nodes.one, "10.0.1.3/24", "fd00:1::3/64")
    far = nodes.box(nodes.two, "10.0.1.4/24", "fd00:1::4/64")
    routers = [nodes.router(nodes.one), nodes.router(nodes.two)]
    for prefix in ("10.0.1.", "fd00:1::"):
        nodes.service(f"{prefix}100", f"{prefix}4")
        for server, number in ((near, 3), (far, 4), (far, 100)):
            assert_kept(client, server, f"{prefix}{number}", routers, fast_path=fast_path)
    assert "ttl=64" in client.sh("ping -n -c 1 -W 10 -t 1 10.0.1.1")


@pytest.mark.long
def test_the_ttl_is_kept_to_and_from_an_engine(world, network, fast_path):
    net = network(1)
    ours, engine = with_engine(world, net)
    a, b = world.attach(ours, net, "10.0.1.2/24"), engine.container("10.0.1.3/24")
    introduce(world, ours, engine)
    assert_kept(a, b, "10.0.1.3", [ours.router(net)], fast_path=fast_path)
    assert_kept(b, a, "10.0.1.2", [ours.router(net)], fast_path=fast_path)


@pytest.mark.long
def test_the_ingress_network_lowers_it_on_both_paths(world, network, fast_path):
    net = network(1, "10.0.1.0/24", "fd00:1::/64", ingress=True)
    one, two = world.pair(net)
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    b = world.attach(two, net, "10.0.1.3/24", "fd00:1::3/64")
    world.gossip()
    routers = [one.router(net), two.router(net)]
    for address in ("10.0.1.3", "fd00:1::3"):
        with Conversation(a.netns, b.netns, address, udp=True) as talk:
            assert arriving(talk.client, talk.server, [64]) == [62]
            assert talk.bypasses(routers, attempts=200 if fast_path else 2) == fast_path
            assert arriving(talk.client, talk.server, [3, 255]) == [1, 253]
            set_ttl(talk.client, 2)
            assert not talk.arrives()


@pytest.mark.long
def test_a_loop_through_a_gateway_ends(world, network):
    """The gateway sends packets for its own prefix back to the router, and lowers their TTL."""
    site = GatewayNodes(world, network)
    site.route(4, "10.0.0.0/8")
    gateway, router = site.gateways[0], site.nodes[0].router(site.net)
    gateway.sh(
        "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0"
        " net.ipv4.conf.eth0.rp_filter=0 net.ipv4.conf.all.send_redirects=0"
        " net.ipv4.conf.eth0.send_redirects=0; ip route add 10.9.9.2 via 10.0.1.1"
    )
    before = forwarded(router)
    send(gateway.netns, "10.9.9.2", source="10.9.9.1")
    eventually(lambda: statistics(gateway.netns)["IpInHdrErrors"], 1)
    assert forwarded(router) - before == 64
