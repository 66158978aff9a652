"""Sealed routers: cached packets skip the router, but pass the VXLAN device and the host.

An IPv6 underlay seals them here. tests/kernel has the tests with encryption.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest
from netns.dataplane.test_fast_path import B6, ERRORS, A, B, FastPathNodes, _attached, _inject
from netns.fastpath.test_balancer import _reset, _timeouts
from support.namespaces import dataplanes, packets, shell
from support.namespaces.conversations import Conversation, set_offloads, statistics
from support.namespaces.overlay import Node, Overlay, network_of

from agent.dataplane.names import vxlan_name
from agent.fastpath import UPLINK, underlay
from agent.linux import conntrack, ethtool
from swarm.linux.netns import in_netns

pytestmark = [pytest.mark.netns, pytest.mark.long]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[Overlay]:
    with contextlib.closing(Overlay(tmp_path / "w")) as world:
        yield world


@pytest.fixture
def site(world: Overlay) -> FastPathNodes:
    return FastPathNodes(world, network_of, v6=True)


def _status(node: Node) -> str:
    return node.call(dataplanes.plane_fast_path)


def _passes_the_device(site: FastPathNodes, talk: Conversation) -> bool:
    """Return whether node one's VXLAN device sends every packet of a cached connection."""

    def sent() -> int:
        (link,) = json.loads(site.one.in_router(site.net, "ip -j -s link show type vxlan"))
        return link["stats64"]["tx"]["packets"]

    assert talk.bypasses(site.routers)
    before = sent()
    talk.exchange(rounds=200)
    return sent() - before >= 200


@pytest.mark.parametrize("tcx", [True, False])
def test_connections_skip_only_the_routers(site: FastPathNodes, tcx: bool) -> None:
    if not tcx:
        for node in (site.one, site.two):
            site.restart(node, fast_path=False)
            node.call(dataplanes.forget_tcx)
            site.restart(node, fast_path=True)
    near = site.world.attach(site.one, site.net, "10.0.1.9/24")
    for offloads in (True, False):  # without them, the receivers verify every checksum
        for node in (site.one, site.two):
            set_offloads(node.netns, "eth0", on=offloads)
        for address in (B, B6):
            with site.cached(address, udp=False) as talk:
                assert talk.bypasses(site.routers, 30_000)
            with site.cached(address) as talk:
                assert talk.bypasses(site.routers, 1301)
                talk.exchange(4000, 3)  # in fragments
    with Conversation(site.a.netns, near.netns, "10.0.1.9") as talk:
        assert talk.bypasses(site.routers, 30_000)
    with site.cached() as talk:
        assert _passes_the_device(site, talk)
    for container in (site.a, site.b):
        assert [statistics(container.netns)[name] for name in ERRORS] == [0] * len(ERRORS)
    assert _status(site.one) == "on"
    assert site.one.plane.check().drift == 0
    assert "clsact" not in site.one.sh("tc qdisc")
    assert not (underlay.has_tcx() and _attached(site.one))

    site.restart(site.one, fast_path=False)
    filters = "for way in ingress egress; do tc filter show dev vx-001010 $way; done; ip link"
    assert "bpf" not in site.one.in_router(site.net, filters)
    with site.talk() as talk:
        assert not talk.bypasses(site.routers[:1], attempts=3)


@pytest.mark.release
def test_the_hosts_firewall_sees_every_packet(site: FastPathNodes) -> None:
    """No agent empties the cache here."""
    site.one.stop()
    for hook, reply in (("input", True), ("output", False)):
        with Conversation(site.a.netns, site.b.netns, B, udp=True) as talk:
            assert talk.bypasses(site.routers)
            chain = f"chain c {{ type filter hook {hook} priority 0; udp dport 4789 drop; }}"
            site.one.sh(f"nft 'table ip6 t {{ {chain}; }}'")
            assert not talk.arrives(reply=reply, seconds=0.05)
        site.one.sh("nft delete table ip6 t")
    site.one.start()


