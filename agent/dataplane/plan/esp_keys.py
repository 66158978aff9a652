"""Derives the keys and SPIs of ESP inside UDP. Pure.

Other releases derive the same ones, so nothing here may change.

Source: RFC 5869 (HKDF), RFC 4106 (key and salt).
"""

from __future__ import annotations

import functools
from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.dataplane.model import IpsecKey
from swarm.util.ip import IPAddress

VALUE_SIZE: Final = 16
"""Random bytes that each side contributes."""

FIRST_SPI, SPIS = 0x80 << 24, 1 << 24
"""The first byte takes the place of VXLAN's flags, and lacks the I flag of every VXLAN packet."""

_KEY_AND_SALT_SIZE: Final = 20


@functools.lru_cache(maxsize=16)
def key_id(key: IpsecKey) -> int:
    """Return a public, non-zero name for a cluster key. Lamport times recur in other clusters."""
    return int.from_bytes(_hkdf(key, b"id", 4), "big") or 1


def derive(
    key: IpsecKey, values: bytes, source: IPAddress, destination: IPAddress
) -> tuple[int, bytes]:
    """Return an SPI, and the AES key with its salt; ``values`` begins with the sender's."""
    label = b"association" + source.packed + destination.packed
    output = _hkdf(key, label, 4 + _KEY_AND_SALT_SIZE, salt=values)
    return FIRST_SPI + int.from_bytes(output[:4], "big") % SPIS, output[4:]


def _hkdf(key: IpsecKey, label: bytes, size: int, salt: bytes | None = None) -> bytes:
    return HKDF(SHA256(), size, salt, b"overswarm esp-in-udp 1 " + label).derive(key.key)
