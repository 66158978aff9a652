"""The IPsec namespace, as far as it works without ESP in the kernel. See tests/kernel for the rest.

A packet that only looks like ESP takes the same path between two namespaces as a real one.
"""

from __future__ import annotations

import itertools
import socket
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from kernel import wiretap
from support.namespaces import dataplanes, packets, wire
from support.namespaces.overlay import Overlay, network_of
from support.waiting import eventually

from agent.dataplane.drivers import drops
from agent.dataplane.drivers.trace_table import TraceTable
from agent.dataplane.model import IpsecKey
from agent.dataplane.names import ESP_PORT
from agent.dataplane.plan import ipsec_rules
from agent.dataplane.plan.objects import ENCRYPTION, Put
from swarm.errors import HostError
from swarm.linux.netns import in_netns

pytestmark = pytest.mark.netns

IPV6_RECVERR = 25
SPI = b"\x80abc"
STATEFUL = """table inet site {
  chain input { type filter hook input priority 0; policy drop
    iif lo accept; meta l4proto ipv6-icmp accept; ct state established,related accept
    udp dport 4789 ct state new accept; meta l4proto 50 ct state new accept; }
  chain output { type filter hook output priority 0; policy drop
    oif lo accept; meta l4proto ipv6-icmp accept; ct state established,related accept
    oifname eth0 udp dport 4789 ct state new accept; oifname eth0 meta l4proto 50 accept; }
  chain forward { type filter hook forward priority 0; policy drop; }
}"""


def skip_test_for_esp(node):
    node.encryption._supported = True


def accept_spi(node, version):
    node.runner.execute(ENCRYPTION, [Put(ipsec_rules.inbound_spi(version, int.from_bytes(SPI)))])


class Pair:
    """Two nodes with an encrypted network, but no keys."""

    def __init__(self, world, network, stack, *, v6=False, in_udp=True):
        self.net, self.in_udp = network(1, encrypted=True), in_udp
        self.switch, self.nodes = world.switched(v6=v6, planes=0)
        self.one, self.two = self.nodes
        for node in self.nodes:
            node.settings = replace(node.settings, esp_in_udp=in_udp)
            node.start()
            node.in_worker(skip_test_for_esp)
            node.plane.put_network(self.net)
        self.a = world.attach(self.one, self.net, "10.0.1.2/24")
        self.b = world.attach(self.two, self.net, "10.0.1.3/24")
        world.gossip()
        self.two.in_worker(accept_spi, self.two.vtep.version)
        family = packets.family(str(self.one.vtep))
        protocol = socket.IPPROTO_UDP if in_udp else wire.ESP
        self.sockets = []
        for node in self.nodes:
            with in_netns(node.ipsec):
                self.sockets.append(socket.socket(family, socket.SOCK_RAW, protocol))
            stack.enter_context(self.sockets[-1])
        self.numbers = itertools.count()
        self.padding = b" "

    def passes(self, size=40, seconds=0.1, spi=SPI):
        """Send a packet from the first namespace, and return whether it enters the second."""
        sender, receiver = self.sockets
        text = f"{next(self.numbers)}.".encode().rjust(size, self.padding)
        header = b"".join(n.to_bytes(2) for n in (4789, 4789, 12 + size, 0)) * self.in_udp
        sender.sendto(header + spi + text, (str(self.two.vtep), 0))
        receiver.settimeout(seconds)
        try:
            while not (packet := receiver.recv(1 << 16)).endswith(text):
                pass
        except TimeoutError:
            return False
        return not self.in_udp or packet[-size - 10 :][:2] == ESP_PORT.to_bytes(2)

    def count_on_hosts(self):
        """Return a function that says how many packets each host's firewall has seen since.

        Only those that the test sends from now on count. A new padding tells them from all others.
        """
        self.padding = b"#"
        esp = "udp dport 4789 @th,96,32" if self.in_udp else "meta l4proto 50 @th,32,32"
        esp += f" 0x{(self.padding * 4).hex()}"
        for node, hook in zip(self.nodes, ("output", "input"), strict=True):
            chain = f'type filter hook {hook} priority 1; meta oifname != "lo" {esp} counter'
            chain = chain if hook == "output" else chain.replace('meta oifname != "lo"', "")
            node.sh(f"nft 'table inet count {{ chain c {{ {chain}; }}; }}'")
        listing = "nft list table inet count | grep -o 'packets [0-9]*'"
        return lambda: [int(node.sh(listing).split()[1]) for node in self.nodes]


