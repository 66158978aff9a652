"""Path probes find out what arrives at other nodes, and the networks are adapted to that."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from support.namespaces import dataplanes, packets, shell
from support.namespaces.checksums import partial_checksum
from support.namespaces.conversations import Conversation
from support.namespaces.overlay import Overlay
from support.namespaces.peers import start_probing
from support.waiting import eventually, wait_until

from agent.linux import ethtool
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.netns, pytest.mark.long]


class ProbedNodes:
    """Two nodes at a switch, with a container each."""

    def __init__(self, world: Overlay, network: Any, *, v6: bool = False) -> None:
        net = network(1)
        self.switch, (self.one, self.two) = world.switched(net, v6=v6)
        self.a = world.attach(self.one, net, "10.0.1.2/24")
        self.b = world.attach(self.two, net, "10.0.1.3/24")
        world.gossip()

    def probe(self) -> None:
        """Let both nodes probe. The first one may ask before the other can answer."""
        self.one.plane.probe_paths()
        assert self.two.plane.probe_paths() == 1
        assert self.one.plane.probe_paths() == 1


def test_the_search_for_due_probes_finds_new_nodes(world: Overlay, network: Any) -> None:
    """Both devices for probes are older than the first endpoints."""
    net = network(1)
    switch, nodes = world.switched(net, v6=False)
    switch.sh(
        "nft add table bridge small; nft 'add chain bridge small f "
        "{ type filter hook forward priority -200; }'; "
        "nft add rule bridge small f meta length gt 1402 drop"
    )
    for number, node in enumerate(nodes, 2):
        assert node.plane.probe_paths() == 0
        world.attach(node, net, f"10.0.1.{number}/24")
    world.gossip()
    for node in nodes:
        node.plane.probe_paths(only_due=True)
    wait_until(lambda: nodes[1].plane.stats().path_mtu, seconds=90, what="the path is not probed")


@pytest.mark.parametrize("v6", [False, True])
def test_the_mtu_follows_the_path(world: Overlay, network: Any, v6: bool) -> None:
    """Also if the switch silently drops what is too large; it is found to four bytes."""
    site = ProbedNodes(world, network, v6=v6)
    default, overhead = (1430, 70) if v6 else (1450, 50)
    site.probe()
    for node in (site.one, site.two):
        assert node.plane.default_mtu() == default
        assert node.plane.stats().path_mtu == 0
    site.switch.sh(
        "nft add table bridge small; nft 'add chain bridge small f "
        "{ type filter hook forward priority -200; }'; "
        "nft add rule bridge small f meta length gt 1402 drop"
    )
    assert site.a.ping("10.0.1.3", size=default, timeout=0.2) == 0
    site.probe()
    for node, container in ((site.one, site.a), (site.two, site.b)):
        found = node.plane.stats().path_mtu
        assert 1402 - 4 < found <= 1402
        assert node.plane.default_mtu() == found - overhead
        assert f"mtu {found - overhead}" in container.sh("ip link show dev eth0")
    assert site.a.ping("10.0.1.3", size=found - overhead) == 1
    site.switch.sh("nft delete table bridge small")
    site.probe()
    for node, container in ((site.one, site.a), (site.two, site.b)):
        assert node.plane.default_mtu() == default
        assert f"mtu {default}" in container.sh("ip link show dev eth0")
    assert site.a.ping("10.0.1.3", size=default) == 1


def test_nothing_follows_from_a_missing_answer(world: Overlay, network: Any) -> None:
    """Docker engines do not answer either."""
    site = ProbedNodes(world, network)
    site.probe()
    site.switch.sh("ip link set p2 down")
    assert site.one.plane.probe_paths() == 0
    assert site.one.plane.default_mtu() == 1450
    assert not site.one.plane.stats().software_checksums


@pytest.mark.parametrize("after", [0.0, 0.02])
def test_everything_may_be_removed_during_a_probe(
    world: Overlay, network: Any, after: float
) -> None:
    site = ProbedNodes(world, network)
    site.switch.sh("ip link set p2 down")
    assert site.one.call(dataplanes.destroy_while_probing, after) == "cancelled"


@pytest.mark.parametrize("after", [0.0, 0.6, 1.2, 2.0])
def test_a_cancelled_examination_leaves_no_tracing(
    world: Overlay, network: Any, after: float
) -> None:
    site = ProbedNodes(world, network)
    site.switch.sh("ip link set p2 down")
    assert "overswarm-watch" not in site.one.call(dataplanes.cancel_examination, after)


def test_a_device_with_wrong_checksums_is_found(world: Overlay, network: Any) -> None:
    """The kernel then computes them, and containers reach each other again."""
    site = ProbedNodes(world, network)
    # A rule on node one's device plays the broken hardware: it replaces the checksums it has to
    # complete.
    partial = ", ".join(
        f"{partial_checksum(size, *ends):#06x}"
        for ends in (("192.0.2.1", "192.0.2.2"), ("10.0.1.2", "10.0.1.3"))
        for size in (108, 13)
    )
    site.one.call(shell.set_checksum_offload, "eth0", on=False)
    site.one.sh(
        "nft add table netdev broken; "
        "nft 'add chain netdev broken out { type filter hook egress device eth0 priority 0; }'; "
        # Behind outer UDP (8), VXLAN (8), Ethernet (14) and IP (20) is UDP, its checksum at byte 6.
        f"nft 'add rule netdev broken out udp dport 4789 @th,448,16 {{ {partial} }} "
        "@th,448,16 set 0xdead'"
    )
    site.b.call(packets.serve, "10.0.1.3")
    assert not site.a.call(packets.udp_from, "10.0.1.2", "10.0.1.3")
    site.probe()
    assert site.one.plane.stats().software_checksums
    assert not site.two.plane.stats().software_checksums
    assert site.a.call(packets.udp_from, "10.0.1.2", "10.0.1.3", timeout=20)
    assert site.one.plane.check().drift == 0
    one = site.one
    one.sh("nft delete table netdev broken")
    site.probe()
    assert not one.plane.stats().software_checksums
    with in_netns(one.router(network(1))):
        assert ethtool.checksum_offload("vx-001010")
    assert "checksums" not in one.call(dataplanes.plane_fast_path)


@pytest.mark.parametrize("lost", ["1-5", "1-9", "2-14"])
def test_a_burst_of_loss_changes_nothing(world: Overlay, network: Any, lost: str) -> None:
    site = ProbedNodes(world, network)
    site.probe()
    site.switch.sh(
        "nft 'table bridge burst { chain f { type filter hook forward priority -200; "
        "ip saddr 192.0.2.1"
        f" udp dport 4789 ip length >= 178 numgen inc mod 1000000 {lost} drop; }}; }}'"
    )
    site.one.plane.probe_paths()
    stats = site.one.plane.stats()
    assert (stats.software_checksums, stats.path_mtu) == (False, 0)


def test_a_sender_learns_that_another_node_has_a_smaller_mtu(world: Overlay, network: Any) -> None:
    net = network(1, "10.0.1.0/24", "fd00:1::/64")
    one, two = world.pair(net)
    two.plane.put_network(replace(net, mtu=1300))
    a = world.attach(one, net, "10.0.1.2/24", "fd00:1::2/64")
    b = world.attach(two, net, "10.0.1.3/24", "fd00:1::3/64")
    world.gossip()
    for address in ("10.0.1.3", "fd00:1::3"):
        with Conversation(a.netns, b.netns, address, udp=True) as talk:
            talk.client.send(bytes(1400))
            with pytest.raises(OSError, match="Message too long"):
                talk.client.recv(1)
            talk.exchange(1400)
    assert one.plane.check().drift == 0  # although the container has cached a route


@pytest.mark.parametrize("v6", [False, True])
def test_a_host_answers_without_its_agent_until_it_loses_its_routers(
    world: Overlay, network: Any, v6: bool
) -> None:
    site = ProbedNodes(world, network, v6=v6)
    other = site.two.vtep
    start_probing(site.one, network(1).id)
    site.two.stop()
    eventually(lambda: site.one.plane.answering({other}), {other})
    site.two.in_router(network(1), "ip link del vx-001010")
    eventually(lambda: site.one.plane.answering({other}), set())
