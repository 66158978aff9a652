"""Nodes agree on their associations again after any order of faults, and never reuse a key.

The links run inside the agent's ``Encryption``, on a model of the kernel. SPIs come from a small
range, so that they collide.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import random
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from support.harness import seeds
from unit.dataplane.conftest import FakeKernel, make_key, make_network, make_remote

from agent.dataplane.host.encryption import Encryption
from agent.dataplane.kernel.runner import PlanRunner
from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan.esp_link import LINGER, RETRY_PAUSE
from agent.dataplane.plan.objects import Delete, IpsecPolicy, SecurityAssociation
from agent.dataplane.plan.wanted import WantedNetwork, WantedNetworks
from swarm.errors import HostError

NETWORK = make_network(1, encrypted=True)
NUMBERS = (1, 2, 3)
TICK = 0.25


class Kernel(FakeKernel):
    """Remembers every negotiated key that it has been given."""

    def __init__(self):
        super().__init__()
        self.used, self.materials = set(), {}
        self.may_use_docker = False

    def apply(self, scope, operations):
        for operation in operations:
            item = operation.object
            if self.fail_after is not None:
                self.fail_after = self.fail_after - 1 if self.fail_after else None
                if self.fail_after is None:
                    raise HostError("injected")
            if isinstance(operation, Delete):
                self.scopes[scope].pop(item.key, None)
                continue
            if isinstance(item, SecurityAssociation):
                if item.key_material is None:
                    raise HostError("an association needs a key")
                assert item.udp_port or self.may_use_docker, "a pair has fallen back"
                self.materials[item.key] = item.key_material
                if item.udp_port:
                    assert item.key_material not in self.used, "a counter or window has restarted"
                    self.used.add(item.key_material)
                    item = replace(item, key_material=None)
            self.scopes[scope][item.key] = item

    def of_kind(self, *kinds):
        return [item for item in self.ipsec.values() if isinstance(item, kinds)]


class Node:
    def __init__(self, number):
        self.vtep, self.kernel, self.generation = ip_address(f"192.0.2.{number}"), Kernel(), 1
        self.peers = [
            replace(make_remote(1, 20 + other, vtep=other), esp_in_udp=True)
            for other in NUMBERS
            if other != number
        ]

    def start(self, now, *, in_udp=True):
        settings = DataplaneSettings(vtep=self.vtep, run_dir=Path(), esp_in_udp=in_udp)
        self.network, networks = WantedNetwork(NETWORK, 1400, settings), WantedNetworks()
        self.encryption = Encryption(settings, PlanRunner(self.kernel), networks)
        self.set_keys(self.generation, now)
        self.encryption.take_over()
        networks[NETWORK.id] = self.network
        self.meet_peers()

    def set_keys(self, generation, now):
        self.generation = generation
        self.encryption.set_keys([make_key(generation + n) for n in range(3)], now)

    def meet_peers(self):
        for peer in self.peers:
            self.network.add_remote_endpoint(peer)
        self.encryption.extend()
        self.encryption.reduce()

    def reaches(self, other):
        policies = self.kernel.of_kind(IpsecPolicy)
        spi = next((policy.spi for policy in policies if policy.remote == other.vtep), None)
        key, kernels = (SecurityAssociation, other.vtep, spi), (self.kernel, other.kernel)
        if not all(key in kernel.ipsec for kernel in kernels):
            return False
        return self.kernel.materials[key] == other.kernel.materials[key]


class Cluster:
    def __init__(self, rng):
        self.rng, self.now = rng, 0.0
        self.nodes = {node.vtep: node for node in map(Node, NUMBERS)}
        self.in_flight, self.recorded = [], []

    def exchange(self, node, *received):
        with contextlib.suppress(HostError):
            for announcement in node.encryption.exchange(received, self.now):
                self.in_flight.append(announcement)
                self.recorded.append(announcement)

    def deliver(self, announcement, to=None):
        self.exchange(self.nodes[to or announcement.destination], announcement)

    def tick(self):
        self.now += TICK
        for node in self.nodes.values():
            self.exchange(node)

    def unreliable_step(self):
        """Lose, reorder, replay or misdirect a message, or let time pass."""
        rng, chance = self.rng, self.rng.random()
        if chance < 0.15 and self.recorded:
            recording = rng.choice(self.recorded[-rng.choice((10, 1000)) :])
            self.deliver(recording, None if chance < 0.12 else rng.choice(list(self.nodes)))
        elif chance < 0.95 and self.in_flight:
            message = self.in_flight.pop(rng.randrange(len(self.in_flight)))
            if chance < 0.8:
                self.deliver(message)
        else:
            self.tick()

    def damage(self, node):
        rng, kernel = self.rng, node.kernel
        match rng.randrange(8):
            case 0:
                node.start(self.now)
            case 1:
                kernel.ipsec.clear()
                node.start(self.now)
            case 2:  # the agent notices this only with its next check
                items = kernel.of_kind(IpsecPolicy, SecurityAssociation)
                for item in rng.sample(items, rng.randint(0, len(items))):
                    del kernel.ipsec[item.key]
            case 3:
                node.set_keys(node.generation + rng.choice((1, 1, 4)), self.now)
            case 4:
                node.network.remove_remote_endpoint(rng.choice(node.peers).ip)
                node.encryption.reduce()
            case 5:
                node.meet_peers()
            case 6:
                kernel.fail_after = rng.randrange(3)
            case _:
                node.encryption.check(self.now)

    def is_connected(self):
        return all(a.reaches(b) for a, b in itertools.permutations(self.nodes.values(), 2))

    def run_reliably(self, seconds):
        for _ in range(int(seconds / TICK)):
            self.tick()
            for _ in range(1000):
                if not self.in_flight:
                    break
                self.deliver(self.in_flight.pop(0))
            assert not self.in_flight, "the exchange does not end"

    def settle(self):
        newest = max(node.generation for node in self.nodes.values())
        for node in self.nodes.values():
            node.kernel.fail_after = None
            node.set_keys(newest, self.now)
            node.meet_peers()
            node.encryption.check(self.now)
            for peer in self.nodes:
                node.encryption.path_answered(peer)
        self.run_reliably(RETRY_PAUSE[1])
        assert self.is_connected()
        self.run_reliably(LINGER)
        for node in self.nodes.values():
            assert node.encryption.due == math.inf
            assert node.encryption.check(self.now).drift == 0
            assert [sa.udp_port for sa in node.kernel.of_kind(SecurityAssociation)] == [4789] * 4
        assert self.is_connected()


def upgrade_without_loss(cluster):
    """Nor do restarts, rotations or anything that happens to the messages interrupt a link."""
    nodes = list(cluster.nodes.values())
    for node in nodes:
        node.kernel.may_use_docker = True
        node.start(0, in_udp=False)
    for node in cluster.rng.sample(nodes * 2, 6):
        node.start(cluster.now)
        peer = cluster.nodes[cluster.rng.choice(node.peers).vtep]
        node.encryption.path_answered(peer.vtep)
        peer.encryption.path_answered(node.vtep)
        if node.generation == 1 and cluster.rng.random() < 0.5:
            node.set_keys(2, cluster.now)
        for _ in range(cluster.rng.randrange(40)):
            cluster.unreliable_step()
            assert cluster.is_connected()
    cluster.settle()
    for node in nodes:
        node.kernel.may_use_docker = False


def recover(cluster):
    for _ in range(cluster.rng.randrange(1, 20)):
        with contextlib.suppress(HostError):
            cluster.damage(cluster.rng.choice(list(cluster.nodes.values())))
        for _ in range(cluster.rng.randrange(20)):
            cluster.unreliable_step()
    cluster.settle()


def simulate(seed):
    rng = random.Random(seed)

    with (
        patch("agent.dataplane.host.encryption.os", SimpleNamespace(urandom=rng.randbytes)),
        patch("agent.dataplane.plan.esp_keys.SPIS", 16),
    ):
        cluster = Cluster(rng)
        upgrade_without_loss(cluster)
        recover(cluster)
        recover(cluster)
        before = [dict(node.kernel.ipsec) for node in cluster.nodes.values()]
        for message in rng.sample(cluster.recorded, 30):
            cluster.deliver(message)
        cluster.run_reliably(TICK)
        assert [node.kernel.ipsec for node in cluster.nodes.values()] == before


@pytest.mark.parametrize("block", seeds.blocks(quick=3, long=20, size=20))
def test_links_recover_and_use_each_key_once(block):
    for seed in block:
        try:
            simulate(seed)
        except Exception as error:
            error.add_note(f"to repeat: call simulate({seed})")
            raise


def test_a_working_pair_switches_only_after_probes_have_passed_both_ways():
    cluster = Cluster(random.Random(0))
    for node in cluster.nodes.values():
        node.kernel.may_use_docker = True
        node.start(0, in_udp=False)
        node.start(0)
        node.set_keys(5, 0)
    one, two, three = cluster.nodes.values()
    two.encryption.path_answered(one.vtep)
    one.encryption.path_answered(two.vtep)
    three.encryption.path_answered(one.vtep)
    cluster.run_reliably(10)
    assert one.encryption.formats() == {two.vtep: "esp-in-udp", three.vtep: "upgrading"}
    assert cluster.is_connected()