@pytest.fixture
def world(tmp_path):
    """Unlike that of the other tests here, it does not run each test twice."""
    made = Overlay(tmp_path / "world")
    yield made
    made.close()


@pytest.fixture
def pair(world, network):
    with ExitStack() as stack:
        yield lambda **options: Pair(world, network, stack, **options)


def test_a_kernel_without_esp_is_refused_with_a_reason(world: Overlay, network: Any) -> None:
    """The text names the modules; nothing is left, and plain networks still work."""
    one, _ = world.pair(planes=1)
    one.plane.set_keys([IpsecKey(lamport=1, key=bytes(16))])
    if not any("encrypted networks are refused" in each.text for each in one.plane.preflight()):
        pytest.skip("this kernel has ESP")
    for _ in range(2):
        with pytest.raises(HostError, match=r"net1 is encrypted: .*ESP.*modprobe .*esp4"):
            one.plane.put_network(network(1, encrypted=True))
    assert one.sh("nft list tables; ip xfrm policy") == ""
    assert list((one.settings.run_dir / "netns").glob("*")) == []
    one.plane.put_network(network(1))
    with pytest.raises(HostError):
        one.plane.put_network(network(1, encrypted=True))
    assert one.plane.check().drift == 0
    assert one.plane.stats().networks == 1
    assert not one.encryption().exists


@pytest.mark.parametrize(("v6", "in_udp"), [(False, True), (True, False)])
def test_the_firewall_decides_although_most_packets_skip_it(pair, v6, in_udp):
    site = pair(v6=v6, in_udp=in_udp)
    for node in site.nodes:
        node.sh(f"nft '{STATEFUL}'")
    eventually(site.passes, True)
    seen = site.count_on_hosts()

    def skips_both_hosts():
        before = seen()
        return all(site.passes(seconds=5) for _ in range(5)) and seen() == before

    eventually(skips_both_hosts, True)
    for node, chain, other in ((site.one, "output", "daddr"), (site.two, "input", "saddr")):
        peer = site.two if node is site.one else site.one
        node.sh(f"nft insert rule inet site {chain} ip{'6' * v6} {other} {peer.vtep} drop")
        eventually(site.passes, False)
        assert not any(site.passes(seconds=0.02) for _ in range(5))
        node.sh(f"nft 'flush table inet site; {STATEFUL}'")
        eventually(site.passes, True)


@pytest.mark.parametrize(("v6", "in_udp"), [(False, False), (True, True)])
def test_without_programs_every_packet_meets_the_firewall(world, pair, v6, in_udp):
    world.fast_path = False
    site = pair(v6=v6, in_udp=in_udp)
    eventually(site.passes, True)
    seen = site.count_on_hosts()
    assert all(site.passes(seconds=5) for _ in range(5))
    assert seen() == [5, 5]
    assert site.passes(size=3000, seconds=5), "in fragments"
    if not in_udp:
        assert not site.passes(spi=b"host"), "it may belong to the host's own IPsec"


def test_a_trace_of_the_firewall_names_only_real_drops(world, pair):
    """Our rules drop each packet that they have copied."""

    def traced(node, peer):
        table = TraceTable("trace", drops.rules(4789, [peer.vtep]), {})
        with in_netns(node.netns), closing(table):
            table.open()
            site.passes()
            return drops.read(table, [peer.vtep]).drops.get(peer.vtep)

    world.fast_path = False
    site = pair()
    eventually(site.passes, True)
    assert traced(site.one, site.two) is traced(site.two, site.one) is None
    chain = "type filter hook output priority 0; udp dport 4789 drop"
    site.one.sh(f"nft 'table inet site {{ chain c {{ {chain}; }}; }}'")
    (rule,) = traced(site.one, site.two)
    assert "table inet site" in rule


