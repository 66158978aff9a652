"""Compares predicted firewall verdicts with the kernel's, on seeded random rulesets.

The uplink and the routing mesh are TUN devices. The kernel has filtered and forwarded a packet by
the time that the write to such a device returns, so a missing packet needs no timeout.
"""

import collections
import fcntl
import itertools
import random
import select
import socket
import struct
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from swarm.linux.firewall import ACCEPT, DROP, UNKNOWN
from swarm.linux.firewall_reader import read_filters
from swarmctl.diagnose.local.firewall_changes import MESH
from swarmctl.diagnose.local.firewall_connections import (
    InboundConnection,
    Interface,
    admits_anyone,
    verdict,
)

pytestmark = pytest.mark.long

UPLINK = Interface("br-lan", "192.0.2.1")
# One client and one port from every range that the rules below distinguish.
CLIENTS = ("198.51.100.7", "198.51.100.200", "203.0.113.9")
PUBLISHED_PORTS = (22, 80, 443, 8080)
HOST_PORT = 2377
SYN, ACK = 0x02, 0x10
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000

# "~" marks the place of an optional negation.
NFT_MATCHES = (
    "iifname ~ br-lan", 'iifname ~ "br-*"', "iif ~ lo", "oifname ~ ovmesh0",
    'oifname ~ { "ov*", "docker0" }', "ip saddr ~ 198.51.100.0/24", "ip saddr ~ @banned",
    "ip daddr ~ 198.51.100.0-198.51.100.255", "ip6 daddr ~ 2001:db8::/32", "ip6 nexthdr ~ tcp",
    "meta nfproto ~ ipv6", "meta protocol ~ ip", "ip protocol ~ icmp", "meta l4proto ~ { tcp, 50 }",
    "tcp dport ~ { 80, 443 }", "udp dport ~ 80-443", "th sport ~ 80", "th dport > 443",
    "tcp dport < 80", "icmp type echo-request", "ct state ~ new", "ct state established,related",
    "ct state ~ { new, invalid }", "ct status dnat", "ct direction ~ reply", "tcp flags ~ syn",
    "tcp flags & (syn | ack) == syn", "tcp flags & (fin | ack) != 0", "fib daddr type ~ local",
    "meta pkttype ~ host", "meta ipsec missing", "counter", "ip6 dscp set cs1",
    "ip daddr ~ 172.16.0.0/12", "ip saddr ~ 192.0.2.1",
    # These are not modelled.
    "meta mark ~ 1", "ct status != dnat", "ip saddr . tcp dport ~ { 198.51.100.7 . 80 }",
)  # fmt: skip
NFT_VERDICTS = (
    "accept", "accept", "accept", "drop", "return", "meta mark set 1", "jump NEXT", "goto NEXT",
    "ct state vmap { new: jump NEXT, established: accept }",
    "th dport vmap { 80: drop, 443: continue, *: goto NEXT }",
)  # fmt: skip
NFT_REJECTIONS = ("reject", "reject with tcp reset", "reject with icmpv6 no-route")
# Each group can appear only once in a rule.
IPTABLES_MATCHES = (
    ("~ -i br-lan", "~ -i br-+", "~ -i lo"),
    ("~ -o ovmesh0", "~ -o docker+"),
    ("~ -s 198.51.100.0/24", "~ -s 198.51.100.7", "~ -s 0.0.0.0/0.0.0.255"),
    ("~ -d 172.16.0.0/12", "~ -d 198.51.100.7"),
    ("~ -p icmp", "~ -p tcp", "-p tcp ~ --dport 80:443", "-p udp ~ --sport 80", "-p tcp ~ --syn",
     "-p tcp -m multiport ~ --dports 80,443", "-p tcp ~ --tcp-flags ALL NONE"),
    ("-m state ~ --state NEW", "-m conntrack ~ --ctstate ESTABLISHED,DNAT",
     "-m conntrack ~ --ctorigdstport 80", "-m conntrack --ctdir REPLY"),
    ("-m addrtype ~ --dst-type LOCAL", "-m mark ~ --mark 1", "-m comment --comment -j",
     '-m comment --comment "! -i lo -j DROP"'),
)  # fmt: skip
IPTABLES_VERDICTS = ("-j ACCEPT", "-j ACCEPT", "-j DROP", "-j RETURN", "", "-j NEXT", "-g NEXT")


