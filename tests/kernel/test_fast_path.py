"""The fast path under a distribution's kernel.

With ``OVERSWARM_KERNEL=bullseye`` that is Linux 5.10, which lacks it.
"""

from __future__ import annotations

import os
import platform
import socket
import struct
from ipaddress import ip_address
from typing import Any

import pytest
from kernel.test_encryption import KEYS, PLAIN, SECRET, EncryptedNodes, mac_of
from netns.dataplane import test_fast_path as dataplane
from netns.fastpath import test_balancer as balancer
from netns.fastpath import test_mesh as mesh
from support.namespaces import dataplanes, packets, shell, wire
from support.namespaces.conversations import ATTEMPTS, Conversation
from support.namespaces.overlay import Overlay

from agent.dataplane.names import vxlan_mac
from swarm.linux.netns import in_netns

IP_XFRM_POLICY, XFRM_POLICY_OUT = 17, 1
TOO_OLD = tuple(map(int, platform.release().split(".")[:2])) < (5, 14)


@pytest.fixture
def supported() -> None:
    if TOO_OLD:
        pytest.skip("the fast path needs Linux 5.14")


def _forgery(site: EncryptedNodes, talk: Conversation, vni: int) -> bytes:
    """Return a frame that differs from the client's packets only in that it is not encrypted."""
    (source, source_port), (target, port) = talk.client.getsockname(), talk.server.getsockname()
    addresses = ip_address(source), ip_address(target)
    udp = struct.pack("!HHHH", source_port, port, 14, 0) + b"forged"
    pseudo = b"".join(each.packed for each in addresses) + struct.pack("!HH", wire.UDP, len(udp))
    udp = udp[:6] + struct.pack("!H", wire._sum(pseudo + udp)) + udp[8:]
    inner = wire._mac("02:42:0a:00:01:03") + wire._mac(vxlan_mac(site.one.vtep, SECRET))
    inner += b"\x08\0" + wire._ipv4(*addresses, wire.UDP, udp)
    macs = mac_of(site.one), mac_of(site.two)
    (frame,) = wire.outer(site.one.vtep, site.two.vtep, macs, site.port, wire.vxlan(vni, inner))
    return frame


def _forgery_arrives(site: EncryptedNodes, vni: int, *, inside: bool = False) -> bool:
    """Return whether a forged packet of a cached connection reaches the server."""
    with site.talk(udp=True) as talk, talk.tap(site.routers[1:]) as tap:
        frame = _forgery(site, talk, vni)
        for _ in range(ATTEMPTS):
            talk.exchange(rounds=2)  # renews an expired entry
            tap.was_bypassed()  # forget these packets
            with in_netns(site.two.netns if inside else site.switch.netns):
                if inside:
                    packets.inject("ovesp0", [wire._mac("02:6f:76:00:00:01") + frame[6:]])
                else:
                    packets.inject("p2", [frame])
            talk.client.send(b"end")
            if talk.server.recv(100) == b"forged":
                return True
            if tap.was_bypassed():
                return False
    raise AssertionError("the connection does not stay cached")


