"""Encryption, frames and the keyring."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.gossip.peer import KEYS

from agent.gossip import GossipKey
from agent.gossip.swim import security
from agent.gossip.swim.security import GossipKeyring
from swarm.errors import InvalidArgumentError, WireError

NONCE = bytes(range(12))
ACK = bytes.fromhex("0282a75061796c6f6164c0a55365714e6fccc8")


def keys(*tags: int) -> list[GossipKey]:
    return [GossipKey(lamport=tag, key=bytes((tag,)) * 16) for tag in tags]


@pytest.fixture
def keyring() -> GossipKeyring:
    """Return a keyring that encrypts with the key of the reference vectors."""
    return GossipKeyring(KEYS)


def test_datagram_vector(keyring: GossipKeyring) -> None:
    encrypted = keyring.encrypt(ACK, NONCE)
    assert encrypted.hex() == (
        "01000102030405060708090a0b91ee009e07629b3b2ab6a12f65c60146dcead2edce9885e987a21336b14fc1bb6ef7a8"
    )
    assert keyring.decrypt_untrusted(encrypted) == ACK
    assert len(encrypted) == len(ACK) + security.OVERHEAD


def test_frame_vector(keyring: GossipKeyring) -> None:
    frame = keyring.encrypt_frame(ACK, NONCE)
    assert frame.hex() == (
        "0a0000003001000102030405060708090a0b91ee009e07629b3b2ab6a12f65c60146dcead243b14de1b27565595227e378ca53d897"
    )
    assert security.frame_size_untrusted(frame[:5]) == len(frame) - 5
    assert keyring.decrypt_untrusted(frame[5:], frame[:5]) == ACK
    with pytest.raises(WireError):  # the header is authenticated, too
        keyring.decrypt_untrusted(frame[5:], b"\x0a\x00\x00\x00\x31")


def version_0(keyring: GossipKeyring, padded: bytes) -> bytes:
    return b"\x00" + keyring.encrypt(padded, NONCE)[1:]


@pytest.mark.parametrize("size", [0, 1, 15, 16, 17, 31, 32])
def test_version_0_is_padded(keyring: GossipKeyring, size: int) -> None:
    padding = 16 - size % 16
    encrypted = version_0(keyring, b"x" * size + bytes((padding,)) * padding)
    assert keyring.decrypt_untrusted(encrypted) == b"x" * size


@pytest.mark.parametrize("padded", [b"", b"\x00", b"\x11" * 17, b"\x02", b"\x01\x02"])
def test_wrong_padding_is_rejected(keyring: GossipKeyring, padded: bytes) -> None:
    with pytest.raises(WireError):
        keyring.decrypt_untrusted(version_0(keyring, padded))


@pytest.mark.parametrize(
    "header",
    [b"", b"\x0a\x00", b"\x06\x00\x00\x00\x40", b"\x0a\x00\x00\x00\x1c", b"\x0a\x01\x40\x00\x01"],
)
def test_frame_headers_outside_the_limits_are_rejected(header: bytes) -> None:
    with pytest.raises(WireError):
        security.frame_size_untrusted(header)
    assert security.frame_size_untrusted(b"\x0a\x01\x40\x00\x00") == 20 << 20


@given(st.binary(max_size=200))
def test_random_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(WireError):
        GossipKeyring(keys(1, 2, 3)).decrypt_untrusted(data)


def test_labels_are_rejected(keyring: GossipKeyring) -> None:
    """Memberlist can put a label in front of packets, which Swarm does not use."""
    with pytest.raises(WireError):
        keyring.decrypt_untrusted(b"\xf4\x04blue" + keyring.encrypt(ACK, NONCE))


def test_every_changed_byte_is_detected(keyring: GossipKeyring) -> None:
    encrypted = keyring.encrypt(ACK, NONCE)
    for index in range(len(encrypted)):
        broken = bytearray(encrypted)
        broken[index] ^= 0x01
        with pytest.raises(WireError):
            keyring.decrypt_untrusted(bytes(broken))


@pytest.mark.parametrize("order", list(itertools.permutations((1, 2, 3))))
def test_middle_key_by_lamport_time_encrypts(order: tuple[int, ...]) -> None:
    encrypted = GossipKeyring(keys(*order)).encrypt(ACK, NONCE)
    assert encrypted == GossipKeyring(keys(2, 1, 3)).encrypt(ACK, NONCE)
    assert GossipKeyring(keys(8, 9, 2)).decrypt_untrusted(encrypted) == ACK


@pytest.mark.parametrize(
    "sizes",
    [
        [],
        [(1, 16), (2, 16)],
        [(1, 16), (2, 16), (3, 16), (4, 16)],
        [(1, 16), (2, 15), (3, 16)],
        [(1, 16), (1, 24), (3, 16)],
        [(1, 16), (2, 0), (3, 16)],
    ],
)
def test_invalid_key_sets_change_nothing(sizes: list[tuple[int, int]]) -> None:
    """A set has exactly three different keys of a valid size."""
    wrong = [GossipKey(lamport=tag, key=bytes((tag,)) * size) for tag, size in sizes]
    with pytest.raises(InvalidArgumentError):
        GossipKeyring(wrong)
    keyring = GossipKeyring(keys(1, 2, 3))
    before = keyring.fingerprints()
    with pytest.raises(InvalidArgumentError):
        keyring.replace(wrong)
    assert keyring.fingerprints() == before


def test_same_key_twice_is_rejected() -> None:
    with pytest.raises(InvalidArgumentError):
        GossipKeyring(GossipKey(lamport=tag, key=bytes((tag // 2,)) * 16) for tag in (1, 2, 3))


def test_replacing_a_set_by_itself_is_no_change() -> None:
    assert not GossipKeyring(keys(1, 2, 3)).replace(keys(3, 1, 2))


@pytest.mark.parametrize("missed", [1, 2, 5])
def test_missed_rotations_are_one_step(missed: int) -> None:
    keyring = GossipKeyring(keys(1, 2, 3))
    old = keyring.encrypt(ACK, NONCE)
    current = keys(1 + missed, 2 + missed, 3 + missed)
    assert keyring.replace(current)
    assert keyring.encrypt(ACK, NONCE) == GossipKeyring(current).encrypt(ACK, NONCE)
    assert keyring.decrypt_untrusted(old) == ACK


def test_replaced_keys_are_accepted_until_the_next_change() -> None:
    keyring = GossipKeyring(keys(1, 2, 3))
    encrypted = GossipKeyring(keys(0, 1, 9)).encrypt(ACK, NONCE)
    keyring.replace(keys(2, 3, 4))
    assert keyring.decrypt_untrusted(encrypted) == ACK
    keyring.replace(keys(3, 4, 5))
    with pytest.raises(WireError):
        keyring.decrypt_untrusted(encrypted)


def test_fingerprints_do_not_reveal_keys() -> None:
    key = GossipKey(lamport=1, key=b"A" * 16)
    assert len(key.fingerprint()) == 16
    assert key.fingerprint() not in key.key.hex()
