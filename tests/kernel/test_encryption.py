"""Encrypted networks in a kernel that has ESP: what passes, and what never does."""

from __future__ import annotations

import itertools
import os
import select
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Any

import pytest
from kernel.wiretap import Wiretap
from netns.dataplane.test_docker import Engine, introduce
from support.namespaces import dataplanes, packets, shell, wire
from support.namespaces.conversations import ATTEMPTS, Conversation
from support.namespaces.nat import translate
from support.namespaces.overlay import Overlay
from support.waiting import eventually

from agent.dataplane import IpsecKey, WantedState
from agent.dataplane.drivers import esp_socket
from agent.dataplane.names import TUNNEL_TABLE
from agent.dataplane.plan.ipsec_keys import spi
from swarm.linux.netns import in_netns
from swarm.reports.facts import EndpointFacts
from swarmctl.diagnose.paths.names import Located
from swarmctl.diagnose.paths.path import Path, judge_path

KEYS = [IpsecKey(lamport=1000 + n, key=bytes([n + 1]) * 16) for n in range(13)]
SECRET, PLAIN = 0x1010, 0x1020
"""VNIs of network 1, which is encrypted, and network 2, which is not."""
SLOW = 5.0
"""Seconds that an answer may take here: the machine is emulated."""


class EncryptedNodes:
    """Nodes at a switch; a and b are on the encrypted network, c and d on the plain one."""

    def __init__(
        self,
        world: Overlay,
        network: Any,
        *,
        keys: Any = KEYS[:3],
        v6: bool = False,
        port: int = 4789,
        nodes: int = 2,
        in_udp: bool = True,
    ) -> None:
        self.world, self.port = world, port
        self.secret, self.plain = network(1, encrypted=True), network(2)
        self.switch, (self.one, self.two, *self.others) = world.switched(
            self.secret, self.plain, count=nodes, v6=v6, port=port
        )
        self.wiretap = Wiretap(self.switch.netns, "p1", "p2")
        self.wiretap.forbid_network(self.secret)
        for node in (self.one, self.two):
            if not in_udp:
                node.settings = replace(node.settings, esp_in_udp=False)
                node.restart()
                node.plane.reconcile(self.wanted(node))
            if keys is not None:
                node.plane.set_keys(keys)
        self.a = world.attach(self.one, self.secret, "10.0.1.2/24")
        self.b = world.attach(self.two, self.secret, "10.0.1.3/24")
        self.c = world.attach(self.one, self.plain, "10.0.2.2/24")
        self.d = world.attach(self.two, self.plain, "10.0.2.3/24")
        self.routers = [node.router(self.secret) for node in (self.one, self.two)]

    def talk(self, *, udp: bool = False) -> Conversation:
        """Return a connection from a to b that has just bypassed both routers."""
        talk = Conversation(self.a.netns, self.b.netns, "10.0.1.3", udp=udp)
        assert talk.bypasses(self.routers), self.one.call(dataplanes.plane_fast_path)
        return talk

    def send_cached(self, damage: Callable[[], object]) -> bool:
        """Cause damage, and send datagrams on a cached connection; return whether they arrive.

        On a slow machine, the entry from before the damage expires. A reply then creates another
        one, so node one must still be able to receive.
        """
        with self.talk(udp=True) as talk, talk.tap(self.routers[:1]) as tap:
            damage()
            for attempt in range(ATTEMPTS):
                secret = f"secret {attempt}".encode()
                for _ in range(5):
                    talk.client.send(secret)
                if tap.was_bypassed():
                    assert self.c.ping("10.0.2.3", count=2, timeout=SLOW) == 2  # behind them
                    return secret in _queued(talk.server)
                assert talk.arrives(reply=True, seconds=SLOW)
                tap.was_bypassed()  # forget the reply
        raise AssertionError("the connection does not stay cached")

    def capture(self) -> None:
        """Collect the frames between node one and the switch."""
        self.switch.call(packets.capture_start, "p1")

    def frames(self) -> list[bytes]:
        """Return the collected frames; those of the plain network prove that the capture works."""
        assert self.c.ping("10.0.2.3", count=3, timeout=SLOW) == 3
        frames: list[bytes] = self.switch.call(packets.finish, "capture")
        assert wire.kinds(frames, self.port)[f"vxlan {PLAIN}"] >= 6
        return frames

    def wanted(self, node: Any) -> WantedState:
        wanted: WantedState = self.world.wanted(node, self.secret, self.plain)
        return wanted


