"""The handshake has forward secrecy, and still works with the code of release 0.4.0."""

from __future__ import annotations

import itertools
import random
import subprocess
import sys
from types import ModuleType

import pytest
from sim.dataplane.test_esp_links import Cluster, simulate
from support.lab.releases import PROJECT, V0_4
from unit.dataplane.conftest import make_key

from agent.dataplane.plan.esp_keys import derive
from agent.dataplane.plan.esp_link import Link
from agent.networks.esp_announcements import decode_untrusted, encode

pytestmark = pytest.mark.filterwarnings("ignore:swarm.ip is deprecated")  # the release imports it

RELEASE = V0_4
MODULES = (
    "agent.dataplane.plan.esp_keys",
    "agent.dataplane.plan.esp_link",
    "agent.networks.esp_announcements",
)


@pytest.fixture(scope="module")
def old_modules():
    """The release's handshake modules, which import each other and otherwise today's code."""
    modules = []
    with pytest.MonkeyPatch.context() as patch:
        for name in MODULES:
            path = f"{RELEASE}:{name.replace('.', '/')}.py"
            shown = subprocess.run(
                ["git", "show", path], cwd=PROJECT, capture_output=True, check=False
            )
            if shown.returncode:
                pytest.skip(f"needs commit {RELEASE}: clone the whole history")
            module = ModuleType(name)
            patch.setitem(sys.modules, name, module)
            exec(compile(shown.stdout, f"<{path}>", "exec"), vars(module))  # our own code
            modules.append(module)
    return modules


@pytest.fixture
def use_release(old_modules, monkeypatch):
    """A function that makes new links run the release's code if ``is_old(address)`` is true."""
    _, old_link, old_wire = old_modules
    monkeypatch.setattr(old_link, "Format", sys.modules[Link.__module__].Format)

    class OldLink(old_link.Link):
        def poll(self, *args):
            return [decode_untrusted(old_wire.encode(sent)) for sent in super().poll(*args)]

        def receive(self, message, *args):
            reply, association = super().receive(old_wire.decode_untrusted(encode(message)), *args)
            if reply is not None:
                reply = decode_untrusted(old_wire.encode(reply))
            return reply, association

    def use(is_old):
        def create(settings, peer, existing, entropy, on_host):
            if is_old(settings.vtep):
                return OldLink(settings, peer, existing, entropy)
            return Link(settings, peer, existing, entropy, on_host)

        monkeypatch.setattr("agent.dataplane.host.encryption.Link", create)

    return use


def derivable_keys(announcements, cluster_keys):
    """Return the keys that follow from any request and reply, and from their public fields."""
    keys = set()
    for request, reply in itertools.permutations(announcements, 2):
        if reply.peer_nonce != request.nonce:
            continue
        nonces = request.nonce + reply.nonce
        guesses = {b"", bytes(32), request.public_key, reply.public_key}
        for key, secret in itertools.product(cluster_keys, guesses):
            _, material = derive(key, nonces, request.source, request.destination, secret)
            keys.add(material)
    return keys


@pytest.mark.parametrize("old_count", [3, 1, 0])
def test_a_recording_reveals_only_the_keys_of_links_with_an_old_node(use_release, old_count):
    cluster = Cluster(random.Random(0))
    old_nodes = list(cluster.nodes)[:old_count]
    use_release(lambda address: address in old_nodes)
    for node in cluster.nodes.values():
        node.start(0)
    cluster.settle()
    revealed = derivable_keys(cluster.recorded, [make_key(number) for number in (1, 2, 3)])
    for one, two in itertools.combinations(cluster.nodes.values(), 2):
        link_keys = one.kernel.used & two.kernel.used
        assert len(link_keys) == 2
        if one.vtep in old_nodes or two.vtep in old_nodes:
            assert link_keys <= revealed
        else:
            assert link_keys.isdisjoint(revealed)


def test_an_ephemeral_key_is_used_with_one_nonce():
    cluster = Cluster(random.Random(0))
    for node in cluster.nodes.values():
        node.start(0)
    cluster.settle()
    nonces = {}
    for message in cluster.recorded:
        assert decode_untrusted(encode(message)) == message
        if message.public_key:
            assert nonces.setdefault(message.public_key, message.nonce) == message.nonce
    assert len(nonces) >= 12, "both sides of six associations"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20))
def test_links_survive_faults_while_nodes_change_releases(
    use_release, old_modules, monkeypatch, seed
):
    old_keys, _, _ = old_modules
    monkeypatch.setattr(old_keys, "SPIS", 16)  # as in the simulation
    rng = random.Random(seed)
    use_release(lambda _: rng.random() < 0.5)
    simulate(seed)