def run(*command, script):
    return subprocess.run(command, input=script, text=True, capture_output=True, check=False)


def random_rule(rng, matches, negation, target, following):
    words = [match.replace("~", rng.choice(("", "", negation))) for match in matches]
    return " ".join([*words, target.replace("NEXT", following)])


def random_nftables(rng):
    hook = rng.choice(("forward", "forward", "input", "prerouting", "output", "postrouting"))
    priority = rng.choice((-300, -150, 0, 200))
    policy = rng.choice(("accept", "drop"))
    targets = NFT_VERDICTS + (NFT_REJECTIONS if hook in {"input", "forward"} else ())
    lines = [
        "table inet site; delete table inet site",
        "table inet site { chain one {}; chain two {}; chain empty {}",
        "set banned { type ipv4_addr; elements = { 198.51.100.7 }; }",
        f"chain base {{ type filter hook {hook} priority {priority}; policy {policy}; }}; }}",
    ]
    for chain, following in itertools.pairwise(("base", "one", "two", "empty")):
        for _ in range(rng.randint(1, 4)):
            matches = rng.sample(NFT_MATCHES, rng.choice((0, 1, 1, 1, 2)))
            rule = random_rule(rng, matches, "!=", rng.choice(targets), following)
            lines.append(f"add rule inet site {chain} {rule}")
    return "\n".join(lines) + "\n"


def random_iptables(rng):
    lines = ["*filter", ":one -", ":two -", ":empty -"]
    lines += [f":{chain} {rng.choice(('ACCEPT', 'DROP'))}" for chain in ("INPUT", "FORWARD")]
    lines.append("-A INPUT -j one")
    for chain, following in itertools.pairwise(("FORWARD", "one", "two", "empty")):
        for _ in range(rng.randint(1, 5)):
            matches = map(rng.choice, rng.sample(IPTABLES_MATCHES, rng.choice((0, 1, 1, 2, 3))))
            rule = random_rule(rng, matches, "!", rng.choice(IPTABLES_VERDICTS), following)
            lines.append(f"-A {chain} {rule}")
    return "\n".join([*lines, "COMMIT\n"])


def checksum(data):
    return struct.pack("!H", -int.from_bytes(data) % 0xFFFF)


def build_packet(protocol, source, destination, flags, sequence=0, acknowledged=0):
    addresses = socket.inet_aton(source[0]) + socket.inet_aton(destination[0])
    segment = struct.pack("!HH", source[1], destination[1])
    if protocol == "udp":
        number = socket.IPPROTO_UDP
        segment += struct.pack("!HH", 8, 0)
    else:
        number = socket.IPPROTO_TCP
        segment += struct.pack("!IIBBH", sequence, acknowledged, 5 << 4, flags, 1000)
        segment += checksum(addresses + struct.pack("!HH", number, 20) + segment) + bytes(2)
    header = struct.pack("!BBHIBB", 0x45, 0, 20 + len(segment), 0, 64, number)
    return header + checksum(header + addresses) + addresses + segment


class Kernel:
    """Plays the client and the routing mesh in a handshake through the real firewall."""

    def __init__(self, uplink, mesh):
        self._uplink = uplink
        self._mesh = mesh
        self._ports = iter(range(32768, 61000))

    def verdict(self, connection):
        client = (connection.client, next(self._ports))
        host = (UPLINK.address, int(connection.port))
        if connection.mesh:
            works = self._forwards(connection.protocol, client, host)
        elif connection.protocol == "tcp":
            works = self._accepts(client, host)
        else:
            works = self._receives(client, host)
        return ACCEPT if works else DROP

    def _forwards(self, protocol, client, host):
        task = (MESH.address, host[1])
        for sender, receiver, packet in (
            (self._uplink, self._mesh, build_packet(protocol, client, host, SYN)),
            (self._mesh, self._uplink, build_packet(protocol, task, client, SYN | ACK, 0, 1)),
            (self._uplink, self._mesh, build_packet(protocol, client, host, ACK, 1, 1)),
        ):
            if not self._exchange(sender, receiver, packet):
                return False
        return True

    def _accepts(self, client, host):
        with socket.create_server(host) as server:
            reply = self._exchange(
                self._uplink, self._uplink, build_packet("tcp", client, host, SYN)
            )
            if not reply:
                return False
            acknowledged = (int.from_bytes(reply[24:28]) + 1) % 2**32
            self._uplink.write(build_packet("tcp", client, host, ACK, 1, acknowledged))
            return is_readable(server)

    def _receives(self, client, host):
        with socket.socket(type=socket.SOCK_DGRAM) as server:
            server.bind(host)
            self._uplink.write(build_packet("udp", client, host, 0))
            return is_readable(server)

    def _exchange(self, sender, receiver, packet):
        for _ in range(100):  # Discard earlier rejections.
            if is_readable(receiver):
                receiver.read(2000)
            else:
                break
        sender.write(packet)
        return receiver.read(2000) if is_readable(receiver) else None