def _queued(sock: socket.socket) -> Iterator[bytes]:
    """Yield the datagrams that have arrived."""
    while select.select([sock], [], [], 0)[0]:
        yield sock.recv(100)


@pytest.mark.parametrize(
    ("kind", "v6", "port", "mtu"), [("esp", True, 4790, 1404), ("esp-in-udp", False, 4789, 1408)]
)
def test_only_esp_is_on_the_wire(world, network, kind, v6, port, mtu) -> None:
    check_wire(world, network, kind, v6, port, mtu)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "v6", "port", "mtu"), [("esp", False, 4789, 1424), ("esp-in-udp", True, 4790, 1388)]
)
def test_only_esp_is_on_the_wire_in_the_other_ip_version(world, network, kind, v6, port, mtu):
    check_wire(world, network, kind, v6, port, mtu)


def check_wire(world, network, kind, v6, port, mtu) -> None:
    """Require that only ESP is on the wire, also from cached connections.

    Full-size packets are not fragmented, and Docker's format has Docker's SPIs.
    """
    site = EncryptedNodes(world, network, v6=v6, port=port, in_udp=kind != "esp")
    world.gossip()
    site.capture()
    assert site.a.ping("10.0.1.3", count=3, timeout=SLOW) == 3
    assert site.a.ping("10.0.1.3", size=mtu, timeout=SLOW) == 1
    assert site.a.ping("10.0.1.3", size=mtu + 1, timeout=0.2) == 0
    assert f"mtu {mtu}" in site.a.sh("ip link show dev eth0")
    site.b.call(packets.serve, "10.0.1.3")
    assert site.a.call(packets.fetch, "10.0.1.3", 200_000, timeout=30) == ("10.0.1.2", 200_000)
    for udp, size in ((False, 5000), (True, mtu - 28)):
        with site.talk(udp=udp) as talk:
            assert talk.bypasses(site.routers, size)
    frames = site.frames()
    kinds = wire.kinds(frames, port)
    assert kinds["esp"] + kinds["esp-in-udp"] == kinds[kind] >= 8
    assert kinds[f"vxlan {SECRET}"] == kinds["fragment"] == 0
    assert max(map(len, frames)) == 1514, "full-size packets fill the underlay"
    one, two, tag = site.one.vtep, site.two.vtep, KEYS[1].tag
    if kind == "esp":
        assert wire.spis(frames, one) == {spi(one, two, tag)}
        assert wire.spis(frames, two) == {spi(two, one, tag)}
    for node in (site.one, site.two):
        assert node.plane.check().drift == 0
        shown = node.call(dataplanes.encryption)
        assert shown.vnis == {SECRET}
        assert shown.associations == ((4 if v6 else 7) if kind == "esp" else 2)
        assert shown.dropped_in == shown.dropped_out == 0


def test_keys_rotate_under_traffic_without_loss(world, network, record_property) -> None:
    check_rotation(world, network, record_property, in_udp=True)


@pytest.mark.release
def test_keys_rotate_in_dockers_format(world, network, record_property) -> None:
    check_rotation(world, network, record_property, in_udp=False)


