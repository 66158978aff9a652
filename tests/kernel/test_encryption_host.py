"""Encrypted networks among a host's firewall, users and tunnels, and behind filters."""

from __future__ import annotations

import socket
from dataclasses import replace

import pytest
from kernel.test_encryption import KEYS, SECRET, SLOW, EncryptedNodes
from support.namespaces import dataplanes, packets, wire
from support.waiting import eventually

from agent.dataplane.drivers import esp_socket
from swarm.linux.netns import in_netns


def set_rules(place, hook, rules, family="inet"):
    table = f"table {family} site"
    chain = f"chain c {{ type filter hook {hook} priority 10; {rules}; }}"
    place.sh(f"nft '{table}; delete {table}; {table} {{ {chain}; }}'")


def ipsec_errors(node, name):
    return int(node.sh(f"grep -w {name} /proc/net/xfrm_stat").split()[1])


def test_icmp_errors_quote_no_plain_text(world, network):
    check_icmp_errors(EncryptedNodes(world, network))


@pytest.mark.release
@pytest.mark.parametrize(("in_udp", "v6"), [(True, True), (False, False), (False, True)])
def test_icmp_errors_quote_no_plain_text_in_any_format(world, network, in_udp, v6):
    check_icmp_errors(EncryptedNodes(world, network, in_udp=in_udp, v6=v6, port=4790))


def check_icmp_errors(site):
    site.world.gossip()
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    receiver = site.two
    receiver.sh("cd /proc/sys/net; echo 0 >ipv4/icmp_ratelimit; echo 0 >ipv6/icmp/ratelimit")
    reject = f"udp dport {site.port} @th,64,8 8 @th,96,24 {SECRET} reject"

    def dropped():
        return receiver.call(dataplanes.encryption).dropped_out

    def provoke_error():
        before = dropped()
        site.a.call(packets.send_payload, "10.0.1.3", 7778, b"password")
        eventually(dropped, lambda count: count > before)
        assert not site.wiretap.take_leaks()

    for hook in ("prerouting", "input"):
        set_rules(receiver, hook, reject)
        provoke_error()
    receiver.sh("nft flush chain inet overswarm-ipsec output")  # the other table suffices
    provoke_error()
    receiver.sh("nft flush set netdev overswarm-ipsec vnis")  # as if it had left the network
    provoke_error()

    # Without both tables' rules, the wiretap must find the leak.
    receiver.sh("nft delete table netdev overswarm-ipsec")
    site.a.call(packets.send_payload, "10.0.1.3", 7778, b"password")
    eventually(site.wiretap.take_leaks, lambda leaks: b"password" in b"".join(leaks))


@pytest.mark.usefixtures("ordinary_path")
def test_only_members_reach_the_esp_socket(world, network):
    site = EncryptedNodes(world, network, nodes=3)
    local = world.attach(site.one, site.plain, "10.0.2.8/24", out=True)
    remote = world.attach(site.two, site.plain, "10.0.2.9/24", out=True)
    world.gossip()
    target = str(site.one.vtep)
    unknown_spi = b"\x80" + b"a" * 63
    for port in (site.port, esp_socket.PORTS[0]):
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

    # The narrower blocking policy still protects the network on its own.
    site.one.stop()
    site.one.sh(f"ip xfrm policy deleteall src {site.one.vtep}/32; nft flush ruleset")
    blocked = ipsec_errors(site.one, "XfrmOutPolBlock")
    assert site.a.ping("10.0.1.3", timeout=0.2) == 0
    assert ipsec_errors(site.one, "XfrmOutPolBlock") > blocked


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