def is_readable(file):
    poller = select.poll()
    poller.register(file, select.POLLIN)
    return bool(poller.poll(0))


@pytest.fixture
def kernel(own_ports):
    tun = Path("/dev/net/tun")
    with tun.open("r+b", buffering=0) as uplink, tun.open("r+b", buffering=0) as mesh:
        for device, name in ((uplink, UPLINK.name), (mesh, MESH.name)):
            fcntl.ioctl(
                device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI)
            )
        script = f"""
            sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.disable_ipv6=1
            ip link set {UPLINK.name} up; ip link set {MESH.name} up
            ip address add {UPLINK.address}/24 dev {UPLINK.name}
            ip route add default dev {UPLINK.name}; ip route add {MESH.address} dev {MESH.name}
            nft 'table ip overswarm-test {{ chain c {{ type nat hook prerouting priority dstnat
                th dport != {HOST_PORT} dnat to {MESH.address}; }}; }}'
        """
        subprocess.run(["sh", "-ec", script], check=True)
        yield Kernel(uplink, mesh)


def compare(kernel, filters, connection, ports, ruleset):
    """Yield the prediction for each client and port, and check the search over all of them."""
    actual = set()
    for client, port in itertools.product(CLIENTS, ports):
        example = replace(connection, client=client, port=str(port))
        observed = kernel.verdict(example)
        predicted = verdict(filters, example)
        assert predicted in {observed, UNKNOWN}, f"{example}\n{ruleset}"
        actual.add(observed)
        yield predicted
    searched = admits_anyone(filters, connection, local=("172.16.0.0/12", UPLINK.address))
    assert searched in {ACCEPT if ACCEPT in actual else DROP, UNKNOWN}, f"{connection}\n{ruleset}"


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 5))]
)
@pytest.mark.parametrize(
    ("loader", "generate", "count"),
    [
        ("nft -f -", random_nftables, 200),
        ("iptables-nft-restore", random_iptables, 60),
        ("iptables-legacy-restore -w", random_iptables, 60),
    ],
    ids=["nftables", "iptables-nft", "iptables-legacy"],
)
def test_predictions_agree_with_the_kernel(kernel, loader, generate, count, seed):
    rng = random.Random(f"{loader} {seed}")
    predictions = collections.Counter()
    errors = []
    for _ in range(count):
        ruleset = generate(rng)
        result = run(*loader.split(), script=ruleset)
        if result.returncode:  # nft refuses contradictions, such as IPv4 and IPv6 in one rule.
            errors.append(result.stderr)
            continue
        filters = read_filters()
        for protocol in ("tcp", "udp"):
            forwarded = InboundConnection(uplink=UPLINK, mesh=MESH, protocol=protocol)
            local = InboundConnection(uplink=UPLINK, protocol=protocol, port=str(HOST_PORT))
            predictions.update(compare(kernel, filters, forwarded, PUBLISHED_PORTS, ruleset))
            predictions.update(compare(kernel, filters, local, [HOST_PORT], ruleset))
    assert len(errors) < count / 3, errors
    assert predictions[UNKNOWN] < predictions.total() / 5
    assert min(predictions[ACCEPT], predictions[DROP]) > predictions.total() / 6