def check_rotation(world, network, record_property, *, in_udp) -> None:
    """Five rotations, one node after the other; each key encrypts in its turn."""
    site = EncryptedNodes(world, network, in_udp=in_udp)
    world.gossip()
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    site.capture()
    site.a.call(packets.ping_start, "10.0.1.3", 0.01, 30.0)
    site.b.call(packets.ping_start, "10.0.1.2", 0.01, 30.0)
    with site.talk(udp=True) as talk:
        for first, node in itertools.product(range(1, 6), (site.one, site.two)):
            policy = partial(node.sh, "ip xfrm policy")
            before = policy()
            node.plane.set_keys(KEYS[first : first + 3])
            eventually(policy, before.__ne__)
            assert talk.bypasses(site.routers)
            assert site.c.ping("10.0.2.3", count=10, timeout=SLOW) == 10
            for container in (site.a, site.b):
                container.call(packets.ping_await, 3, 30.0)
    results = [site.a.call(packets.ping_stop), site.b.call(packets.ping_stop)]
    record_property("pings sent and answered", results)
    for sent, answered in results:
        assert sent == answered
        assert sent > 25
    frames = site.frames()
    assert wire.kinds(frames)[f"vxlan {SECRET}"] == 0
    one, two = site.one.vtep, site.two.vtep
    assert len(wire.spis(frames, one)) == 6
    if not in_udp:
        assert wire.spis(frames, one) == {spi(one, two, key.tag) for key in KEYS[1:7]}
    record_property("frames", dict(wire.kinds(frames)))
    for node in (site.one, site.two):
        errors = node.sh("grep -v '\t0$' /proc/net/xfrm_stat || true")
        record_property("IPsec errors", errors)
    assert site.one.plane.check().drift == 0
    # In Docker's format:
    # Inbound: three live and three withdrawn keys, two forms of the SPI each. Outbound: the current
    # and three former ones.
    eventually(lambda: site.one.call(dataplanes.encryption).associations, 2 if in_udp else 16)


@pytest.mark.usefixtures("ordinary_path")
def test_without_common_keys_nothing_passes(world: Overlay, network: Any) -> None:
    """Wrong or withdrawn keys pass no traffic and leak no plaintext; shared keys work at once."""
    site = EncryptedNodes(world, network, keys=None)
    world.gossip()
    site.capture()
    for steps in ((None, None), (KEYS[:3], None), (KEYS[:3], KEYS[6:9]), ((), ())):
        for node, keys in zip((site.one, site.two), steps, strict=True):
            if keys is not None:
                node.plane.set_keys(keys)
        assert site.a.ping("10.0.1.3", count=2, timeout=0.2) == 0
        assert site.b.ping("10.0.1.2", count=2, timeout=0.2) == 0
    site.one.plane.set_keys(KEYS[:3])
    site.two.plane.set_keys(KEYS[:3])
    world.await_associations()
    assert site.a.ping("10.0.1.3", count=2, timeout=SLOW) == 2
    kinds = wire.kinds(site.frames())
    assert kinds["esp-in-udp"] >= 4
    assert kinds[f"vxlan {SECRET}"] == 0


@pytest.mark.release
def test_a_trace_recognises_different_keys(world: Overlay, network: Any) -> None:
    """By what the kernel of each node has, without the keys themselves."""
    site = EncryptedNodes(world, network, in_udp=False)
    world.gossip()
    found = [each for each in world.endpoints.values() if each[1].network_id == site.secret.id]
    ends = [
        Located(
            node=str(node.vtep),
            endpoint=EndpointFacts(
                addresses=(str(endpoint.addresses[0].ip),), mac=endpoint.mac, vtep=str(node.vtep)
            ),
        )
        for node, endpoint in found
    ]

    def faults() -> set[str]:
        there, back = (
            node.plane.examine_path(endpoint.id, other.addresses[0].ip)
            for (node, endpoint), (_, other) in zip(found, found[::-1], strict=True)
        )
        path = Path(source=ends[0], target=ends[1], there=there, back=back)
        return {hop.fault for hop in judge_path(path) if hop.name.endswith("encryption")}

    assert faults() == {""}
    site.two.plane.set_keys(KEYS[6:9])
    assert faults() == {"", "keys"}, "node two still accepts its former keys"


def test_unencrypted_packets_of_a_third_member_are_dropped(world, network, record_property) -> None:
    check_third_member(world, network, record_property, v6=False, port=4790)


@pytest.mark.release
def test_a_third_members_packets_are_dropped_in_ipv6(world, network, record_property) -> None:
    check_third_member(world, network, record_property, v6=True, port=4789)


