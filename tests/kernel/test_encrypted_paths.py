"""Probes of encrypted paths, and encrypted networks on hosts that have IPsec of their own."""

from __future__ import annotations

import pytest
from kernel.test_encryption import SLOW, EncryptedNodes
from support.manual import example
from support.namespaces import packets, wire
from support.waiting import eventually

from swarmctl.diagnose.paths.encryption import judge_encrypted_path


def connected(world, network, **options):
    site = EncryptedNodes(world, network, **options)
    world.gossip()
    site.two.plane.examine_tunnels([])
    assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)
    return site


def finding(node, peer):
    (probe,) = eventually(
        lambda: node.plane.examine_tunnels([peer.vtep]), lambda probes: probes[0].answered
    )
    return judge_encrypted_path("here", "there", probe, None)


def add_host_ipsec(site, mode, priority):
    """Protect everything between the hosts; each sends with its number as the SPI's last digit."""
    for node in (site.one, site.two):
        commands = []
        for number, sender, receiver in ((1, site.one, site.two), (2, site.two, site.one)):
            ends = f"src {sender.vtep} dst {receiver.vtep}"
            esp = f"{ends} proto esp reqid 7 mode {mode}"
            commands += [
                (
                    f"ip xfrm state add {ends} proto esp spi 0x100{number} reqid 7 mode {mode} "
                    f"aead 'rfc4106(gcm(aes))' 0x{str(number) * 40} 128"
                ),
                (
                    f"ip xfrm policy add {ends} dir {'out' if sender is node else 'in'} "
                    f"priority {priority} tmpl {esp}"
                ),
            ]
        node.sh("; ".join(commands))


@pytest.mark.usefixtures("ordinary_path")
def test_probes_find_blocked_esp_in_udp(world, network):
    check_probes(world, network, "udp dport 4789 @th,64,1 1", "ESP in UDP", in_udp=True, v6=True)


@pytest.mark.release
@pytest.mark.usefixtures("ordinary_path")
def test_probes_find_blocked_protocol_50(world, network):
    check_probes(world, network, "meta l4proto 50", "ESP (IP protocol 50)", in_udp=False, v6=False)


def check_probes(world, network, match, name, *, in_udp, v6):
    site = connected(world, network, in_udp=in_udp, v6=v6)
    one, two = site.one, site.two
    assert finding(one, two).text == f"full-size packets pass from here to there as {name}"
    rule = "nft 'table inet site { chain c { type filter hook %s priority 0; %s drop; }; }'"
    two.sh(rule % ("input", f"{match} meta length > 1000"))
    assert finding(one, two).fault == "mtu"
    one.sh(rule % ("output", f"oif != lo {match}"))
    check = finding(one, two)
    assert check.fault == "esp-blocked"
    assert "chain c of table inet site" in check.text
    assert one.plane.peers()[0].encrypted_silent
    assert finding(two, one).status == "ok"
    for node in (one, two):
        node.sh("nft delete table inet site")
    assert finding(one, two).status == "ok"
    assert not one.plane.peers()[0].encrypted_silent


@pytest.mark.release
@pytest.mark.usefixtures("watching")
def test_packets_pass_through_the_hosts_tunnel(world, network):
    check_host_ipsec(world, network, "tunnel", in_udp=True, v6=False)


@pytest.mark.release
@pytest.mark.usefixtures("watching")
@pytest.mark.parametrize(
    ("mode", "in_udp", "v6"),
    [
        ("transport", True, False),
        ("tunnel", False, False),
        ("tunnel", True, True),
    ],
)
def test_other_modes_and_formats_pass_through_it(world, network, mode, in_udp, v6):
    check_host_ipsec(world, network, mode, in_udp=in_udp, v6=v6)


def check_host_ipsec(world, network, mode, *, in_udp, v6):
    site = connected(world, network, in_udp=in_udp, v6=v6)
    one, two = site.one, site.two
    add_host_ipsec(site, mode, 300_000)
    assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW), two.sh("cat /proc/net/xfrm_stat")
    for node, peer in ((one, two), (two, one)):
        check = finding(node, peer)
        assert check.status == "ok", check.text
    site.capture()
    for client, server, address in ((site.a, site.b, "10.0.1.3"), (site.c, site.d, "10.0.2.3")):
        server.call(packets.serve, address)
        assert client.call(packets.fetch, address, 50_000, timeout=30)[1] == 50_000
    site.talk().close()
    frames = site.switch.call(packets.finish, "capture")
    assert wire.spis(frames, one.vtep) == {0x1001}
    assert not [kind for kind in wire.kinds(frames) if kind.startswith(("vxlan", "esp-in"))]
    assert one.plane.check().drift == 0
    for node in (one, two):
        node.sh("ip xfrm policy deleteall priority 300000; ip xfrm state deleteall reqid 7")
    assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)


@pytest.mark.release
@pytest.mark.usefixtures("ordinary_path")
def test_dockers_format_needs_an_exception_from_the_hosts_transport_mode(world, network):
    """The receiving host looks for the inner association among its own, before any hook."""
    site = connected(world, network, in_udp=False)
    one, two = site.one, site.two
    site.capture()
    add_host_ipsec(site, "transport", 300_000)
    check = finding(one, two)
    assert check.status == "failed"
    assert "transport mode" in check.fix
    for node, peer in ((one, two), (two, one)):
        node.sh(f"SELF={node.vtep} PEER={peer.vtep}\n{example('exempt-esp')}")
    assert finding(one, two).status == finding(two, one).status == "ok"
    site.b.call(packets.serve, "10.0.1.3")
    assert site.a.call(packets.fetch, "10.0.1.3", 50_000, timeout=30)[1] == 50_000
    frames = site.switch.call(packets.finish, "capture")
    assert not [kind for kind in wire.kinds(frames) if kind.startswith("vxlan")]


@pytest.mark.release
def test_the_priority_of_the_hosts_policy_does_not_matter(world, network):
    site = connected(world, network)
    add_host_ipsec(site, "tunnel", 0)
    assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)
    eventually(lambda: finding(site.one, site.two).status, "ok")