def test_cached_packets_keep_what_the_host_does_to_them(pair):
    site = pair()
    label = "udp dport 4789 ip dscp set cs3 ip ttl set 9 meta mark set 7"
    marked = 'type filter hook egress device "eth0" priority 0; udp dport 4789 meta mark != 7 drop'
    site.one.sh(
        f"nft 'table ip t {{ chain c {{ type filter hook output priority 0; {label}; }}; }}'"
    )
    site.one.sh(f"nft 'table netdev t {{ chain c {{ {marked}; }}; }}'")
    eventually(site.passes, True)
    site.switch.call(packets.capture_start, "p1")
    assert all(site.passes(seconds=5) for _ in range(5))
    frames = [frame for frame in site.switch.call(packets.finish, "capture") if SPI in frame]
    assert [(frame[15], frame[22]) for frame in frames] == [(0x60, 9)] * 5


@pytest.mark.parametrize("v6", [False, True])
def test_the_namespace_learns_the_mtu_of_the_hosts_route(pair, v6):
    site = pair(v6=v6)
    site.one.sh(f"ip route add {site.two.vtep} dev eth0 mtu 1400")
    eventually(site.passes, True)
    with in_netns(site.one.ipsec):
        listener = socket.socket(site.sockets[0].family, socket.SOCK_RAW, socket.IPPROTO_UDP)
    with listener:
        # Some kernels act on an ICMP error about UDP only if a socket accepts it.
        if v6:
            listener.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
        site.passes(size=1420, seconds=0.01)  # while the verdict on the small packet is cached
        route = f"ip route get {site.two.vtep}"
        eventually(lambda: "mtu 1400" in site.one.in_ipsec(route), True)
    assert site.passes(size=1420, seconds=5)


def test_a_host_that_reaches_its_peers_only_from_its_tunnel_address(pair):
    site = pair()
    site.one.sh(
        "ip route del 192.0.2.0/24; ip route add 192.0.2.0/24 dev eth0 table 7;"
        f"ip rule add from {site.one.vtep} table 7; nft '{STATEFUL}'"
    )
    site.one.plane.check()
    eventually(site.passes, True)


@pytest.mark.parametrize("v6", [False, True])
def test_no_plain_text_leaves_or_enters_after_all_flushes(pair, v6):
    check_flushes(pair(v6=v6))


def flush_in_user_namespace(directory):
    for v6 in (False, True):
        with ExitStack() as stack:
            world = Overlay(Path(directory, str(v6)), fast_path=False)
            stack.callback(world.close)
            site = Pair(world, network_of, stack, v6=v6, in_udp=False)
            eventually(site.passes, True)
            assert site.one.plane.check().drift == 0
            check_flushes(site)


@pytest.mark.long
def test_a_user_namespace_needs_no_header_rewriting(tmp_path):
    module = "netns.dataplane.test_encryption"
    code = f"import {module} as test; test.flush_in_user_namespace({str(tmp_path)!r})"
    unshare = ("unshare", "--map-root-user", "--mount", "--net")
    tests = Path(__file__).parents[2]
    subprocess.run([*unshare, "env", f"PYTHONPATH={tests}", sys.executable, "-c", code], check=True)


def check_flushes(site):
    v6 = site.one.vtep.version == 6
    one, two = site.nodes
    tap = wiretap.Wiretap(site.switch.netns, "p1")
    tap.forbid_network(site.net)
    try:
        one.stop()
        one.sh("cd /proc/sys/net; echo 1 | tee ipv4/ip_forward ipv4/conf/all/accept_local")
        one.sh("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding; nft flush ruleset")
        one.in_ipsec("nft flush ruleset; ip xfrm policy flush; ip xfrm state flush")
        eventually(lambda: one.ping(two.vtep), 1)
        site.a.call(packets.send_payload, "10.0.1.3", 7778, b"secret", 3)
        assert one.ping(two.vtep, timeout=5) == 1
        assert tap.take_leaks() == []

        # The control: only the TTL or a rule has kept them in. The other node does not let them in.
        two.sh("nft flush ruleset")
        site.b.call(packets.udp_count_start, "10.0.1.3")
        ttl = "ipv6/conf/esp0/hop_limit" if v6 else "ipv4/ip_default_ttl"
        one.in_ipsec(f"echo 64 > /proc/sys/net/{ttl}")
        one.sh(f"ip -{one.vtep.version} rule del iif ovesp0 || true")
        site.a.call(packets.send_payload, "10.0.1.3", 7778, b"secret", 3)
        eventually(tap.take_leaks, bool)
        assert one.ping(two.vtep, timeout=5) == 1
        assert site.b.call(packets.finish, "count") == []
    finally:
        tap.close()
        one.start()


