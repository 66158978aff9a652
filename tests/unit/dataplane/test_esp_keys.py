"""What neighbouring releases must agree on for ESP inside UDP."""

import hmac
from dataclasses import replace
from ipaddress import ip_address

import pytest

from agent.dataplane.model import IpsecKey
from agent.dataplane.plan.esp_keys import derive, key_id
from agent.dataplane.plan.esp_link import Announcement
from agent.networks.esp_announcements import decode_untrusted, encode
from swarm.errors import WireError

ONE, TWO = ip_address("192.0.2.1"), ip_address("192.0.2.2")
KEY = IpsecKey(lamport=7, key=bytes(range(16)))


def hkdf(label, salt=b""):
    """The first block of RFC 5869."""
    secret = hmac.digest(salt, KEY.key, "sha256")
    return hmac.digest(secret, b"overswarm esp-in-udp 1 " + label + b"\1", "sha256")


def test_the_derivation_is_fixed():
    values = bytes(range(32))
    output = hkdf(b"association" + ONE.packed + TWO.packed, values)
    assert derive(KEY, values, ONE, TWO) == (int.from_bytes(b"\x80" + output[1:4]), output[4:24])
    assert key_id(KEY) == int.from_bytes(hkdf(b"id")[:4])


def test_malformed_announcements_are_refused():
    valid = Announcement(
        source=ONE, destination=TWO, outbound=True, key_id=1, value=bytes(16), spi=0x80000001
    )
    assert decode_untrusted(encode(valid)) == valid
    for body in (
        b"\xff",
        encode(valid)[6:],
        encode(replace(valid, value=b"")),
        encode(replace(valid, peer_value=bytes(17))),
    ):
        with pytest.raises(WireError):
            decode_untrusted(body)
