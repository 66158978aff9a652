"""Encrypted networks on unusual hosts: over WireGuard, and in a user namespace."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from kernel.test_encryption import KEYS, SLOW, EncryptedNodes
from support.namespaces import dataplanes, packets
from support.namespaces.overlay import Overlay, network_of
from support.waiting import eventually

pytestmark = pytest.mark.release


def test_a_wireguard_underlay(world, network, tmp_path):
    net = network(1, encrypted=True)
    nodes = world.pair(planes=0)
    keys = [node.sh("wg genkey").strip() for node in nodes]
    for own, other in ((0, 1), (1, 0)):
        node = nodes[own]
        (tmp_path / "key").write_text(keys[own])
        node.sh(
            f"ip addr flush dev eth0; ip addr add 198.18.0.{own + 1}/24 dev eth0;"
            f"ip link add wg0 up type wireguard; ip addr add {node.vtep}/24 dev wg0;"
            f"wg set wg0 listen-port 51820 private-key {tmp_path}/key"
            f" peer $(echo {keys[other]} | wg pubkey) allowed-ips 192.0.2.0/24"
            f" endpoint 198.18.0.{other + 1}:51820"
        )
        node.start()
        node.plane.set_keys(KEYS[:3])
        node.plane.put_network(net)
    a, b = world.attach(nodes[0], net, "10.0.1.2/24"), world.attach(nodes[1], net, "10.0.1.3/24")
    world.gossip()
    b.call(packets.serve, "10.0.1.3")
    assert a.call(packets.fetch, "10.0.1.3", 100_000, timeout=30)[1] == 100_000
    for node in nodes:
        assert node.call(dataplanes.plane_fast_path) == "on"
        node.sh("nft add rule ip overswarm-esp prerouting udp dport 4789 counter")
        node.sh("nft insert rule ip overswarm-esp send counter")

    def skips_the_hosts():
        listing = "nft list table ip overswarm-esp"
        before = [node.sh(listing) for node in nodes]
        assert a.ping("10.0.1.3", count=20, timeout=SLOW) == 20
        after = [node.sh(listing) for node in nodes]
        return _counted(after) - _counted(before) < 20  # of 80

    eventually(skips_the_hosts, True)


def _counted(listings):
    return sum(int(part.split()[0]) for part in "".join(listings).split("counter packets")[1:])


def transfer_in_user_namespace(directory):
    world = Overlay(Path(directory), fast_path=False)
    try:
        site = EncryptedNodes(world, network_of, in_udp=False)
        world.gossip()
        site.b.call(packets.serve, "10.0.1.3")
        assert site.a.call(packets.fetch, "10.0.1.3", 100_000, timeout=30)[1] == 100_000
        assert site.one.plane.check().drift == 0
        assert site.wiretap.take_leaks() == []
    finally:
        world.close()


def test_nodes_in_a_user_namespace(tmp_path):
    module = "kernel.test_encrypted_hosts"
    code = f"import {module} as test; test.transfer_in_user_namespace({str(tmp_path)!r})"
    unshare = ("unshare", "--map-root-user", "--mount", "--net")
    subprocess.run([*unshare, sys.executable, "-c", code], check=True)
