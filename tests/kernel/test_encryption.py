"""Encrypted networks in a kernel that has ESP: what passes, and what never does."""

from __future__ import annotations

import itertools
import os
import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from typing import Any

import pytest
from kernel.wiretap import Wiretap
from netns.dataplane.test_docker import Engine, introduce
from support.namespaces import dataplanes, packets, shell, wire
from support.namespaces.conversations import Conversation
from support.namespaces.nat import translate
from support.namespaces.overlay import Overlay
from support.waiting import eventually

from agent.dataplane import IpsecKey, WantedState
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
        shown = node.encryption()
        assert node.sh("ip xfrm state; ip xfrm policy") == ""
        assert shown.associations == ((4 if v6 else 7) if kind == "esp" else 2)
        assert shown.dropped_in == 0
        assert node.plane.peers()[0].received_bytes > 200_000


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
            policy = partial(node.in_ipsec, "ip xfrm policy")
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
        errors = node.in_ipsec("grep -v '\t0$' /proc/net/xfrm_stat || true")
        record_property("IPsec errors", errors)
    assert site.one.plane.check().drift == 0
    # In Docker's format:
    # Inbound: three live and three withdrawn keys, two forms of the SPI each. Outbound: the current
    # and three former ones.
    eventually(lambda: site.one.encryption().associations, 2 if in_udp else 16)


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

    def attack() -> int:
        """Inject all kinds of frames; return how many were of each network."""
        number = 0
        for source in (third.vtep, site.one.vtep):
            for cut in (0,) if v6 else (0, 8, 16, 24):
                for vni in (SECRET, PLAIN):
                    frames = forged_frames(vni, source, site.two.vtep, macs, port, cut=cut)
                    third.call(packets.inject, "eth0", frames * 5)
                number += 5
        assert third.ping(str(site.two.vtep), timeout=SLOW) == 1  # behind them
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
        plain = site.d.call(packets.finish, "count")
        assert len(plain) == count, f"{stage}: a plain network accepts the frames of all members"
        assert site.b.call(packets.finish, "count") == [], stage
        assert site.two.plane.counters(site.secret.id).rx_packets == before, stage
        assert site.two.encryption().dropped_in == 0, f"{stage}: they stay on the host"
        record_property(
            f"{stage}: injected, dropped, accepted by the plain network", (count, count, len(plain))
        )


def forged_frames(vni, source, target, macs, port, hosts=(2, 3), cut=0) -> list[bytes]:
    """Return a plain packet between two containers of a network, by their addresses' last bytes."""
    subnet = 1 if vni == SECRET else 2
    addresses = (f"10.0.{subnet}.{host}" for host in hosts)
    pair = tuple(f"02:42:0a:00:{subnet:02x}:{host:02x}" for host in hosts)
    inner = wire.datagram(*addresses, pair, 7778)
    return wire.outer(source, target, macs, port, wire.vxlan(vni, inner), cut)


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
    site.b.call(packets.udp_count_start, "10.0.1.3")
    site.d.call(packets.udp_count_start, "10.0.2.3")
    for vni in (SECRET, PLAIN):
        (frame,) = forged_frames(vni, third.vtep, site.two.vtep, (mac_of(third),) * 2, 4789)
        third.call(packets.send_payload, str(site.two.vtep), 4789, frame[42:], 5)
    assert third.ping(str(site.two.vtep), timeout=SLOW) == 1  # behind them
    assert len(site.d.call(packets.finish, "count")) == 5
    assert site.b.call(packets.finish, "count") == []
    assert site.two.plane.check().drift == 0
    assert "spi 0x00004242" in site.two.sh("ip xfrm state"), "the other program's association"


ON_HOST = "nft flush ruleset; ip xfrm policy flush; ip xfrm state flush"
INSIDE = ("nft flush ruleset", "ip xfrm policy flush", "ip xfrm state flush")
FORWARDING = "echo 1 | tee ipv4/ip_forward ipv4/conf/all/accept_local ipv6/conf/all/forwarding"


def test_no_combination_of_flushes_leaks(world, network) -> None:
    """No keeper holds a socket here, so this uses Docker's format."""
    check_flushes(EncryptedNodes(world, network, in_udp=False))


@pytest.mark.release
@pytest.mark.parametrize("v6", [False, True])
def test_no_combination_of_flushes_leaks_beside_esp_in_udp(world, network, v6) -> None:
    check_flushes(EncryptedNodes(world, network, v6=v6))


def check_flushes(site: EncryptedNodes) -> None:
    """Flush a forwarding host under a cached connection, with and finally without an agent."""

    def flush(on_host: bool, inside: Iterable[str]) -> None:
        for netns, commands in ((site.one.netns, [ON_HOST] * on_host), (site.one.ipsec, inside)):
            if script := "; ".join(commands):
                with in_netns(netns):
                    shell.sh(script)
        for _ in range(5):
            talk.client.send(b"secret")
        site.a.call(packets.send_payload, "10.0.1.3", 7778, b"secret")
        assert site.c.ping("10.0.2.3", timeout=SLOW) == 1  # behind them

    def repair() -> None:
        site.one.plane.check()
        site.world.await_associations()
        assert site.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)

    site.world.gossip()
    site.one.sh(f"cd /proc/sys/net; {FORWARDING}")
    with site.talk(udp=True) as talk:
        for on_host, *chosen in itertools.product((False, True), repeat=1 + len(INSIDE)):
            with _paused(site.one):
                flush(on_host, itertools.compress(INSIDE, chosen))
            assert not site.wiretap.take_leaks(), (on_host, chosen)
            repair()
        assert site.one.plane.check().drift == 0
        site.one = site.world.kill(site.one)
        flush(on_host=True, inside=INSIDE)
        assert not site.wiretap.take_leaks()

        # The control: only the TTL keeps the packets in now.
        site.one.in_ipsec(
            "cd /proc/sys/net; echo 9 | tee ipv4/ip_default_ttl ipv6/conf/esp0/hop_limit"
        )
        flush(on_host=False, inside=())
        assert site.wiretap.take_leaks()
    site.one.start()
    site.one.plane.set_keys(KEYS[:3])
    assert site.one.plane.reconcile(site.wanted(site.one)).operations > 0
    site.wiretap.take_leaks()
    repair()
    assert site.one.plane.check().drift == 0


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
    for run, command in ((site.one.sh, ON_HOST), *((site.one.in_ipsec, it) for it in INSIDE)):
        run(command)
        eventually(
            site.one.encryption,
            lambda shown: (len(shown.peers), shown.associations) == (1, 2),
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
            assert bool(left) is node.encryption().exists is encrypted, left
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
