"""What neighbouring releases must agree on for ESP inside UDP."""

import hmac
from dataclasses import replace
from ipaddress import ip_address

import pytest

from agent.dataplane.model import IpsecKey
from agent.dataplane.plan.esp_handshake import Announcement
from agent.dataplane.plan.esp_keys import derive, key_id
from agent.networks.esp_announcements import decode_untrusted, encode
from swarm.errors import WireError

ONE, TWO = ip_address("192.0.2.1"), ip_address("192.0.2.2")
KEY = IpsecKey(lamport=7, key=bytes(range(16)))


def hkdf(label, salt=b"", shared_secret=b""):
    """The first block of RFC 5869."""
    secret = hmac.digest(salt, KEY.key + shared_secret, "sha256")
    return hmac.digest(secret, b"overswarm esp-in-udp 1 " + label + b"\1", "sha256")


def test_the_derivation_is_fixed():
    nonces = bytes(range(32))
    output = hkdf(b"association" + ONE.packed + TWO.packed, nonces)
    assert derive(KEY, nonces, ONE, TWO) == (int.from_bytes(b"\x80" + output[1:4]), output[4:24])
    assert key_id(KEY) == int.from_bytes(hkdf(b"id")[:4])


def test_the_shared_secret_follows_the_cluster_key():
    nonces = bytes(range(32))
    secret = b"s" * 32
    output = hkdf(b"association" + ONE.packed + TWO.packed, nonces, secret)
    _, material = derive(KEY, nonces, ONE, TWO, secret)
    assert material == output[4:24]


def test_malformed_announcements_are_refused():
    valid = Announcement(
        source=ONE, destination=TWO, from_initiator=True, key_id=1, nonce=bytes(16), spi=0x80000001
    )
    assert decode_untrusted(encode(valid)) == valid
    for body in (
        b"\xff",
        encode(valid)[6:],
        encode(replace(valid, nonce=b"")),
        encode(replace(valid, peer_nonce=bytes(17))),
        encode(replace(valid, public_key=b"short")),
        encode(replace(valid, public_key=bytes(32))),  # a point of small order
    ):
        with pytest.raises(WireError):
            decode_untrusted(body)