def check_third_member(world, network, record_property, *, v6: bool, port: int) -> None:
    """Before keys, without and with peers; with its own address and the peer's; also in fragments.

    CVE-2023-28840 (an administrator's earlier accept), 28842 (no peers yet), 28841 and the
    non-default port.
    """
    site = EncryptedNodes(world, network, keys=None, v6=v6, port=port, nodes=3)
    (third,) = site.others
    third.ping(str(site.two.vtep), timeout=SLOW)
    site.two.plane.set_members([site.one.vtep, third.vtep], complete=True)
    macs = (mac_of(third), mac_of(site.two))
    site.two.sh(
        "nft add table inet admin; nft 'add chain inet admin in "
        "{ type filter hook input priority -400; }'; "
        f"nft add rule inet admin in udp dport {port} accept"
    )
    total = 0

    def attack() -> int:
        """Inject all kinds of frames; return how many were of the encrypted network."""
        number = 0
        for source in (third.vtep, site.one.vtep):
            for cut in (0,) if v6 else (0, 8, 16, 24):
                for net, prefix in ((SECRET, "10.0.1"), (PLAIN, "10.0.2")):
                    middle = "01" if net == SECRET else "02"
                    pair = tuple(f"02:42:0a:00:{middle}:{n:02x}" for n in (2, 3))
                    inner = wire.datagram(f"{prefix}.2", f"{prefix}.3", pair, 7778)
                    frames = wire.outer(
                        source, site.two.vtep, macs, port, wire.vxlan(net, inner), cut
                    )
                    third.call(packets.inject, "eth0", frames * 5)
                    number += 5 if net == SECRET else 0
        return number

    for stage in ("before keys", "alone", "with peers"):
        if stage == "alone":
            for node in (site.one, site.two):
                node.plane.set_keys(KEYS[:3])
        elif stage == "with peers":
            world.gossip()
            assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
        before = site.two.plane.counters(site.secret.id).rx_packets
        site.b.call(packets.udp_count_start, "10.0.1.3")
        site.d.call(packets.udp_count_start, "10.0.2.3")
        count = attack()
        total += count
        wait_for(site.two, total)
        plain = site.d.call(packets.finish, "count")
        assert len(plain) == count, f"{stage}: a plain network accepts the frames of all members"
        assert site.b.call(packets.finish, "count") == [], stage
        assert site.two.plane.counters(site.secret.id).rx_packets == before, stage
        assert site.two.call(dataplanes.encryption).dropped_in == total, stage
        record_property(
            f"{stage}: injected, dropped, accepted by the plain network", (count, count, len(plain))
        )


def wait_for(node: Any, dropped: int) -> None:
    """Wait until a node has dropped this many frames."""
    eventually(lambda: node.call(dataplanes.encryption).dropped_in, lambda count: count >= dropped)


def mac_of(node: Any) -> str:
    """Return the MAC of a node's underlay interface."""
    text: str = node.sh("ip -o link show eth0 | sed 's/.*ether //; s/ .*//'")
    return text.strip()


@pytest.mark.release
def test_packets_in_esp_of_another_program_are_dropped(world: Overlay, network: Any) -> None:
    site = EncryptedNodes(world, network, nodes=3)
    (third,) = site.others
    site.two.plane.set_members([site.one.vtep, third.vtep], complete=True)
    world.gossip()
    aead = f"aead 'rfc4106(gcm(aes))' 0x{'42' * 20} 64"
    state = (
        f"ip xfrm state add src {third.vtep} dst {site.two.vtep} proto esp spi 0x4242 reqid 7 "
        f"mode transport {aead}"
    )
    site.two.sh(state)
    third.sh(
        f"{state}; ip xfrm policy add dir out src {third.vtep} dst {site.two.vtep} proto udp "
        f"tmpl src {third.vtep} dst {site.two.vtep} proto esp reqid 7 mode transport"
    )
    pair = ("02:42:0a:00:01:02", "02:42:0a:00:01:03")
    payload = wire.vxlan(SECRET, wire.datagram("10.0.1.2", "10.0.1.3", pair, 7778))
    site.b.call(packets.udp_count_start, "10.0.1.3")
    third.call(packets.send_payload, str(site.two.vtep), 4789, payload, 5)
    wait_for(site.two, 5)
    assert site.b.call(packets.finish, "count") == []
    assert site.two.plane.check().drift == 0
    assert "spi 0x00004242" in site.two.sh("ip xfrm state"), "the other program's association"