def test_an_entry_admits_no_frame_that_the_router_would_refuse(site: FastPathNodes) -> None:
    """Its MAC address is no container's. The outer checksum stays right."""
    site.b.call(shell.set_checksum_offload, "eth0", on=False)  # so captured frames are complete
    set_offloads(site.two.netns, "eth0", on=False)
    with site.cached() as talk:
        site.one.call(packets.capture_start, "eth0")
        talk.server.send(b"a copy")
        assert talk.client.recv(100) == b"a copy"
        (frame,) = (f for f in site.one.call(packets.finish, "capture") if f.endswith(b"a copy"))
        mac = 14 + 40 + 8 + 8
        swapped = frame[mac + 2 : mac + 4] + frame[mac : mac + 2]
        for copy, arrives in ((frame, True), (frame[:mac] + swapped + frame[mac + 4 :], False)):
            assert talk.bypasses(site.routers)
            _inject(site.two.netns, copy)
            talk.server.send(b"end")
            assert talk.client.recv(100) == (b"a copy" if arrives else b"end")
            assert not arrives or talk.client.recv(100) == b"end"


@pytest.mark.release
def test_subnets_with_different_vnis(world: Overlay) -> None:
    net = network_of(1, "10.0.1.0/24", "10.0.2.0/24")
    one, two = world.pair(net, v6=True)
    a, b = world.attach(one, net, f"{A}/24"), world.attach(two, net, "10.0.2.2/24")
    world.gossip()
    with Conversation(a.netns, b.netns, "10.0.2.2") as talk:
        assert talk.bypasses([one.router(net), two.router(net)])


def test_the_next_agent_finds_the_resets(site: FastPathNodes) -> None:
    """No program on the underlay leads to them."""
    tracking = "table ip t { chain c { type filter hook forward priority 0; ct state new; }; }"
    site.one.call(dataplanes.plane_nft, site.net.id, tracking)
    with site.cached(udp=False) as talk:
        site.one.stop()
        assert talk.bypasses(site.routers, 30_000)
        ports = talk.client.getsockname()[1], talk.server.getsockname()[1]
        _reset(talk.client, talk.server)
    # Some kernels shorten the entry's life even for a reset that they cannot verify. Undo that.
    with in_netns(site.routers[0]):
        conntrack.expire_tcp([(ip_address(A), ports[0], ip_address(B), ports[1], 3600)])
    assert min(_timeouts(site.routers[0])) > 300
    site.one.start()
    site.one.plane.reconcile(site.world.wanted(site.one, site.net))
    assert max(_timeouts(site.routers[0]), default=0) <= 10


def _move_address(node: Node, *, to_tunnel: bool) -> None:
    """Move the data path address between eth0 and an interface that is not Ethernet."""
    if to_tunnel:
        node.sh(
            f"ip tuntap add vpn mode tun; ip addr add {node.vtep}/32 dev vpn; ip link set vpn up;"
            f" ip addr del {node.vtep}/24 dev eth0; ip route add 192.0.2.0/24 dev eth0 metric 9"
        )
    else:
        node.sh(f"ip addr add {node.vtep}/24 dev eth0; ip link del vpn")


def test_a_router_follows_the_kind_of_its_underlay(world: Overlay) -> None:
    site = FastPathNodes(world, network_of)
    with site.cached() as talk:
        for to_tunnel in (True, False):
            counted = site.one.plane.counters(site.net.id).tx_packets
            _move_address(site.one, to_tunnel=to_tunnel)
            site.one.plane.check()
            assert site.one.plane.counters(site.net.id).tx_packets >= counted
            assert _status(site.one) == "on"
            assert _passes_the_device(site, talk) == to_tunnel
            is_up = UPLINK in site.one.in_router(site.net, "ip link show up")
            assert is_up != to_tunnel


def test_a_restart_beside_sealed_routers_keeps_the_underlays_qdisc(world: Overlay) -> None:
    """Removing it, and adding it again for the next router, would drop packets."""
    site = FastPathNodes(world, network_of)
    one, nets = site.one, [network_of(0), site.net, network_of(2)]

    def filtered() -> int:
        qdiscs = json.loads(one.sh("tc -j -s qdisc show dev eth0"))
        return next(qdisc["packets"] for qdisc in qdiscs if qdisc["kind"] == "clsact")

    one.sh("tc qdisc add dev eth0 clsact")
    for net in nets:
        one.plane.put_network(net)
    one.plane.check()
    one.stop()
    for net in (nets[0], nets[2]):  # whatever the order, a sealed router comes first
        with in_netns(one.router(net)):
            ethtool.set_checksum_offload(vxlan_name(*net.vnis), on=False)
    with site.talk() as talk:
        talk.exchange(rounds=100)
    before = filtered()
    one.start()
    assert filtered() >= before > 0
