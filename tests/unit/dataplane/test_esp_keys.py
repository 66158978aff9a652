"""What neighbouring releases must agree on for ESP inside UDP."""

import hmac
import os
from dataclasses import replace
from ipaddress import ip_address

import pytest

from agent.dataplane.model import IpsecKey
from agent.dataplane.plan.esp_handshake import Announcement, Initiator
from agent.dataplane.plan.esp_keys import EphemeralKey, derive, key_id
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
    secret = b"s" * 32
    output = hkdf(b"association" + ONE.packed + TWO.packed, nonces, secret)
    spi = int.from_bytes(b"\x80" + output[1:4])
    assert derive(KEY, nonces, ONE, TWO, secret) == (spi, output[4:24])
    assert key_id(KEY) == int.from_bytes(hkdf(b"id")[:4])


def test_malformed_announcements_are_refused():
    valid = Announcement(
        source=ONE,
        destination=TWO,
        from_initiator=True,
        key_id=1,
        nonce=bytes(16),
        spi=0x80000001,
        public_key=EphemeralKey(os.urandom).public,
    )
    assert decode_untrusted(encode(valid)) == valid
    for body in (
        b"\xff",
        encode(valid)[6:],
        encode(replace(valid, nonce=b"")),
        encode(replace(valid, peer_nonce=bytes(17))),
        encode(replace(valid, public_key=b"")),
        encode(replace(valid, public_key=b"short")),
        encode(replace(valid, public_key=bytes(32))),  # a point of small order
    ):
        with pytest.raises(WireError):
            decode_untrusted(body)


def test_an_offer_without_a_public_key_installs_nothing(settings):
    initiator = Initiator(settings, TWO, os.urandom)
    spi, _ = derive(KEY, initiator.nonce + bytes(16), settings.vtep, TWO, b"")
    offer = Announcement(
        source=TWO,
        destination=settings.vtep,
        from_initiator=False,
        key_id=key_id(KEY),
        nonce=bytes(16),
        peer_nonce=initiator.nonce,
        spi=spi,
    )
    assert initiator.handle_reply(decode_untrusted(encode(offer)), KEY, ()) is None
    assert not initiator.associations
