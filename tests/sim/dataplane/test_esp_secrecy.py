"""The handshake has forward secrecy."""

from __future__ import annotations

import itertools
import random

import pytest
from sim.dataplane.test_esp_links import Cluster
from unit.dataplane.conftest import make_key

from agent.dataplane.plan.esp_keys import EphemeralKey, derive
from agent.networks.esp_announcements import decode_untrusted, encode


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


@pytest.mark.parametrize("has_secret", [True, False])
def test_the_shared_secret_keeps_a_recording_from_revealing_keys(monkeypatch, has_secret):
    if not has_secret:
        monkeypatch.setattr(EphemeralKey, "shared_secret", lambda *_: b"")
    cluster = Cluster(random.Random(0))
    for node in cluster.nodes.values():
        node.start(0)
    cluster.settle()
    revealed = derivable_keys(cluster.recorded, [make_key(number) for number in (1, 2, 3)])
    for one, two in itertools.combinations(cluster.nodes.values(), 2):
        link_keys = one.kernel.used & two.kernel.used
        assert len(link_keys) == 2
        assert link_keys & revealed == (set() if has_secret else link_keys)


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
