"""A running node of 0.12.0, which encrypts on the host, is taken over beside another one."""

from __future__ import annotations

import itertools
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace

import pytest
from kernel.test_encryption import KEYS, PLAIN, SECRET, SLOW, forged_frames, mac_of
from kernel.wiretap import Wiretap
from support.namespaces import dataplanes, packets, shell
from support.namespaces.overlay import Child, Node
from support.waiting import eventually

from agent.dataplane import takeover
from agent.dataplane.kernel.kernel import Kernel
from agent.dataplane.plan.objects import PlannedTable, SetElement
from swarm.linux.netns import in_netns

KEEP_SOCKET = """
from support.namespaces import dataplanes, packets
sock = dataplanes.planes[-1].plane.key_exchange._socket
packets.servers.append(sock and sock.dup())
"""
"""Does the keeper's job in a process of the earlier release."""
ON_HOST = "ip xfrm state; ip xfrm policy; nft list tables | grep -E 'ipsec|upgrade' || true"
GENUINE, FORGED = 7779, 7778
"""UDP ports."""
TRACKING = "table inet own { chain c { type filter hook input priority 0; ct state new accept; }; }"
"""Turns on connection tracking, which changes how the kernel verifies checksums."""
SIZE = 100
"""Bytes in a datagram. The kernel verifies the checksums of smaller ones in another way."""


class Upgrade:
    """Two nodes of the earlier release; ``a`` is on the first, and ``b`` on the second."""

    def __init__(self, world, network, release, monkeypatch, *, in_udp=True, v6=False, **options):
        self.world, self.port = world, 4789
        self.networks = network(1, encrypted=True, **options), network(2)
        forked = Child.spawn

        def spawn(role):
            tests = release.source / "tests"
            path = f"PYTHONPATH={release.source}:{tests}"
            command = ["env", path, sys.executable, tests / "support/namespaces/child.py", role]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            return subprocess.Popen(command, **pipes) if role == "node" else forked(role)

        with monkeypatch.context() as patch:
            patch.setattr(Child, "spawn", staticmethod(spawn))
            self.switch, nodes = world.switched(v6=v6, planes=0)
        self.one, self.two = nodes
        self.wiretap = Wiretap(self.switch.netns, "p1", "p2")
        self.wiretap.forbid_network(self.networks[0])
        for node in nodes:
            node.settings = replace(node.settings, esp_in_udp=in_udp)
            node.sh(f"nft '{TRACKING}'")
            node.start()
            node.plane.set_keys(KEYS[:3])
            for net in self.networks:
                node.plane.put_network(net)
        self.a = world.attach(self.one, self.networks[0], "10.0.1.2/24")
        self.b = world.attach(self.two, self.networks[0], "10.0.1.3/24")
        self.c = world.attach(self.one, self.networks[1], "10.0.2.2/24")
        world.attach(self.two, self.networks[1], "10.0.2.3/24")
        world.gossip()
        assert self.a.call(packets.ping_until, "10.0.1.3", 6 * SLOW)
        assert "overswarm-ipsec" in self.one.sh(ON_HOST)
        macs = mac_of(self.two), mac_of(self.one)
        self.forgeries = [
            frame
            for vni in (SECRET, PLAIN)
            for frame in forged_frames(vni, self.two.vtep, self.one.vtep, macs, self.port, (3, 2))
        ]

    def replace_process(self, old):
        """Return a process of this release in a node's namespace, without a data plane."""
        new = Node(int(str(old.vtep)[-1]), old.settings.run_dir, v6=old.vtep.version == 6)
        new.settings = old.settings
        new.call(shell.join, old.process.pid)
        self.world.children.append(new)
        self.world.nodes[self.world.nodes.index(old)] = new
        for name, (owner, endpoint) in self.world.endpoints.items():
            self.world.endpoints[name] = (new if owner is old else owner), endpoint
        return new

    def stop_release(self, old):
        old.call(exec, KEEP_SOCKET, {})
        old.stop()
        return self.replace_process(old)

    def start(self, node):
        node.start()
        assert node.plane.reconcile(self.world.wanted(node, *self.networks)).failed == ()
        node.plane.set_keys(KEYS[:3])

    def await_end(self, node):
        eventually(lambda: node.sh(ON_HOST), "", seconds=SLOW)
        assert node.plane.check().drift == 0
        assert node.encryption().associations
        assert self.a.ping("10.0.1.3", size=1300, timeout=SLOW) == 1


