"""The messages in which two nodes exchange nonces, and the keys derived from those. Pure.

Other releases read these messages, so the layout and the labels must not change.

Source: RFC 3948 (the non-ESP marker), RFC 5869 (HKDF), RFC 4106 (key and salt).
"""

from __future__ import annotations

import enum
import functools
import hmac
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.dataplane.model import IpsecKey
from swarm.errors import WireError
from swarm.ip import IPAddress

NONCE_SIZE: Final = 16

_BODY: Final = struct.Struct("!4xB3xII16s16s")  # the zeros make it neither ESP nor VXLAN
_TAG_SIZE: Final = 32
_KEY_AND_SALT_SIZE: Final = 20
SIZE: Final = _BODY.size + _TAG_SIZE


class Kind(enum.IntEnum):
    """The node that encrypts sends requests; the one that decrypts sends all others."""

    REQUEST = 1
    """Names the SPI in use, if any, and asks for an association under the message's key."""
    RETRY = 2
    """The request did not quote the current challenge."""
    GRANT = 3
    """A new association is ready to decrypt."""
    CONFIRM = 4
    """The association in use is the right one."""
    INVITE = 5
    """Asks for a request."""


@dataclass(frozen=True, slots=True)
class Message:
    """A message about one direction of a link.

    Attributes:
        key: the cluster key that authenticates it.
        nonce: chosen by the node that encrypts.
        challenge: chosen by the node that decrypts.
    """

    kind: Kind
    key: IpsecKey
    spi: int = 0
    nonce: bytes = bytes(NONCE_SIZE)
    challenge: bytes = bytes(NONCE_SIZE)

    def encode(self, source: IPAddress, destination: IPAddress) -> bytes:
        body = _BODY.pack(self.kind, key_id(self.key), self.spi, self.nonce, self.challenge)
        return body + _tag(self.key, source, destination, body)


def decode_untrusted(
    data: bytes, source: IPAddress, destination: IPAddress, keys: Iterable[IpsecKey]
) -> Message:
    """Return a message; raise WireError unless one of the keys authenticates it."""
    if len(data) != SIZE:
        raise WireError(f"a key exchange message has {len(data)} bytes instead of {SIZE}")
    body, tag = data[: _BODY.size], data[_BODY.size :]
    kind, id_, spi, nonce, challenge = _BODY.unpack(body)
    for key in keys:
        if key_id(key) == id_ and hmac.compare_digest(tag, _tag(key, source, destination, body)):
            if kind not in tuple(Kind):
                raise WireError(f"a key exchange message has the unknown type {kind}")
            return Message(Kind(kind), key, spi, nonce, challenge)
    raise WireError("no cluster key authenticates a key exchange message")


@functools.lru_cache(maxsize=16)
def key_id(key: IpsecKey) -> int:
    """Return a public, non-zero name for a cluster key. Lamport times recur in other clusters."""
    return int.from_bytes(_derive(key, b"id", 4), "big") or 1


def key_material(grant: Message, source: IPAddress, destination: IPAddress) -> bytes:
    """Return the AES key and the salt for packets between two advertised addresses."""
    label = b"association" + source.packed + destination.packed + grant.spi.to_bytes(4, "big")
    return _derive(grant.key, label, _KEY_AND_SALT_SIZE, salt=grant.nonce + grant.challenge)


def _tag(key: IpsecKey, source: IPAddress, destination: IPAddress, body: bytes) -> bytes:
    secret = _derive(key, b"message" + source.packed + destination.packed, _TAG_SIZE)
    return hmac.digest(secret, body, "sha256")


def _derive(key: IpsecKey, label: bytes, size: int, salt: bytes | None = None) -> bytes:
    return HKDF(SHA256(), size, salt, b"overswarm esp-in-udp 1 " + label).derive(key.key)
