"""The wire format and the key derivation of ESP inside UDP."""

import hmac
from ipaddress import ip_address

import pytest

from agent.dataplane.model import IpsecKey
from agent.dataplane.plan.esp_messages import Kind, Message, decode_untrusted, key_material
from swarm.errors import WireError

ONE, TWO = ip_address("192.0.2.1"), ip_address("192.0.2.2")
KEY = IpsecKey(lamport=7, key=bytes(range(16)))
GRANT = Message(Kind.GRANT, KEY, 0x80010203, b"n" * 16, b"c" * 16)


def hkdf(label, salt=b""):
    """The first block of RFC 5869."""
    secret = hmac.digest(salt, KEY.key, "sha256")
    return hmac.digest(secret, b"overswarm esp-in-udp 1 " + label + b"\1", "sha256")


def test_the_format_is_fixed():
    ends, spi, nonces = ONE.packed + TWO.packed, b"\x80\1\2\3", GRANT.nonce + GRANT.challenge
    body = b"\0\0\0\0\3\0\0\0" + hkdf(b"id")[:4] + spi + nonces
    data = body + hmac.digest(hkdf(b"message" + ends), body, "sha256")
    assert GRANT.encode(ONE, TWO) == data
    assert decode_untrusted(data, ONE, TWO, [KEY]) == GRANT
    assert key_material(GRANT, ONE, TWO) == hkdf(b"association" + ends + spi, nonces)[:20]


def test_only_authentic_messages_are_accepted():
    data = GRANT.encode(ONE, TWO)
    for wrong in (
        *(data[:i] + bytes([byte ^ 1]) + data[i + 1 :] for i, byte in enumerate(data)),
        *(b"", data[:-1], data + b"\0"),
        GRANT.encode(TWO, ONE),
        Message(Kind.INVITE, IpsecKey(lamport=7, key=bytes(16))).encode(ONE, TWO),
        Message(9, KEY).encode(ONE, TWO),
    ):
        with pytest.raises(WireError):
            decode_untrusted(wrong, ONE, TWO, [KEY])
