"""Encrypted networks leak nothing on hosts that turn tracking off as the manual describes."""

from __future__ import annotations

import pytest
from kernel import test_encryption as encryption
from kernel import test_encryption_host as host
from kernel import test_fast_path as fast_path
from kernel.test_encryption import EncryptedNodes
from support.manual import example

pytestmark = pytest.mark.release

PORT = 4789
both_formats = pytest.mark.parametrize("in_udp", [True, False], ids=["esp-in-udp", "esp"])


@pytest.fixture(autouse=True)
def rules(world, monkeypatch):
    """The manual's rules, which every new host loads before it has containers."""
    text = example("untracked-tunnel")
    switched = world.switched

    def tuned(*networks, **options):
        switch, nodes = switched(*networks, **options)
        for node in nodes:
            node.sh(f"nft '{text}'")
        return switch, nodes

    monkeypatch.setattr(world, "switched", tuned)
    return text


@pytest.mark.parametrize(("kind", "v6", "mtu"), [("esp-in-udp", False, 1408), ("esp", True, 1404)])
def test_untracked_packets_are_encrypted(world, network, kind, v6, mtu):
    encryption.check_wire(world, network, kind, v6, PORT, mtu)
    for node in world.nodes:
        assert f"dport={PORT} " not in node.sh("cat /proc/net/nf_conntrack")


@both_formats
def test_each_layer_protects_untracked_packets(world, network, record_property, rules, in_udp):
    site = EncryptedNodes(world, network, in_udp=in_udp)
    encryption.check_damage(site, record_property, host_rules=rules)


@both_formats
def test_icmp_errors_quote_no_untracked_packet(world, network, in_udp):
    host.check_icmp_errors(EncryptedNodes(world, network, in_udp=in_udp))


def test_untracked_plain_text_is_dropped(world, network, record_property):
    encryption.check_third_member(world, network, record_property, v6=False, port=PORT)


def test_untracked_cached_connections_stay_inside_ipsec(world, network):
    fast_path.check_cached_connections(world, network, in_udp=True)


@pytest.mark.usefixtures("ordinary_path")
def test_only_members_untracked_packets_reach_the_esp_socket(world, network):
    host.test_only_members_reach_the_esp_socket(world, network)