class Steps:
    """Tries the network between any two changes that a process makes to the kernel."""

    def __init__(self, containers, switch, forgeries, last):
        self.containers, self.switch, self.forgeries, self.last = (
            containers,
            switch,
            forgeries,
            last,
        )
        self.count, self.faults = 0, []
        with in_netns(switch):
            self.forger = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        self.forger.bind(("p1", 0))
        a, b, c = containers
        self.ends = [_bound(a, "10.0.1.2", GENUINE), _bound(b, "10.0.1.3", GENUINE)]
        self.victim, self.control = _bound(a, "10.0.1.2", FORGED), _bound(c, "10.0.2.2", FORGED)
        self.victim.setblocking(False)

    def try_network(self, step):
        self.count += 1
        number = str(self.count).encode().ljust(SIZE)
        for frame in self.forgeries:
            self.forger.send(frame)
        self.control.recv(100)  # The plain network gets the second forgery.
        for sender, receiver in (self.ends, self.ends[::-1]):
            sender.sendto(number, receiver.getsockname())
            try:
                while receiver.recv(SIZE) != number:
                    pass  # A bridge may duplicate a frame.
            except TimeoutError:
                self.faults.append(f"lost from {sender.getsockname()[0]} after {step}")
        try:
            self.faults.append(f"forged after {step}: {self.victim.recv(100)}")
        except BlockingIOError:
            return

    def apply(self, apply, kernel, scope, operations):
        def is_nftables(operation):
            return isinstance(operation.object, PlannedTable | SetElement)

        for is_transaction, group in itertools.groupby(operations, is_nftables):
            batch = list(group)
            for part in [batch] if is_transaction else ([operation] for operation in batch):
                if self.count == self.last:
                    raise SystemExit
                apply(kernel, scope, part)
                if not self.faults:
                    self.try_network(f"{scope} {part}")


def _bound(netns, address, port):
    with in_netns(netns):
        sock = socket.socket(type=socket.SOCK_DGRAM)
    sock.bind((address, port))
    sock.settimeout(SLOW)
    return sock


def watch_steps(*arguments):
    steps, apply = Steps(*arguments), Kernel.apply
    packets.servers.append((steps, apply))
    Kernel.apply = lambda *call: steps.apply(apply, *call)


def stop_watching():
    steps, Kernel.apply = packets.servers[-1]
    return steps.count, steps.faults


def watch(site, node, last=None):
    containers = [container.netns for container in (site.a, site.b, site.c)]
    node.call(watch_steps, containers, site.switch.netns, site.forgeries, last)


def check_upgrade(site):
    site.b.call(packets.serve, "10.0.1.3")
    site.a.call(packets.stream_start, "10.0.1.3")
    new = site.stop_release(site.one)
    watch(site, new)
    site.start(new)
    site.await_end(new)
    count, faults = new.call(stop_watching)
    assert not faults, faults[0]
    assert count > 20
    assert site.a.call(packets.finish, "stream")
    return new


def test_no_step_loses_leaks_or_admits_a_packet(world, network, release_0_12, monkeypatch):
    check_upgrade(Upgrade(world, network, release_0_12, monkeypatch))


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [{"in_udp": False}, {"v6": True}, {"in_udp": False, "v6": True}, {"l2": True}],
    ids=str,
)
def test_other_formats_and_networks(world, network, release_0_12, monkeypatch, options):
    site = Upgrade(world, network, release_0_12, monkeypatch, **options)
    check_upgrade(site)
    other = site.stop_release(site.two)
    site.start(other)
    site.await_end(other)


@pytest.mark.release
def test_the_host_encrypts_while_a_peers_daemon_is_down(world, network, release_0_12, monkeypatch):
    site = Upgrade(world, network, release_0_12, monkeypatch)
    one, two = site.stop_release(site.one), site.stop_release(site.two)
    site.start(one)
    assert one.plane.check().drift == 0
    assert "overswarm-upgrade" in one.sh(ON_HOST)
    assert site.a.ping("10.0.1.3", size=1408, timeout=SLOW) == 1
    one.sh("ip xfrm policy flush; nft delete table inet overswarm-ipsec")
    one.sh("nft delete table netdev overswarm-ipsec")
    assert site.a.ping("10.0.1.3", timeout=0.2) == 0
    site.start(two)
    for node in (one, two):
        site.await_end(node)


def interrupted(settings, wanted):
    """Start a data plane, and return whether its takeover was cut short."""
    dataplanes.plane_start(settings)
    return dataplanes.plane("_call", _reconcile, wanted)


def _reconcile(node, wanted):
    try:
        takeover.reconcile(node, wanted)
    except SystemExit:
        return True
    return False


@pytest.mark.release
def test_a_takeover_that_is_killed_continues(world, network, release_0_12, monkeypatch):
    """Each process makes one more change than the one before it, and is then killed."""
    site = Upgrade(world, network, release_0_12, monkeypatch)
    node = site.stop_release(site.one)
    with ExitStack() as stack:
        for last in range(1, 40):
            watch(site, node, last)
            wanted = world.wanted(node, *site.networks)
            is_interrupted = node.call(interrupted, node.settings, wanted)
            _, faults = node.call(stop_watching)
            assert not faults, faults[0]
            killed, node = node, site.replace_process(node)
            killed.kill()
            stack.callback(world.children.remove, killed)
            if not is_interrupted:
                break
    assert 3 < last < 39
    site.start(node)
    site.await_end(node)