DAMAGE = {
    "inet table": ("nft delete table inet overswarm-ipsec", True),
    "netdev table": ("nft delete table netdev overswarm-ipsec", True),
    "all of nftables": ("nft flush ruleset", True),
    "elements": ("nft flush set inet overswarm-ipsec secured", True),
    "associations": ("ip xfrm state deleteall src 192.0.2.1", False),
    "policies": ("ip xfrm policy flush", False),
    "allow policy": (
        "ip xfrm policy del dir out index "  # noqa: ISC004  # one command
        "$(ip -s xfrm policy | sed -n 's/.*index \\([0-9]*\\) priority 0 .*/\\1/p' | head -1)",
        False,
    ),
}
KEEP_RECEIVING = (
    "table inet site { chain c { type filter hook input priority 600; "
    f"@th,64,8 0x80 udp dport 4789 udp dport set {esp_socket.PORTS[0]} udp checksum set 0; }}; }}"
)
"""Passes ESP in UDP to its socket in place of a deleted table, so that replies still arrive."""


def test_each_layer_protects_without_the_other(world, network, record_property) -> None:
    """While the agent is paused, and finally while it is dead; the next one repairs both layers.

    No keeper holds a socket here, so this uses Docker's format.
    """
    site = EncryptedNodes(world, network, in_udp=False)
    check_damage(site, record_property)
    site.one = world.kill(site.one)
    assert site.send_cached(partial(site.one.sh, "nft flush ruleset"))
    site.one.sh("ip xfrm state flush; ip xfrm policy deleteall src 192.0.2.1/32")
    assert site.a.ping("10.0.1.3", timeout=0.2) == 0
    site.one.start()
    site.one.plane.set_keys(KEYS[:3])
    assert site.one.plane.reconcile(site.wanted(site.one)).operations > 0
    assert site.one.plane.check().drift == 0
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1


@pytest.mark.release
def test_each_layer_protects_esp_in_udp(world, network, record_property) -> None:
    check_damage(EncryptedNodes(world, network), record_property)


def check_damage(site: EncryptedNodes, record_property: Any, host_rules: str = "") -> None:
    """Cause each kind of damage while a connection is cached and the agent cannot repair it.

    ``host_rules`` are loaded again each time, because a flush removes them.
    """

    def damage(command: str) -> None:
        with in_netns(site.one.netns):
            shell.sh(f"{command}; nft '{host_rules}{KEEP_RECEIVING}'")

    site.world.gossip()
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    for what, (command, passes) in DAMAGE.items():
        with _paused(site.one):
            assert site.send_cached(partial(damage, command)) is passes, what
            site.capture()
            answers = site.a.ping("10.0.1.3", count=3, timeout=SLOW if passes else 0.1)
            kinds = wire.kinds(site.frames())
        record_property(what, (answers, dict(kinds)))
        assert not site.wiretap.take_leaks(), what
        assert answers == (3 if passes else 0), what
        assert (kinds["esp"] + kinds["esp-in-udp"] > 0) is passes, what
        site.one.plane.check()
        site.world.await_associations()
        assert site.one.plane.check().drift == 0, what
        assert site.a.ping("10.0.1.3", timeout=SLOW) == 1, what


@contextmanager
def _paused(node: Any) -> Iterator[None]:
    os.kill(node.process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node.process.pid, signal.SIGCONT)


@pytest.mark.release
def test_removed_rules_are_restored_at_once(watching: None, world: Overlay, network: Any) -> None:
    """Without waiting for the next check, which is an hour away."""
    site = EncryptedNodes(world, network)
    world.gossip()
    for command in ("nft flush ruleset", "ip xfrm policy flush", "ip xfrm state flush"):
        site.one.sh(command)
        eventually(
            lambda: site.one.call(dataplanes.encryption),
            lambda shown: (shown.vnis, len(shown.peers), shown.associations) == ({SECRET}, 1, 2),
        )
        assert site.a.call(packets.ping_until, "10.0.1.3", 30.0)
        site.talk().close()
    assert site.one.plane.check().drift == 0


