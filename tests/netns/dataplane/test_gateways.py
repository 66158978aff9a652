"""Floating addresses and prefixes behind gateways: routes through a container."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from support.namespaces import packets
from support.namespaces.groups import listeners, send
from support.namespaces.peers import remove_peer

from swarm.settings.network_options import parse_options
from swarmctl.lab.processes import wait_until

pytestmark = [pytest.mark.netns, pytest.mark.long]

OPTIONS = {
    "overswarm.floating": "10.0.1.100, fd00:1::100",
    "overswarm.routes": "10.0.0.0/8 via vpn, ::/0 via vpn",
}


class GatewayNodes:
    """A client and a gateway on each of two nodes."""

    def __init__(self, world, network):
        self.net = network(1, "10.0.1.0/24", "fd00:1::/64", options=parse_options(OPTIONS))
        self.nodes = world.pair(self.net)
        boxes = []
        for number, name in ((2, "client"), (3, "client"), (4, "vpn"), (5, "vpn")):
            node, box = self.nodes[number % 2], world.container()
            endpoint = world.endpoint(self.net, box, f"10.0.1.{number}/24", f"fd00:1::{number}/64")
            endpoint = replace(endpoint, names=frozenset({name}))
            node.plane.attach(endpoint)
            world.endpoints[endpoint.id] = node, endpoint
            boxes.append(box)
        world.gossip()
        self.clients, self.gateways = boxes[:2], boxes[2:]
        self.routes = {}

    def route(self, number, *prefixes):
        """Let the container with this number hold some prefixes."""
        holders = {4: ip_address(f"10.0.1.{number}"), 6: ip_address(f"fd00:1::{number}")}
        self.routes = {each: holders[each.version] for each in map(ip_network, prefixes)}
        for node in self.nodes:
            node.plane.set_routes(self.net.id, self.routes)

    def arriving(self, sender, *sources):
        """Return the source addresses with which a container's packets reach both clients."""
        v6, seen = ":" in sources[0], []
        with listeners([box.netns for box in self.clients], v6=v6) as found:
            for number, listener in enumerate(found, 2):
                target = f"fd00:1::{number}" if v6 else f"10.0.1.{number}"
                for source in (*sources, ""):
                    send(sender.netns, target, b"" if source else b"last", source=source)
                taken = listener.take(1)
                assert taken[-1].data == b"last"
                seen.append([each.source for each in taken[:-1]])
        assert seen[0] == seen[1]
        return seen[0]


def test_a_floating_address_reaches_its_holder_only(world, network):
    site = GatewayNodes(world, network)
    assert site.clients[0].ping("10.0.1.100", timeout=0.2) == 0
    for box in site.gateways:
        box.sh("ip addr add 10.0.1.100/24 dev eth0; ip addr add fd00:1::100/64 dev eth0 nodad")
    for number, holder, other in ((4, *site.gateways), (5, *site.gateways[::-1])):
        site.route(number, "10.0.1.100", "fd00:1::100")
        holder.call(packets.serve, "10.0.1.100", 7000 + number)
        holder.call(packets.serve, "fd00:1::100", 7000 + number)
        for n, client in enumerate(site.clients, 2):
            assert client.call(packets.ping_until, "10.0.1.100", 10)
            assert client.call(packets.fetch, "10.0.1.100", 9, 7000 + number) == (f"10.0.1.{n}", 9)
            assert client.call(packets.fetch, "fd00:1::100", 9, 7000 + number) == (
                f"fd00:1::{n}",
                9,
            )
        assert site.arriving(other, "10.0.1.100") == []
    assert [node.plane.check().drift for node in site.nodes] == [0, 0]


def test_only_the_gateway_sends_from_its_prefix_and_never_from_the_subnets(world, network):
    """The prefixes contain the network's own subnets."""
    site = GatewayNodes(world, network)
    active, standby = site.gateways
    assert "10.0.0.0/8" not in active.sh("ip route show table all")
    active.sh("ip addr add 10.9.0.1/32 dev lo; ip addr add 2001:db8:9::1/128 dev lo")
    assert site.clients[1].call(packets.refusal, "10.9.0.1") == "EHOSTUNREACH"
    site.route(4, "10.0.0.0/8", "::/0")
    for client in site.clients:
        assert client.call(packets.ping_until, "10.9.0.1", 10)
        assert client.call(packets.ping_until, "2001:db8:9::1", 10)
    for outside, *forged in (
        ("10.9.0.7", "10.0.1.5", "10.0.1.77", "10.0.1.100", "192.168.0.1"),
        ("2001:db8:9::7", "fd00:1::5", "fd00:1::77", "fd00:1::100"),
    ):
        assert site.arriving(active, outside, *forged) == [outside]
        assert site.arriving(standby, outside) == []


@pytest.mark.usefixtures("watching")
def test_routes_are_repaired_survive_a_restart_and_end_with_their_holder(world, network):
    site = GatewayNodes(world, network)
    site.gateways[0].sh("ip addr add 10.9.0.1/32 dev lo; ip addr add 10.0.1.100/32 dev eth0")
    site.route(4, "10.0.0.0/8", "::/0", "10.0.1.100")
    routes = tuple((site.net.id, *route) for route in site.routes.items())
    for node in site.nodes:
        for target in ("10.0.0.0/8", "10.0.1.100"):
            node.in_router(site.net, f"ip route del {target}")
            wait_until(
                lambda node=node, target=target: node.in_router(
                    site.net, f"ip route show {target}"
                ),
                seconds=20,
                what=f"the route to {target} stays missing",
            )
        node.restart()
        wanted = replace(world.wanted(node, site.net), routes=routes)
        assert node.plane.reconcile(wanted).operations == 0
    assert site.clients[1].call(packets.ping_until, "10.9.0.1", 10)
    site.nodes[0].plane.detach(list(world.endpoints)[2])
    for address in ("10.0.1.4", "fd00:1::4"):
        site.nodes[1].in_worker(remove_peer, site.net.id, ip_address(address))
    for node, client in zip(site.nodes, site.clients, strict=True):
        assert client.call(packets.refusal, "10.9.0.1") == "EHOSTUNREACH"
        assert node.plane.check().drift == 0


def test_routes_through_gateways_leave_the_main_table_to_the_container(world, network):
    """Docker refuses an interface whose address a route there covers.

    The longest prefix still wins.
    """
    site = GatewayNodes(world, network)
    node, client = site.nodes[0], site.clients[0]
    assert "proto 85" not in client.sh("ip route show 10.0.0.0/8; ip -6 route")
    client.sh(
        "ip link add own up type veth peer other; ip link set other up; "
        "ip addr add 172.16.0.2/24 dev own;"
        " ip route add default dev own; ip route add 8.0.0.0/6 dev own; "
        "ip route add 10.7.0.0/16 dev own"
    )

    def device(address):
        return client.sh(f"ip route get {address}").partition(" dev ")[2].split()[0]

    addresses = ("10.9.0.1", "2001:db8:9::1", "10.7.0.1", "11.0.0.1", "192.168.0.1")
    assert list(map(device, addresses)) == ["eth0", "eth0", "own", "own", "own"]
    assert node.plane.check().drift == 0
    for damage in (
        "ip rule del lookup 6484",
        "ip route flush table 6484; ip route add 10.0.0.0/8 via 10.0.1.1 proto 85",
    ):
        client.sh(damage)
        assert node.plane.check().drift > 0
        assert (device("10.9.0.1"), client.sh("ip route show 10.0.0.0/8")) == ("eth0", "")
    client.sh("ip route add 10.0.0.0/8 dev own")
    assert device("10.9.0.1") == "own"
