"""Derives the keys and SPIs of ESP in UDP. This module does no I/O.

The derivation is part of the protocol between releases and must not change.

Source: RFC 5869 (HKDF), RFC 4106 (key and salt), RFC 7748 (X25519).
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.dataplane.model import IpsecKey
from swarm.util.ip import IPAddress

NONCE_SIZE: Final = 16
"""Size in bytes of the nonce that each side of a handshake contributes."""

FIRST_SPI: Final = 0x80 << 24
"""Lowest SPI. Its first byte is in the place of VXLAN's flags, and lacks their I flag."""
SPIS: Final = 1 << 24
"""Number of possible SPIs."""

_SPI_SIZE: Final = 4
_KEY_AND_SALT_SIZE: Final = 20
_X25519_KEY_SIZE: Final = 32


class EphemeralKey:
    """An X25519 key pair for a single handshake. ``entropy`` returns random bytes."""

    def __init__(self, entropy: Callable[[int], bytes]) -> None:
        self._private = X25519PrivateKey.from_private_bytes(entropy(_X25519_KEY_SIZE))
        self.public = self._private.public_key().public_bytes_raw()

    def shared_secret(self, peer_public_key: bytes) -> bytes:
        """Return the secret shared with the peer. Raise ValueError if its key is invalid."""
        return self._private.exchange(X25519PublicKey.from_public_bytes(peer_public_key))


def is_public_key(data: bytes) -> bool:
    """Return whether ``data`` is an X25519 public key, other than a point of small order."""
    any_private_key = X25519PrivateKey.from_private_bytes(bytes(_X25519_KEY_SIZE))
    try:
        any_private_key.exchange(X25519PublicKey.from_public_bytes(data))
    except ValueError:
        return False
    return True


@functools.lru_cache(maxsize=16)
def key_id(key: IpsecKey) -> int:
    """Return a public, non-zero ID for a cluster key.

    The key's Lamport time is unsuitable, because other clusters use the same times.
    """
    return int.from_bytes(_hkdf(key.key, b"id", 4), "big") or 1


def derive(
    key: IpsecKey,
    nonces: bytes,
    source: IPAddress,
    destination: IPAddress,
    shared_secret: bytes,
) -> tuple[int, bytes]:
    """Return the SPI of an association, and its AES key followed by the salt.

    Args:
        key: the cluster key.
        nonces: the initiator's nonce followed by the responder's.
        source: the initiator's advertised tunnel address.
        destination: the responder's advertised tunnel address.
        shared_secret: the result of the X25519 exchange, which provides forward secrecy.
    """
    label = b"association" + source.packed + destination.packed
    output = _hkdf(key.key + shared_secret, label, _SPI_SIZE + _KEY_AND_SALT_SIZE, salt=nonces)
    spi = FIRST_SPI + int.from_bytes(output[:_SPI_SIZE], "big") % SPIS
    return spi, output[_SPI_SIZE:]


def _hkdf(secret: bytes, label: bytes, size: int, salt: bytes | None = None) -> bytes:
    return HKDF(SHA256(), size, salt, b"overswarm esp-in-udp 1 " + label).derive(secret)
