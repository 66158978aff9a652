"""The other node is set up like a Docker engine: a bridge with a VXLAN device that learns.

Source: moby ``daemon/libnetwork/drivers/overlay`` (proxy, learning, exclusive adds, no ``local``).
"""

from __future__ import annotations

from typing import Any

import pytest
from support.namespaces import packets
from support.namespaces.overlay import Overlay
from support.namespaces.peers import put_peer, remove_peer
from support.namespaces.segments import BROADCAST, counts, taps

pytestmark = pytest.mark.netns


class Engine:
    """One network on a node like Docker's."""

    def __init__(self, world: Overlay, node: Any, net: Any) -> None:
        self.world, self.node, self.net = world, node, net
        self.router = world.container()
        pid = self.router.process.pid
        self.router.sh("ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward")
        for i, subnet in enumerate(net.subnets):
            node.sh(
                f"ip link add vxlan{i} mtu 1450 netns {pid} type vxlan id {subnet.vni} "
                "dstport 4789 learning proxy l2miss l3miss"
            )
            self.router.sh(
                f"ip link add br{i} mtu 1450 type bridge; ip link set vxlan{i} master br{i} up; "
                f"ip addr add {subnet.gateway}/{subnet.cidr.prefixlen} dev br{i}; "
                f"ip link set br{i} up"
            )
        self.ports = 0

    def container(self, address: str) -> Any:
        """Attach a container as Docker does."""
        container = self.world.container()
        endpoint = self.world.endpoint(self.net, container, address)
        own = self.subnet_number(endpoint.addresses[0])
        self.router.sh(
            f"ip link add veth{self.ports} mtu 1450 type veth peer name eth0 mtu 1450 "
            f"netns {container.process.pid}; ip link set veth{self.ports} master br{own} up"
        )
        self.ports += 1
        container.sh(
            f"ip link set lo up; ip link set eth0 address {endpoint.mac}; ip link set eth0 up; "
            f"ip addr add {address} dev eth0"
        )
        for i, subnet in enumerate(self.net.subnets):
            if i != own:
                container.sh(f"ip route add {subnet.cidr} via {self.net.subnets[own].gateway}")
        self.world.endpoints[endpoint.id] = (self.node, endpoint)
        return container

    def subnet_number(self, ip: Any) -> int:
        return next(i for i, subnet in enumerate(self.net.subnets) if ip in subnet.cidr)

    def add_peer(self, peer: Any) -> None:
        """Program a remote endpoint: neighbour, then forwarding entry."""
        device = f"vxlan{self.subnet_number(peer.ip)}"
        self.router.sh(
            f"ip neigh add {peer.ip} lladdr {peer.mac} dev {device} nud permanent; "
            f"bridge fdb add {peer.mac} dev {device} dst {peer.vtep} self permanent"
        )


def with_engine(world: Overlay, net: Any) -> tuple[Any, Engine]:
    """Return our node, and the network on another node like Docker's."""
    ours, theirs = world.pair(net, planes=1)
    return ours, Engine(world, theirs, net)


def introduce(world: Overlay, ours: Any, engine: Engine) -> None:
    """Tell both nodes about each other's endpoints."""
    for owner, endpoint in world.endpoints.values():
        for peer in world.peers_of(owner, endpoint):
            if owner is ours:
                engine.add_peer(peer)
            else:
                ours.in_worker(put_peer, peer)


def test_packets_pass_in_both_directions_and_during_a_restart(world: Overlay, network: Any) -> None:
    net = network(1)
    ours, engine = with_engine(world, net)
    a = world.attach(ours, net, "10.0.1.2/24")
    b = world.attach(ours, net, "10.0.1.3/24")
    c = engine.container("10.0.1.4/24")
    introduce(world, ours, engine)
    assert a.ping("10.0.1.4", size=1450) == 1
    assert c.ping("10.0.1.2", size=1450) == 1
    assert c.ping("10.0.1.3", count=50) == 50
    c.call(packets.serve, "10.0.1.4")
    b.call(packets.serve, "10.0.1.3")
    assert a.call(packets.fetch, "10.0.1.4", 2_000_000) == ("10.0.1.2", 2_000_000)
    assert c.call(packets.fetch, "10.0.1.3", 2_000_000) == ("10.0.1.4", 2_000_000)
    c.call(packets.ping_start, "10.0.1.2")
    ours.restart()
    assert ours.plane.reconcile(world.wanted(ours, net)).operations == 0
    sent, answered = c.call(packets.ping_stop)
    assert sent == answered > 5


def test_docker_routes_between_subnets_at_the_sender(world: Overlay, network: Any) -> None:
    """A packet arrives with the other subnet's VNI, which strict reverse path filters drop."""
    net = network(1, "10.0.1.0/24", "10.0.2.0/24")
    ours, engine = with_engine(world, net)
    a = world.attach(ours, net, "10.0.1.2/24")
    c = engine.container("10.0.2.4/24")
    introduce(world, ours, engine)
    assert c.ping("10.0.1.2", count=5) == 5
    assert a.ping("10.0.2.4", count=5) == 5


def test_a_remote_endpoint_is_removed_and_added_many_times(world: Overlay, network: Any) -> None:
    net = network(1)
    ours, engine = with_engine(world, net)
    a = world.attach(ours, net, "10.0.1.2/24")
    c = engine.container("10.0.1.4/24")
    introduce(world, ours, engine)
    (peer,) = world.wanted(ours, net).peers
    c.call(packets.ping_start, "10.0.1.2")
    for _ in range(100):
        ours.in_worker(remove_peer, net.id, peer.ip)
        ours.in_worker(put_peer, peer)
    c.call(packets.ping_stop)
    assert ours.plane.check().drift == 0
    assert a.ping("10.0.1.4", count=10) == 10


def test_an_engine_is_a_peer_on_a_bridged_network(world: Overlay, network: Any) -> None:
    """It cannot answer ARP across the tunnel, but receives broadcast and can use a gateway."""
    net = network(1, "10.0.1.0/24", "10.0.2.0/24", l2=True)
    ours, engine = with_engine(world, net)
    a = world.attach(ours, net, "10.0.1.2/24")
    theirs = {ip: engine.container(f"{ip}/24") for ip in ("10.0.1.4", "10.0.2.4")}
    introduce(world, ours, engine)
    for ip, box in theirs.items():
        assert a.call(packets.ping_until, ip, 10)
        assert box.ping("10.0.1.2", size=1450) == 1
    with taps(a, *theirs.values()) as (sender, *receivers):
        sender.send(BROADCAST)
        assert counts(receivers, 1, 1) == (1, 1)
    a.sh("ip addr add 198.18.0.1/32 dev lo")
    theirs["10.0.1.4"].sh("ip route add 198.18.0.0/24 via 10.0.1.2")
    assert theirs["10.0.1.4"].ping("198.18.0.1") == 1
    assert ours.plane.check().drift == 0
