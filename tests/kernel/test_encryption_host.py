"""Encrypted networks among a host's firewall, users and tunnels, and behind filters."""

from __future__ import annotations

import socket
from dataclasses import replace

import pytest
from kernel.test_encryption import KEYS, SECRET, SLOW, EncryptedNodes
from kernel.wiretap import Wiretap
from support.namespaces import dataplanes, packets, wire
from support.waiting import eventually

from agent.dataplane.names import ESP_PORT
from swarm.linux.netns import in_netns


def set_rules(place, hook, rules, family="inet"):
    table = f"table {family} site"
    chain = f"chain c {{ type filter hook {hook} priority 10; {rules}; }}"
    place.sh(f"nft '{table}; delete {table}; {table} {{ {chain}; }}'")


def ipsec_errors(node, name):
    return int(node.in_ipsec(f"grep -w {name} /proc/net/xfrm_stat").split()[1])


def test_icmp_errors_quote_no_plain_text(world, network):
    check_icmp_errors(EncryptedNodes(world, network))


@pytest.mark.release
@pytest.mark.parametrize(("in_udp", "v6"), [(True, True), (False, False), (False, True)])
def test_icmp_errors_quote_no_plain_text_in_any_format(world, network, in_udp, v6):
    check_icmp_errors(EncryptedNodes(world, network, in_udp=in_udp, v6=v6, port=4790))


def check_icmp_errors(site):
    """The host never sees a decrypted packet, and the namespace's own errors do not get out."""
    site.world.gossip()
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    receiver = site.two
    reject = f"udp dport {site.port} @th,64,8 8 @th,96,24 {SECRET} counter reject"
    set_rules(receiver, "prerouting", reject)
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    assert "packets 0 " in receiver.sh("nft list table inet site")
    chain = f"chain c {{ type filter hook input priority 10; {reject}; }}"
    receiver.in_ipsec(f"nft 'table inet site {{ {chain}; }}'")
    inside = Wiretap(receiver.netns, "ovesp0")
    inside.forbid(b"password")
    site.a.call(packets.send_payload, "10.0.1.3", 7778, b"password")
    eventually(inside.take_leaks, bool)
    assert site.c.ping("10.0.2.3", timeout=SLOW) == 1
    assert not site.wiretap.take_leaks()


@pytest.mark.usefixtures("ordinary_path")
def test_only_members_reach_the_esp_socket(world, network):
    site = EncryptedNodes(world, network, nodes=3)
    local = world.attach(site.one, site.plain, "10.0.2.8/24", out=True)
    remote = world.attach(site.two, site.plain, "10.0.2.9/24", out=True)
    world.gossip()
    target = str(site.one.vtep)
    unknown_spi = b"\x80" + b"a" * 63
    for port in (site.port, ESP_PORT):
        for sender in (local, remote, *site.others):
            assert sender.ping(target, timeout=SLOW) == 1
            sender.call(packets.send_payload, target, port, unknown_spi)
        send = f'printf "\\x80{"a" * 63}" >/dev/udp/{target}/{port}'
        for node in (site.one, site.two):
            node.sh(f"setpriv --reuid 65534 bash -c '{send}' || true")
    with in_netns(local.netns), socket.socket(type=socket.SOCK_RAW, proto=wire.ESP) as raw:
        raw.sendto(unknown_spi, (target, 0))
    assert site.b.ping("10.0.1.2", timeout=SLOW) == 1
    assert ipsec_errors(site.one, "XfrmInNoStates") == 0
    site.two.call(packets.send_payload, target, site.port, unknown_spi)
    eventually(lambda: ipsec_errors(site.one, "XfrmInNoStates"), 1)


@pytest.mark.release
@pytest.mark.usefixtures("watching")
def test_the_hosts_tunnel_may_use_the_same_source_ports(world, network):
    site = EncryptedNodes(world, network, nodes=3)
    world.gossip()
    for vni, other in ((70, site.others[0]), (71, site.two)):
        for number, near, far in ((1, site.one, other), (2, other, site.one)):
            near.sh(
                f"ip link add own{vni} up type vxlan id {vni} dstport 4789 remote {far.vtep} "
                f"srcport 61440 61450; ip addr add 198.18.{vni}.{number}/24 dev own{vni}"
            )
        assert site.one.call(packets.ping_until, f"198.18.{vni}.2", 6 * SLOW)
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    assert site.one.plane.check().drift == 0


@pytest.mark.release
def test_a_host_that_does_not_track_the_tunnel(world, network):
    site = EncryptedNodes(world, network)
    for node in (site.one, site.two):
        for hook in ("prerouting", "output"):
            chain = (
                f"chain {hook} {{ type filter hook {hook} priority raw; udp dport 4789 notrack; }}"
            )
            node.sh(f"nft 'table inet untracked {{ {chain}; }}'")
    world.gossip()
    site.talk().close()


@pytest.mark.release
@pytest.mark.parametrize("in_udp", [True, False])
def test_ipv4_packets_are_fragmented_until_a_probe_finds_a_smaller_mtu(world, network, in_udp):
    site = EncryptedNodes(world, network, in_udp=in_udp, v6=False)
    for node, peer in ((site.one, site.two), (site.two, site.one)):
        node.call(dataplanes.pause_path_probes)
        node.sh(f"ip route add {peer.vtep} dev eth0 mtu 1400")
    world.gossip()
    site.b.call(packets.serve, "10.0.1.3")
    site.capture()
    assert site.a.call(packets.fetch, "10.0.1.3", 50_000, timeout=30)[1] == 50_000
    assert max(map(len, site.frames())) <= 1414


@pytest.mark.release
def test_a_pair_switches_only_if_esp_in_udp_passes_both_ways(world, network):
    check_switch(EncryptedNodes(world, network, in_udp=False), "udp dport 4789 @th,64,8 != 8")


@pytest.mark.release
@pytest.mark.parametrize("match", ["udp sport 4789", "@th,64,8 0x80 udp length > 1000"])
def test_other_filters_prevent_the_switch_in_ipv6(world, network, match):
    check_switch(EncryptedNodes(world, network, in_udp=False, v6=True), match)


def check_switch(site, match):
    site.world.gossip()
    set_rules(site.switch, "ingress device p2", f"{match} drop", "netdev")
    nodes = (site.one, site.two)
    for node in nodes:
        node.settings = replace(node.settings, esp_in_udp=True)
    for node in nodes:
        node.restart()
        node.plane.set_keys(KEYS[:3])
        node.plane.reconcile(site.wanted(node))
        node.plane.examine_tunnels([])

    def formats_after_probing():
        formats = []
        for node in nodes:
            eventually(node.plane.probe_paths, 1)
        for node in nodes:
            formats += node.in_worker(dataplanes.link_formats).values()
        return formats

    assert formats_after_probing() == ["upgrading"] * 2
    assert site.a.ping("10.0.1.3", size=1300, timeout=SLOW) == 1
    site.switch.sh("nft delete table netdev site")
    eventually(formats_after_probing, ["esp-in-udp"] * 2)
    assert site.a.ping("10.0.1.3", size=1300, timeout=SLOW) == 1
