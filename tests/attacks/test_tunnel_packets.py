"""Attack: frames in VXLAN packets reach containers, and get past the firewall of a host."""

from __future__ import annotations

import ipaddress
import subprocess
import sys
from collections.abc import Iterator, Sequence

import pytest
from support.lab.cluster import Cluster
from support.namespaces import wire

from agent.dataplane.names import vxlan_mac
from swarm.contract import VNI_OPTION

pytestmark = pytest.mark.lab

PORT = 9999
LISTEN = f"""
import socket
listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
listener.bind(("", {PORT}))
print("ready", flush=True)
text = ""
while text != "end":
    text = listener.recv(99).decode()
    print(text, flush=True)
"""
SEND = """
import socket, sys
sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for address, port, data in zip(*[iter(sys.argv[1:])] * 3):
    try:
        sender.sendto(bytes.fromhex(data), (address, int(port)))
    except PermissionError:
        pass  # a firewall rule of the sender
"""

GUEST = """
unshare --net sleep 60 > /dev/null 2>&1 & pid=$!
until [ "$(readlink /proc/$pid/ns/net)" != "$(readlink /proc/$$/ns/net)" ]; do sleep 0.01; done
ip link add guest0 type bridge
ip addr add 172.31.9.1/24 dev guest0
ip link set guest0 up
ip link add guest1 type veth peer name eth0 netns $pid
ip link set guest1 master guest0 up
nsenter --net=/proc/$pid/ns/net sh -ec "ip link set eth0 up; ip addr add 172.31.9.2/24 dev eth0
ip route add default via 172.31.9.1"
sysctl -qw net.ipv4.ip_forward=1
nft "add table ip guest; add chain ip guest out { type nat hook postrouting priority 100; }
add rule ip guest out ip saddr 172.31.9.0/24 masquerade"
echo $pid
"""
"""Start a container as an engine does, and print its process id."""


class Target:
    """A container on m1 and a process on m1 itself that both print incoming datagrams."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.host = cluster.lab.state.require("m1").address
        with cluster.lab.client("m1") as client:
            states = [network.driver_state for network in client.networks()]
            names = [network.spec.annotations.name for network in client.networks()]
        vnis = [int(state.options[VNI_OPTION]) for state in states if state]
        self.vnis = dict(zip(names, vnis, strict=True))
        self.overlay = cluster.address("m1", "target").partition("/")[0]
        exit_address = cluster.swarm(
            "m1", "process", "exec", "target", "ip", "-4", "-o", "addr", "show", "gw0"
        )
        self.exit = exit_address.split()[3].partition("/")[0]

    def packet(self, network: str, address: str, mac: str, text: str) -> list[str]:
        """Build a VXLAN packet for an address behind the tunnel; return destination and bytes."""
        frame = wire.datagram(
            "203.0.113.7", address, ("02:42:00:00:00:07", mac), PORT, text.encode()
        )
        return [self.host, "4789", wire.vxlan(self.vnis[network], frame).hex()]

    def attack(self, attacker: str, *prefix: str) -> tuple[set[str], set[str]]:
        """Send packets from a host; return which ones the container and the host received.

        Args:
            attacker: name of the host.
            prefix: of the command there.
        """
        vtep = ipaddress.ip_address(self.host)
        ingress = vxlan_mac(vtep, self.vnis["ingress"])
        container = "02:42:" + ipaddress.ip_address(self.overlay).packed.hex(":")
        packets = [
            *self.packet("ingress", self.exit, ingress, "exit"),
            *self.packet("ingress", self.host, ingress, "host"),
            *self.packet("tunnel", self.overlay, container, "overlay"),
        ]
        inside = self.listen("swarm", "process", "exec", "target", "python3", "-c", LISTEN)
        outside = self.listen(sys.executable, "-c", LISTEN)
        self.send(attacker, prefix, packets)
        end = [str(PORT), b"end".hex()]
        self.send("m1", (), [self.exit, *end, self.host, *end])
        return tuple(  # type: ignore[return-value]
            set(listener.communicate(timeout=20)[0].split()) - {"end"}
            for listener in (inside, outside)
        )

    def listen(self, *command: str) -> subprocess.Popen[str]:
        argv, environment = self.cluster.lab.argv("m1", command)
        listener = subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True)
        assert listener.stdout is not None
        assert listener.stdout.readline() == "ready\n"
        return listener

    def send(self, host: str, prefix: Sequence[str], packets: Sequence[str]) -> None:
        result = self.cluster.lab.run(host, *prefix, "/usr/bin/python3", "-c", SEND, *packets)
        assert result.returncode == 0, result.stderr


@pytest.fixture(scope="module")
def target(cluster: Cluster) -> Iterator[Target]:
    cluster.network("tunnel")
    cluster.swarm(
        "m1", "process", "run", "-d", "--name", "target", "--network", "tunnel",
        "--", "sleep", "600",
    )  # fmt: skip
    yield Target(cluster)
    cluster.remove("m1", "target")
    cluster.remove_network("tunnel")


def test_strangers_reach_nothing(target: Target, stranger: str) -> None:
    assert target.attack(stranger) == (set(), set())


def test_members_reach_containers_but_not_what_a_firewall_protects(target: Target) -> None:
    """A compromised worker is in its networks, but not behind other nodes' firewalls."""
    assert target.attack("w1") == ({"overlay"}, set())


def test_unprivileged_users_of_a_member_cannot_use_its_address(target: Target) -> None:
    assert target.attack("w1", "setpriv", "--reuid=65534", "--clear-groups") == (set(), set())


def test_containers_of_an_engine_cannot_use_its_address(target: Target) -> None:
    """The host translates their addresses to its own, but not in VXLAN packets."""
    lab = target.cluster.lab
    pid = lab.run("w1", "sh", "-ec", GUEST).stdout.strip()
    try:
        assert target.attack("w1", "nsenter", f"--net=/proc/{pid}/ns/net") == (set(), set())
    finally:
        lab.run("w1", "sh", "-c", f"kill {pid}; ip link del guest0; nft delete table ip guest")
