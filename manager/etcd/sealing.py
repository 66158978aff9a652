"""Encrypts data that leaves this manager with AES-256-GCM, bound to the location where it is stored."""

from __future__ import annotations

import secrets
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


class SealError(Exception):
    """The data was sealed with a different key or for a different location, or was modified."""


def seal(key: bytes, place: bytes, data: bytes) -> bytes:
    """Return nonce and encrypted data; the last :data:`TAG_BYTES` identify them."""
    nonce = secrets.token_bytes(NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, data, place)


def unseal(key: bytes, place: bytes, sealed: bytes) -> bytes:
    """Return the data, or raise SealError."""
    try:
        return AESGCM(key).decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], place)
    except (InvalidTag, ValueError) as error:
        raise SealError from error
