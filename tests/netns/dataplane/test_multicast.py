"""Multicast and broadcast between containers."""

from __future__ import annotations

import ipaddress
import itertools

import pytest
from support.namespaces import packets, shell
from support.namespaces.groups import listeners, send
from support.namespaces.peers import put_peer, set_peers

from agent.dataplane.plan.multicast import MAX_RECEIVERS, link_local
from swarm.settings.network_options import parse_options
from swarmctl.lab.processes import wait_until

pytestmark = pytest.mark.netns

GROUP, GROUP6 = "239.1.2.3", "ff05::1:3"
SUBNETS = ("10.0.1.0/24", "10.1.1.0/24", "fd00:1::/64")
ADDRESSES = ("10.0.1.2", "10.0.1.3", "10.0.1.4", "10.1.1.5")


def site(world, network, **options):
    """Return a network, two nodes, and two containers on each; the last is in another subnet."""
    options = {f"overswarm.{key.replace('_', '.')}": value for key, value in options.items()}
    net = network(1, *SUBNETS, options=parse_options(options))
    nodes = world.pair(net)
    boxes = [
        world.attach(nodes[i // 2], net, f"{ip}/24", f"fd00:1::{i + 2}/64", out=True)
        for i, ip in enumerate(ADDRESSES)
    ]
    world.gossip()
    for box in boxes:
        assert box.call(packets.ping_until, "fd00:1::2", 10)
    return net, nodes, boxes


def counts(found, *expected):
    return tuple(len(each.take(number)) for each, number in zip(found, expected, strict=True))


def test_each_container_on_each_node_gets_one_unchanged_copy(world, network):
    """Both IP versions, fragments, and a TTL of 1 or 255. Programs need not choose an interface."""
    _, nodes, (a, *others) = site(world, network, multicast="swarm")
    for node in nodes:  # the receiver then sums up each tunnel packet, as it does after decryption
        node.call(shell.set_checksum_offload, "eth0", on=False)
    spaces = [box.netns for box in others]
    with (
        listeners(spaces, GROUP, "224.0.0.251", interface="") as found,
        listeners([a.netns], GROUP) as (own,),
    ):
        for target, ttl, data in ((GROUP, 1, b"x" * 500), ("224.0.0.251", 255, b"y" * 4000)):
            send(a.netns, target, data, ttl=ttl, interface="")
            assert [each.take(1) for each in found] == [[("10.0.1.2", ttl, data)]] * 3
        assert own.take() == []
        send(a.netns, "255.255.255.255", interface="")
        assert counts(found, 1, 1, 1) == (1, 1, 1)
        send(a.netns, "10.0.1.255", interface="")
        assert counts(found, 1, 1, 0) == (1, 1, 0)
    assert "brd 10.0.1.255" in a.sh("ip addr show eth0")
    local = str(link_local("02:42:0a:00:01:02"))
    with listeners(spaces, GROUP6, v6=True, interface="") as found:
        for target, source, ttl, data in (
            (GROUP6, "fd00:1::2", 1, b"y" * 4000),
            ("ff02::1", local, 255, b"x" * 500),
        ):
            send(a.netns, target, data, ttl=ttl, interface="")
            assert [each.take(1) for each in found] == [[(source, ttl, data)]] * 3
    assert [node.plane.check().drift for node in nodes] == [0, 0]


@pytest.mark.long
@pytest.mark.parametrize(("options", "reached"), [({}, 1), ({"multicast": "off"}, 0)])
def test_by_default_packets_stay_on_their_node(world, network, options, reached):
    _, _, (a, *others) = site(world, network, **options)
    for v6, group, targets in ((False, GROUP, (GROUP, "10.0.1.255")), (True, GROUP6, (GROUP6,))):
        with listeners([box.netns for box in others], group, v6=v6) as found:
            for target in targets:
                send(a.netns, target)
                assert counts(found, reached, 0, 0) == (reached, 0, 0)
    assert "224.0.0.0" not in a.sh("ip route")


@pytest.mark.long
def test_forged_sources_and_neighbour_discovery_are_not_copied(world, network):
    _, _, (a, b, c, _) = site(world, network, multicast="swarm")
    with listeners([b.netns, c.netns], GROUP) as found:
        for source in ("10.0.1.3", "10.0.1.4", "10.0.1.77", "192.0.2.1", "0.1.2.3"):
            send(a.netns, GROUP, source=source)
            send(a.netns, "255.255.255.255", source=source)
        send(a.netns, GROUP, b"honest")
        assert [[each.data for each in one.take(1)] for one in found] == [[b"honest"]] * 2
    with listeners([b.netns, c.netns], v6=True) as found:
        for source in ("fd00:1::3", "2001:db8::1", str(link_local("02:42:0a:00:01:03"))):
            send(a.netns, "ff02::1", source=source)
        b.sh("sysctl -w net.ipv6.conf.eth0.accept_ra=2")
        a.call(packets.advertise, str(link_local("02:42:0a:00:01:02")), "eth0")
        send(a.netns, "ff02::1", b"honest")
        assert [[each.data for each in one.take(1)] for one in found] == [[b"honest"]] * 2
    assert "proto ra" not in b.sh("ip -6 route")


@pytest.mark.long
def test_a_sender_over_the_rate_limit_is_counted_and_does_not_affect_others(world, network):
    net, (one, two), (a, b, c, _) = site(world, network, multicast="swarm", multicast_rate="10")
    with listeners([c.netns], GROUP) as (found,):
        send(a.netns, GROUP, count=2000)
        send(b.netns, GROUP, count=5)
        sources = [each.source for each in found.take(15, quiet=0.3)]
    assert sources.count("10.0.1.3") == 5
    assert 10 <= sources.count("10.0.1.2") < 2000
    assert one.plane.counters(net.id).multicast_dropped == 2000 - sources.count("10.0.1.2")
    assert two.plane.counters(net.id).multicast_dropped == 0
    assert one.plane.check().drift == 0


@pytest.mark.long
def test_receivers_and_nodes_come_and_go(world, network):
    """In any order of addresses, and over a restart, which changes nothing."""
    net, (one, two), (a, b, c, _) = site(world, network, multicast="swarm")
    last, middle = (world.attach(one, net, f"10.0.1.{n}/24") for n in (200, 100))
    ids = {endpoint.netns: key for key, (_, endpoint) in world.endpoints.items()}
    with listeners([box.netns for box in (b, middle, last, c)], GROUP) as found:
        send(a.netns, GROUP)
        assert counts(found, 1, 1, 1, 1) == (1, 1, 1, 1)
        one.plane.detach(ids[middle.netns])
        del world.endpoints[ids[middle.netns]]
        one.restart()
        assert one.plane.reconcile(world.wanted(one, net)).operations == 0
        send(a.netns, GROUP)
        assert counts(found, 1, 0, 1, 1) == (1, 0, 1, 1)
        one.in_worker(set_peers, net.id, [])
        send(a.netns, GROUP)
        assert counts(found, 1, 0, 1, 0) == (1, 0, 1, 0)
        one.in_worker(put_peer, world.peers_of(*world.endpoints[ids[c.netns]])[0])
        send(a.netns, GROUP)
        assert counts(found, 1, 0, 1, 1) == (1, 0, 1, 1)
    assert [node.plane.check().drift for node in (one, two)] == [0, 0]


@pytest.mark.long
@pytest.mark.usefixtures("watching")
def test_each_part_is_restored_without_a_periodic_check(world, network):
    net, (one, two), (a, b, c, _) = site(world, network, multicast="swarm")
    first = int(ipaddress.ip_address("10.0.1.2"))
    with listeners([b.netns, c.netns], GROUP) as found:

        def arrives():
            send(a.netns, GROUP)
            return counts(found, 0, 0) == (1, 1)

        for damage in (
            "nft delete table ip overswarm-multicast",
            "nft flush chain ip overswarm-multicast send",
            f"nft 'delete element ip overswarm-multicast next {{ {first} }}'",
            (
                "nft 'flush map ip overswarm-multicast next; "
                "add element ip overswarm-multicast next { 0 : 7 }'"
            ),
            f"bridge fdb del ff:ff:ff:ff:ff:ff dev vx-001010 dst {two.vtep}",
            "ip route del 192.0.0.8",
            "ip neigh del 192.0.0.8 dev vx-001010",
            "ip link del vx-001010",
        ):
            one.in_router(net, damage)
            wait_until(arrives, seconds=20, what=f"no repair after {damage}")
    a.sh("ip route del 224.0.0.0/4")
    one.plane.check()
    assert "dev eth0" in a.sh(f"ip route get {GROUP}")


@pytest.mark.long
def test_the_first_of_two_networks_has_the_route_until_it_is_detached(world, network):
    nets = [network(n, options=parse_options({"overswarm.multicast": "local"})) for n in (1, 2)]
    one, _ = world.pair(*nets, planes=1)
    box = world.attach(one, nets[0], "10.0.1.2/24")
    world.attach(one, nets[1], "10.0.2.2/24", container=box, ifname="eth1")
    assert "dev eth0" in box.sh(f"ip route get {GROUP}")
    assert one.plane.check().drift == 0
    one.plane.detach(next(iter(world.endpoints)))
    assert "dev eth1" in box.sh(f"ip route get {GROUP}")


@pytest.mark.long
def test_a_packet_that_does_not_reach_all_receivers_is_counted(world, network):
    """Pads the list so that a real container is just within the limit, or just beyond it."""
    net, (one, _), (a, b, *_) = site(world, network)
    last = int(ipaddress.ip_address("10.0.1.3"))
    with listeners([b.netns], GROUP) as found:
        for length, reached in ((MAX_RECEIVERS, 1), (MAX_RECEIVERS + 1, 0)):
            links = ", ".join(f"{x} : {y}" for x, y in itertools.pairwise([*range(length), last]))
            where = "ip overswarm-multicast next"
            one.in_router(net, f"nft 'flush map {where}; add element {where} {{ {links} }}'")
            send(a.netns, GROUP)
            assert counts(found, reached) == (reached,)
            assert one.plane.counters(net.id).multicast_dropped == 1 - reached