@pytest.mark.release
@pytest.mark.parametrize("keys_first", [True, False])
def test_a_killed_agent_loses_no_packet(
    world: Overlay, network: Any, keys_first: bool, record_property: Any
) -> None:
    """The next one finds nothing to change, and nothing is sent in clear text."""
    site = EncryptedNodes(world, network, in_udp=False)
    world.gossip()
    assert site.a.ping("10.0.1.3", timeout=SLOW) == 1
    site.capture()
    site.a.call(packets.ping_start, "10.0.1.3", 0.01, 30.0)
    talk = site.talk(udp=True)
    site.one = world.kill(site.one)
    assert talk.bypasses(site.routers)
    site.one.start()
    if keys_first:
        site.one.plane.set_keys(KEYS[:3])
    report = site.one.plane.reconcile(site.wanted(site.one))
    site.one.plane.set_keys(KEYS[:3])
    assert report.operations == 0
    assert report.failed == ()
    assert site.one.plane.check().drift == 0
    with talk:
        assert talk.bypasses(site.routers)
    sent, answered = site.a.call(packets.ping_stop)
    record_property("pings sent and answered", (sent, answered))
    assert sent == answered > 10
    assert wire.kinds(site.frames())[f"vxlan {SECRET}"] == 0


def test_a_network_changes_between_plain_and_encrypted(world, network, request) -> None:
    """With the same VNI, and a connection that is cached before and after each change."""
    site = EncryptedNodes(world, network)
    world.gossip()
    nodes = (site.one, site.two)
    talk = site.talk(udp=True)
    request.addfinalizer(talk.close)
    assert not site.wiretap.take_leaks()
    for encrypted in (False, True):
        for node in nodes:
            node.plane.put_network(network(1, encrypted=encrypted))
        if encrypted:
            assert site.wiretap.take_leaks(), "the wiretap notices the unencrypted phase"
        world.await_associations()
        site.capture()
        assert talk.bypasses(site.routers)
        assert site.a.ping("10.0.1.3", count=3, timeout=SLOW) == 3
        kinds = wire.kinds(site.frames())
        assert (kinds["esp-in-udp"] > 0) is encrypted
        assert (kinds[f"vxlan {SECRET}"] > 0) is not encrypted
        for node in nodes:
            left = node.sh("ip xfrm state; ip xfrm policy; nft list tables")
            left = left.replace(f"table inet {TUNNEL_TABLE}\n", "")  # every node has this one
            assert bool(left) is encrypted, left
            assert node.plane.check().drift == 0
    probe = partial(site.one.call, dataplanes.send_encrypted_probe, SECRET, site.two.vtep)
    eventually(probe, True)
    site.one.plane.destroy()
    assert site.one.sh("ip xfrm state; ip xfrm policy; nft list tables") == ""
    assert not probe(), "it would leave in clear text"


@pytest.mark.release
@pytest.mark.parametrize("short", [False, True])
def test_a_docker_engine_and_a_node_understand_each_other(
    world: Overlay, network: Any, short: bool
) -> None:
    """With both forms of its SPIs."""
    net = network(1, encrypted=True)
    ours, theirs = world.pair(net, planes=1)
    for node in (ours, theirs):
        Wiretap(node.netns, "eth0").forbid_network(net)
    ours.plane.set_keys(KEYS[:3])
    theirs.settings = replace(theirs.settings, esp_in_udp=False)  # as its records say
    engine = Engine(world, theirs, net)
    theirs.sh(docker_ipsec(ours.vtep, theirs.vtep, short=short))
    a = world.attach(ours, net, "10.0.1.2/24")
    c = engine.container("10.0.1.4/24")
    introduce(world, ours, engine)
    theirs.call(packets.capture_start, "eth0")
    if short:  # 29.0 to 29.2 accept only their own form, so packets pass in one direction

        def senders() -> list[str]:
            a.call(packets.udp_count_start, "10.0.1.2")
            c.call(packets.send_udp, "10.0.1.4", "10.0.1.2")
            return a.call(packets.finish, "count")

        # The first datagram waits for the other node's ARP.
        assert set(eventually(senders, bool)) == {"10.0.1.4"}
    else:
        assert c.ping("10.0.1.2", count=3, timeout=SLOW) == 3
        assert a.ping("10.0.1.4", count=3, size=1408, timeout=SLOW) == 3
        with Conversation(c.netns, a.netns, "10.0.1.2") as talk:
            assert talk.bypasses([ours.router(net)], 5000)
    kinds = wire.kinds(theirs.call(packets.finish, "capture"))
    assert kinds["esp"] > 0
    assert kinds[f"vxlan {SECRET}"] == 0


