"""Keys of encrypted networks, and the SPIs, associations and policies derived from them. Pure.

The managers distribute three keys. Ordered by lamport time, the second one encrypts and all three decrypt, so a
new key is known everywhere before anybody encrypts with it. In Docker's format, which this module
implements, all nodes derive the same associations and do not negotiate; ``esp_link`` has the other.

For each remote tunnel endpoint there is one outbound association and, for each key, one inbound association per
form of the SPI: engines 29.0.0 to 29.2.0 derive it from 4-byte IPv4 addresses, all others from 16-byte ones.

Source: behaviour of Docker's overlay driver; RFC 4106 (key and salt); FNV-1a (RFC 9923) for the SPI.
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
"""Withdrawn keys that still decrypt; if more are withdrawn within GRACE, the oldest are dropped."""

ROTATE_AFTER: Final = 1 << 31
"""Packets in one direction after which the node asks for the next key. At 2^32, senders stop."""

RECREATE_AFTER: Final = 3 << 30
"""Packets after which the node restarts its own sequence numbers, because no key has come."""

_FNV_OFFSET, _FNV_PRIME = 0x811C9DC5, 0x01000193
_MAPPED: Final = bytes(10) + b"\xff\xff"


@functools.lru_cache(maxsize=1 << 16)
def spi(source: IPAddress, destination: IPAddress, tag: int, *, short: bool = False) -> int:
    """Return the SPI of packets between two tunnel endpoints: 32-bit FNV-1a over source, tag, destination.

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
    """The keys of a node at one time.

    Attributes:
        live: at most three, ascending by lamport time.
        retired: withdrawn keys, each with the monotonic time until which it still decrypts.
        former: keys that encrypted before, each with the time until which its outbound association stays:
            a packet that has chosen it may still be on its way to the cipher.
    """

    live: tuple[IpsecKey, ...] = ()
    retired: tuple[tuple[IpsecKey, float], ...] = ()
    former: tuple[tuple[IpsecKey, float], ...] = ()

    @property
    def encrypting(self) -> IpsecKey | None:
        """The second oldest key; the only one if there is one; None without keys."""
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
        """Return the keyring without the keys whose time has passed."""
        return replace(
            self,
            retired=tuple((key, end) for key, end in self.retired if end > now),
            former=tuple((key, end) for key, end in self.former if end > now),
        )


def associations(
    local: IPAddress, remote: IPAddress, ring: IpsecKeyring, public: IPAddress | None = None
) -> Iterator[SecurityAssociation]:
    """Yield the associations between this node and another one.

    Behind 1:1 NAT, packets have the ``local`` address, but both nodes derive SPIs from the ``public`` one.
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
    """Yield the policy that encrypts packets to another node; none without a key."""
    if ring.encrypting is not None:
        number = spi(public or local, remote, ring.encrypting.tag)
        yield IpsecPolicy(local=local, remote=remote, port=port, version=local.version, spi=number)


def block_policy(port: int, version: int) -> IpsecPolicy:
    """Return the policy that drops packets of encrypted networks that no other policy encrypts."""
    return IpsecPolicy(local=None, remote=None, port=port, version=version, spi=None)