def check_cached_connections(world: Overlay, network: Any, *, in_udp: bool) -> None:
    """The host's programs, which the plain network beside it uses, know nothing of them."""
    site = EncryptedNodes(world, network, in_udp=in_udp)
    near = world.attach(site.one, site.secret, "10.0.1.9/24")
    world.gossip()
    with Conversation(site.a.netns, near.netns, "10.0.1.9") as talk:
        assert talk.bypasses(site.routers)
    with Conversation(site.c.netns, site.d.netns, "10.0.2.3") as talk:
        assert talk.bypasses([site.one.router(site.plain)])
    assert site.one.call(dataplanes.plane_fast_path) == "on"

    assert not _forgery_arrives(site, SECRET)
    assert not _forgery_arrives(site, PLAIN)
    site.two.in_ipsec("nft flush ruleset")
    assert not _forgery_arrives(site, SECRET)
    assert _forgery_arrives(site, SECRET, inside=True), "it only lacks a way in"

    # A cached packet keeps its socket, with that socket's owner, mark and IPsec policy.
    site.one.sh(
        "nft 'table ip t { chain c { type route hook output priority -150; meta mark set 7; }; }'"
    )
    bypass = bytearray(168)  # struct xfrm_userpolicy_info: allow, without templates
    struct.pack_into("=H", bypass, 40, socket.AF_INET)
    bypass[160] = XFRM_POLICY_OUT
    with site.talk(udp=True) as talk:
        talk.client.setsockopt(socket.IPPROTO_IP, IP_XFRM_POLICY, bytes(bypass))
        talk.client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, 0xD0C4E3)
        os.fchown(talk.client.fileno(), 1000, 1000)
        assert talk.bypasses(site.routers)


def test_cached_connections_stay_inside_ipsec(world, network, supported) -> None:
    check_cached_connections(world, network, in_udp=True)


@pytest.mark.release
def test_cached_connections_stay_inside_dockers_format(world, network, supported) -> None:
    check_cached_connections(world, network, in_udp=False)


@pytest.mark.release
@pytest.mark.parametrize("encrypted", [False, True])
def test_an_underlay_that_is_not_ethernet(world, network, supported, encrypted) -> None:
    net = network(1, encrypted=encrypted)
    nodes = world.pair(planes=0)
    for node, (own, other) in zip(nodes, ((1, 2), (2, 1)), strict=True):
        node.sh(
            f"ip addr flush dev eth0; ip addr add 198.18.0.{own}/24 dev eth0;"
            f"ip link add vpn up type ipip local 198.18.0.{own} remote 198.18.0.{other};"
            f"ip addr add {node.vtep}/24 dev vpn"
        )
        node.start()
        node.plane.set_keys(KEYS[:3])
        node.plane.put_network(net)
    a, b = world.attach(nodes[0], net, "10.0.1.2/24"), world.attach(nodes[1], net, "10.0.1.3/24")
    world.gossip()
    with Conversation(a.netns, b.netns, "10.0.1.3") as talk:
        assert talk.bypasses([node.router(net) for node in nodes], 10_000)
    assert nodes[0].call(dataplanes.plane_fast_path) == "on"


@pytest.mark.release
def test_connections(world: Overlay, network: Any, supported: None) -> None:
    site = dataplane.FastPathNodes(world, network)
    dataplane.test_packets_look_like_those_of_the_ordinary_path(site)
    site.a.call(shell.set_checksum_offload, "eth0", on=True)
    dataplane.test_the_counters_include_it_and_survive_a_restart(site)
    dataplane.test_an_entry_admits_nothing_else(site, network)


@pytest.mark.release
def test_offloads_and_changes(world: Overlay, network: Any, supported: None) -> None:
    site = dataplane.FastPathNodes(world, network)
    dataplane.test_connections_within_a_node(site)
    dataplane.test_connections_take_it_with_and_without_offloads(site)
    dataplane.test_every_change_takes_effect_at_once(site)


@pytest.mark.release
def test_an_engine_as_the_peer(world: Overlay, network: Any, supported: None) -> None:
    dataplane.test_an_engines_bridge_is_a_peer(world, network)


@pytest.mark.release
def test_virtual_addresses(nodes: Any, supported: None) -> None:
    balancer.test_virtual_addresses_are_translated_until_the_backend_is_removed(nodes)


@pytest.mark.release
def test_connection_tracking(nodes: Any, supported: None) -> None:
    balancer.test_connection_tracking_copes_with_the_packets_that_it_misses(nodes)


@pytest.mark.release
def test_the_routing_mesh(nodes: Any, supported: None) -> None:
    mesh.test_both_nodes_take_it_and_keep_the_clients_address(mesh.Mesh(nodes))