def docker_ipsec(ours: Any, theirs: Any, *, short: bool) -> str:
    """Return the commands that set up IPsec as moby's overlay driver does, with marks."""
    lines = []

    def state(source: Any, target: Any, key: IpsecKey) -> int:
        number = spi(source, target, key.tag, short=short)
        lines.append(
            f"ip xfrm state add src {source} dst {target} proto esp spi {number:#x} "
            f"reqid 0xd0c4e3 mode transport aead 'rfc4106(gcm(aes))' "
            f"0x{key.key.hex()}{number:08x} 64"
        )
        return number

    for key in KEYS[:3]:
        state(ours, theirs, key)
    number = state(theirs, ours, KEYS[1])
    lines.append(
        f"ip xfrm policy add dir out src {theirs}/32 dst {ours}/32 proto udp dport 4789 "
        f"mark 0xd0c4e3 mask 0xffffffff tmpl src {theirs} dst {ours} proto esp "
        f"spi {number:#x} reqid 0xd0c4e3 mode transport"
    )
    rule = f"udp dport 4789 @th,96,24 {SECRET:#x}"
    lines += [
        "nft add table ip docker-overlay",
        "nft 'add chain ip docker-overlay enc-out { type route hook output priority mangle; }'",
        f"nft add rule ip docker-overlay enc-out {rule} meta mark set 0xd0c4e3",
        "nft 'add chain ip docker-overlay enc-in { type filter hook input priority raw; }'",
        f"nft add rule ip docker-overlay enc-in {rule} meta ipsec missing drop",
    ]
    return "; ".join(lines)


def test_packets_from_a_second_address(world: Overlay, network: Any) -> None:
    """They pass only while that address is accepted, also under the next agent."""
    site = EncryptedNodes(world, network)
    world.gossip()
    second = ip_address("192.0.2.71")
    site.b.call(packets.serve, "10.0.1.3")
    assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)
    site.switch.sh(
        "nft 'table bridge nat { chain c { type filter hook forward priority -200; "
        f"iifname p1 udp dport {site.port} ip saddr set {second}; }}; }}'"
    )
    site.capture()
    assert site.a.ping("10.0.1.3", timeout=0.5) == 0
    site.two.plane.set_second_address(site.one.vtep, second)
    assert site.a.call(packets.fetch, "10.0.1.3", 100_000) == ("10.0.1.2", 100_000)
    site.two.stop()
    site.two.start()
    site.two.plane.set_keys(KEYS[:3])
    assert site.two.plane.reconcile(site.wanted(site.two)).failed == ()
    assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)
    assert site.two.plane.check().drift == 0
    site.two.plane.set_second_address(site.one.vtep, None)
    assert site.a.ping("10.0.1.3", timeout=0.5) == 0
    site.switch.sh("nft delete table bridge nat")
    assert not wire.kinds(site.frames(), site.port)[f"vxlan {SECRET}"]


@pytest.mark.release
def test_nodes_behind_one_to_one_nat(world: Overlay, network: Any) -> None:
    """First one of them, then both. NAT cannot correct the checksum of the encrypted UDP header."""
    site = EncryptedNodes(world, network)
    site.b.call(packets.serve, "10.0.1.3")
    for node, port, public in ((site.one, "p1", "192.0.2.71"), (site.two, "p2", "192.0.2.72")):
        node.stop()
        translate(site.switch, node, port, public=public)
        node.start()
        node.plane.set_keys(KEYS[:3])
        assert node.plane.reconcile(site.wanted(node)).failed == ()
        world.gossip()
        # The node has adopted an association that its peer knew only under the former address.
        assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)
        site.capture()
        assert site.a.ping("10.0.1.3", timeout=SLOW) == site.b.ping("10.0.1.2", timeout=SLOW) == 1
        assert site.a.call(packets.fetch, "10.0.1.3", 100_000) == ("10.0.1.2", 100_000)
        site.talk().close()
        assert not wire.kinds(site.frames(), site.port)[f"vxlan {SECRET}"]
        assert node.plane.check().drift == 0