def test_a_program_on_the_host_cannot_send_plain_text_into_the_namespace(pair):
    site = pair()
    inner = wire.datagram("10.0.1.2", "10.0.1.3", ("02:42:0a:00:01:02", "02:42:0a:00:01:03"), 7778)
    site.two.sh("nft flush ruleset")
    with in_netns(site.two.netns), socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"ovesp0")
        sock.sendto(wire.vxlan(0x1010, inner), (str(site.two.vtep), 4789))
    eventually(lambda: site.two.encryption().dropped_in, 1)


ON_HOST = (
    "nft flush ruleset",
    "nft flush chain ip overswarm-esp input",
    "nft 'add table netdev overswarm-esp { flags dormant; }'",
    "ip link set ovesp0 down",
    "ip link set ovesp0 arp on",
    "ip link del ovesp0",
    "tc qdisc del dev ovesp0 clsact",
    "ip link set eth0 mtu 1400",
)
INSIDE = (
    "nft flush ruleset",
    "ip xfrm policy flush",
    "ip addr flush dev esp0",
    "ip route flush all",
)


def test_damage_is_repaired_without_waiting_for_a_check(world, pair):
    def state():
        listing = "nft -s list tables; ip xfrm policy; ip -br addr | cut -c 1-4,17-; ip route"
        filters = one.sh("tc filter show dev ovesp0 ingress | grep -c overswarm || true")
        mtus = one.sh("ip -o link | grep -E 'eth0|ovesp0' | grep -o 'mtu [0-9]*' | uniq | wc -l")
        return one.in_ipsec(listing), filters, mtus

    world.watching = True
    site = pair()
    one = site.one
    eventually(site.passes, True)
    intact = eventually(state, lambda found: "UP" in found[0])
    for run, damage in (*((one.sh, it) for it in ON_HOST), *((one.in_ipsec, it) for it in INSIDE)):
        run(damage)
        eventually(state, intact)
        eventually(lambda: one.plane.examine_path(*_path(world)).differences, ())
        eventually(site.passes, True)


def test_the_filter_of_plain_text_is_rewritten_in_place_or_the_log_says_so(pair):
    """A chain that is recreated lets packets pass for a moment."""

    def repair(damage):
        one.in_ipsec(f"nft '{damage.format('inet overswarm')}'")
        events = one.call(dataplanes.logged_warnings, dataplanes.plane, "check")
        listing = one.in_ipsec("nft -a list table inet overswarm")
        assert "meta ipsec missing" in listing
        return listing.splitlines()[0] == handle, "nftables.recreated" in events

    one = pair().one
    handle = one.in_ipsec("nft -a list table inet overswarm").splitlines()[0]
    assert repair("flush table {0}") == (True, False)
    assert repair("add chain {0} input {{ policy drop; }}") == (False, True)


def _path(world):
    (_, a), (_, b) = world.endpoints.values()
    return a.id, b.addresses[0].ip


def test_a_new_agent_adopts_the_namespace_and_the_last_network_takes_it_along(world, pair):
    site = pair()
    one = site.one
    one.restart()
    one.in_worker(skip_test_for_esp)
    assert one.plane.reconcile(world.wanted(one, site.net)).operations == 0
    eventually(site.passes, True)
    one.plane.detach(_path(world)[0])
    one.plane.remove_network(site.net.id)
    assert not one.encryption().exists
    assert one.sh("ip -br link | cut -c 1-4; tc filter show dev eth0 ingress").split() == [
        "lo",
        "eth0",
    ]
    assert "esp" not in one.sh("nft list tables")
    assert not one.call(dataplanes.send_encrypted_probe, 0x1010, site.two.vtep)
