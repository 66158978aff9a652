"""Encrypts data with AES-256-GCM, binding it to the location where it is stored."""

from __future__ import annotations

import secrets
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


class SealError(Exception):
    """Decryption failed because of a wrong key, a wrong storage location or modified data."""


def seal(key: bytes, place: bytes, data: bytes) -> bytes:
    """Encrypt ``data`` for the storage location ``place``, and prepend the nonce.

    The last :data:`TAG_BYTES` bytes are the authentication tag, which identifies the result.
    """
    nonce = secrets.token_bytes(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, data, place)


def unseal(key: bytes, place: bytes, sealed: bytes) -> bytes:
    """Decrypt data that :func:`seal` encrypted for ``place``, or raise SealError."""
    try:
        return AESGCM(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], place)
    except (InvalidTag, ValueError) as error:
        raise SealError from error
