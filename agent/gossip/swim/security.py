"""Encryption of gossip with AES-GCM, and the cluster's keys.

An encrypted body is version (1 byte), nonce (12), ciphertext, tag (16). Version 1 is the only one
sent; version 0 pads the plain text as PKCS7 does. On a stream, a frame header goes ahead of the
body: the byte 10 and the body's length (u32, big endian). The header is authenticated with the
body.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from swarm.errors import InvalidArgumentError, WireError

KEYS_PER_SET: Final = 3
KEY_SIZES: Final = (16, 24, 32)  # Valid key sizes, in bytes. Swarm uses 16.
NONCE_SIZE: Final = 12
TAG_SIZE: Final = 16
OVERHEAD: Final = 1 + NONCE_SIZE + TAG_SIZE  # Bytes added by version 1 of the encryption format.
FRAME_HEADER_SIZE: Final = 5
MAX_FRAME: Final = 20 << 20  # Maximum bytes of an encrypted body. Docker has the same limit.
_ENCRYPTED = 10
_BLOCK = 16
_FRAME_HEADER = struct.Struct(">BI")


class DecryptionError(WireError):
    """A gossip message cannot be decrypted with any of the cluster's keys."""


@dataclass(slots=True, kw_only=True, frozen=True, order=True)
class GossipKey:
    """A gossip encryption key from the managers. ``lamport`` increases with each new key."""

    lamport: int
    key: bytes

    def fingerprint(self) -> str:
        """Return 16 hex digits that identify the key without revealing it."""
        return hashlib.sha256(b"gossip-key:" + self.key).hexdigest()[:16]


class GossipKeyring:
    """The cluster's three current gossip keys, plus the most recently retired ones.

    Every 12 hours managers drop the oldest key and add a new one. The middle key encrypts, so a
    node that is one rotation behind or ahead still understands everybody. Replaced keys are
    accepted until the next change, for nodes that missed more than one rotation.
    """

    def __init__(self, keys: Iterable[GossipKey]) -> None:
        self._keys = _validated(keys)
        self._ciphers = self._make_ciphers(())

    def replace(self, keys: Iterable[GossipKey]) -> bool:
        """Install a new set of keys. Return False if it equals the current set.

        Raises:
            InvalidArgumentError: not exactly three distinct keys of a valid size; nothing changed.
        """
        keys = _validated(keys)
        if keys == self._keys:
            return False
        current = {key.key for key in keys}
        replaced = [key for key in self._keys if key.key not in current]
        self._keys = keys
        self._ciphers = self._make_ciphers(replaced)
        return True

    def fingerprints(self) -> tuple[str, ...]:
        """Return the fingerprints of the previous, the current and the next key."""
        return tuple(key.fingerprint() for key in self._keys)

    def _make_ciphers(self, replaced: Iterable[GossipKey]) -> tuple[AESGCM, ...]:
        oldest, middle, newest = self._keys
        return tuple(AESGCM(key.key) for key in (middle, newest, oldest, *replaced))

    def encrypt(self, plain: bytes, nonce: bytes, header: bytes = b"") -> bytes:
        """Encrypt a message with the primary key.

        ``header`` is authenticated as associated data.
        """
        return b"\x01" + nonce + self._ciphers[0].encrypt(nonce, plain, header or None)

    def decrypt_untrusted(self, body: bytes, header: bytes = b"") -> bytes:
        """Return the plain text of an encrypted body.

        Raises:
            DecryptionError: the body is malformed, or no key decrypts it.
        """
        if len(body) < OVERHEAD or body[0] > 1:
            raise DecryptionError("message is not encrypted")
        is_padded = body[0] == 0  # The first byte is the format version.
        nonce = body[1 : 1 + NONCE_SIZE]
        encrypted = body[1 + NONCE_SIZE :]
        for cipher in self._ciphers:
            try:
                plain = cipher.decrypt(nonce, encrypted, header or None)
            except InvalidTag:
                continue
            return _unpad_untrusted(plain) if is_padded else plain
        raise DecryptionError("no current key decrypts this message")

    def encrypt_frame(self, plain: bytes, nonce: bytes) -> bytes:
        """Encrypt a message and add the frame header for a TCP stream."""
        header = _FRAME_HEADER.pack(_ENCRYPTED, len(plain) + OVERHEAD)
        return header + self.encrypt(plain, nonce, header)


def frame_size_untrusted(header: bytes) -> int:
    """Return how many bytes follow the header of a frame.

    Raises:
        DecryptionError: not an encrypted frame, or larger than any engine accepts.
    """
    if len(header) != FRAME_HEADER_SIZE:
        raise DecryptionError("frame header is truncated")
    kind, size = _FRAME_HEADER.unpack(header)
    if kind != _ENCRYPTED:
        raise DecryptionError("stream is not encrypted")
    if not OVERHEAD <= size <= MAX_FRAME:
        raise DecryptionError(f"frame of {size} bytes is outside the limits")
    return int(size)


def _unpad_untrusted(plain: bytes) -> bytes:
    size = plain[-1] if plain else 0
    if not 1 <= size <= _BLOCK or plain[-size:] != bytes((size,)) * size:
        raise DecryptionError("padding is malformed")
    return plain[:-size]


def _validated(keys: Iterable[GossipKey]) -> tuple[GossipKey, GossipKey, GossipKey]:
    """Validate a set of gossip keys and return it sorted by Lamport time."""
    ordered = sorted(keys)
    if len(ordered) != KEYS_PER_SET:
        raise InvalidArgumentError(f"a gossip key set has {KEYS_PER_SET} keys, not {len(ordered)}")
    distinct_times = {key.lamport for key in ordered}
    distinct_keys = {key.key for key in ordered}
    if len(distinct_times) != KEYS_PER_SET or len(distinct_keys) != KEYS_PER_SET:
        raise InvalidArgumentError("a gossip key set holds the same key or Lamport time twice")
    if any(len(key.key) not in KEY_SIZES for key in ordered):
        raise InvalidArgumentError("a gossip key must be 16, 24 or 32 bytes long")
    oldest, middle, newest = ordered
    return oldest, middle, newest
