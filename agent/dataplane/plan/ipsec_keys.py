"""The cluster's IPsec keyring, and the associations and policies of Docker's format.

The managers distribute three keys. In order of Lamport time, the second encrypts and all three
decrypt, so every node has a new key before any node encrypts with it. In Docker's format, nodes
derive their associations without a handshake. ``esp_link`` implements ESP in UDP.

Each peer has one outbound association, and one inbound association per key and form of SPI. Docker
29.0.0 to 29.2.0 derive the SPI from 4-byte IPv4 addresses, and all other versions from 16-byte
ones. This module does no I/O.

Source: behaviour of Docker's overlay driver; RFC 4106 (key and salt); FNV-1a (RFC 9923).
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from agent.dataplane.model import MAX_KEYS, IpsecKey
from agent.dataplane.plan.objects import IpsecPolicy, SecurityAssociation
from swarm.errors import InvalidArgumentError
from swarm.util.ip import IPAddress

GRACE: Final = 60.0
"""Seconds for which a withdrawn key still decrypts, because slow nodes still use it."""

MAX_RETIRED: Final = 3
"""Maximum number of withdrawn keys that still decrypt. The oldest are dropped first."""

ROTATE_AFTER: Final = 1 << 31
"""Packet count of an association at which the node requests a new key. Senders stop at 2^32."""

RECREATE_AFTER: Final = 3 << 30
"""Packet count at which an outbound association is recreated if no new key has arrived."""

_FNV_OFFSET: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193
_MAPPED: Final = bytes(10) + b"\xff\xff"


@functools.lru_cache(maxsize=1 << 16)
def spi(source: IPAddress, destination: IPAddress, tag: int, *, short: bool = False) -> int:
    """Return Docker's SPI for one direction: 32-bit FNV-1a of source, tag and destination.

    Args:
        source: address of the sender.
        destination: address of the receiver.
        tag: low 32 bits of the key's lamport time.
        short: whether to hash IPv4 addresses in 4 bytes instead of 16.
    """
    data = _packed(source, short=short) + struct.pack("!I", tag) + _packed(destination, short=short)
    value = _FNV_OFFSET
    for byte in data:
        value = ((value ^ byte) * _FNV_PRIME) & 0xFFFFFFFF
    return value


def _packed(ip: IPAddress, *, short: bool) -> bytes:
    return ip.packed if short or ip.version == 6 else _MAPPED + ip.packed


@dataclass(frozen=True, slots=True, kw_only=True)
class IpsecKeyring:
    """An immutable snapshot of the cluster keys that a node uses for IPsec.

    Attributes:
        live: the current keys, at most three, in order of Lamport time.
        retired: withdrawn keys, each with the monotonic time until which it still decrypts.
        former: keys that used to encrypt, each with the time until which its outbound association
            is kept for packets that are still queued for encryption.
    """

    live: tuple[IpsecKey, ...] = ()
    retired: tuple[tuple[IpsecKey, float], ...] = ()
    former: tuple[tuple[IpsecKey, float], ...] = ()

    @property
    def encrypting(self) -> IpsecKey | None:
        """The key that encrypts: the second oldest, or the only one. None if there are no keys."""
        return self.live[min(1, len(self.live) - 1)] if self.live else None

    @property
    def decrypting(self) -> tuple[IpsecKey, ...]:
        return self.live + tuple(key for key, _ in self.retired)

    def rotated(self, keys: Iterable[IpsecKey], now: float) -> IpsecKeyring:
        """Return the keyring after the managers have distributed new keys.

        Raises:
            InvalidArgumentError: there are too many keys, or two with the same tag.
        """
        live = tuple(sorted(keys, key=lambda key: key.lamport))
        tags = {key.tag for key in live}
        if len(live) > MAX_KEYS:
            raise InvalidArgumentError(
                f"there are {len(live)} IPsec keys; at most {MAX_KEYS} are allowed"
            )
        if len(tags) < len(live):
            raise InvalidArgumentError("two IPsec keys have the same lamport time")
        retired = [(key, now + GRACE) for key in self.live if key.tag not in tags]
        retired += [(key, end) for key, end in self.retired if key.tag not in tags and end > now]
        ring = IpsecKeyring(live=live, retired=tuple(retired[:MAX_RETIRED]))
        former = [] if self.encrypting is None else [(self.encrypting, now + GRACE)]
        former += [(key, end) for key, end in self.former if end > now]
        latest = {key.tag: (key, end) for key, end in reversed(former)}
        if ring.encrypting is not None:
            latest.pop(ring.encrypting.tag, None)
        return replace(ring, former=tuple(latest.values())[-MAX_RETIRED:])

    def expired(self, now: float) -> IpsecKeyring:
        """Return the keyring without the keys whose grace period has ended."""
        return replace(
            self,
            retired=tuple((key, end) for key, end in self.retired if end > now),
            former=tuple((key, end) for key, end in self.former if end > now),
        )


def associations(
    local: IPAddress, remote: IPAddress, ring: IpsecKeyring, public: IPAddress | None = None
) -> Iterator[SecurityAssociation]:
    """Yield the associations between this node and ``remote``, in Docker's format.

    Behind 1:1 NAT, packets have the ``local`` address, but SPIs derive from the ``public`` one.
    """
    public = public or local
    for key in ring.decrypting:
        numbers = {spi(remote, public, key.tag), spi(remote, public, key.tag, short=True)}
        for number in sorted(numbers):
            yield _association(remote, local, key, number, outbound=False)
    encrypting = [] if ring.encrypting is None else [ring.encrypting]
    for key in encrypting + [key for key, _ in ring.former]:
        yield _association(local, remote, key, spi(public, remote, key.tag), outbound=True)


def _association(
    source: IPAddress, destination: IPAddress, key: IpsecKey, number: int, *, outbound: bool
) -> SecurityAssociation:
    return SecurityAssociation(
        source=source,
        destination=destination,
        spi=number,
        key_material=key.key + struct.pack("!I", number),  # the SPI is the salt
        outbound=outbound,
    )


def encrypt_policy(
    local: IPAddress,
    remote: IPAddress,
    port: int,
    ring: IpsecKeyring,
    public: IPAddress | None = None,
) -> Iterator[IpsecPolicy]:
    """Yield the policy that encrypts packets to ``remote`` in Docker's format, given a key."""
    if ring.encrypting is not None:
        number = spi(public or local, remote, ring.encrypting.tag)
        yield IpsecPolicy(local=local, remote=remote, port=port, version=local.version, spi=number)


def block_policy(port: int, version: int) -> IpsecPolicy:
    """Return the policy that blocks encrypted networks' packets unless another encrypts them."""
    return IpsecPolicy(local=None, remote=None, port=port, version=version, spi=None)
