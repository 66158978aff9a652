"""The handshake that negotiates the IPsec association for one direction of a link.

The node that encrypts is the initiator, and the node that decrypts is the responder. Gossip
carries and authenticates their announcements. Below, an announcement is written as (own nonce,
echoed nonce, installed SPI)::

    initiator                                     responder
    REQUESTING      (i1, -, -)    ->              WAITING
                             <-   (r1, i1, -)
                    (i2, r1, -)   ->              installs the association
    installs it too          <-   (r2, i2, SPI)   OFFERED
    CONFIRMING      (i3, r2, SPI) ->              ESTABLISHED
    ESTABLISHED              <-   (r3, i3, SPI)

The nonces i2 and r2 each come with an ephemeral X25519 public key. The association derives from
both nonces, the X25519 secret and a cluster key.

A side changes its associations only for an announcement that echoes its current nonce, and then
replaces that nonce. A replay therefore installs nothing, and no key is installed twice. Nothing is
stored: a restarted agent finds its associations in the kernel and has the peer confirm them.

This module does no I/O. See ``docs/decisions/0013-esp-in-udp.md``.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Container
from dataclasses import dataclass, replace
from typing import NamedTuple

from agent.dataplane.model import DataplaneSettings, IpsecKey
from agent.dataplane.plan.esp_keys import NONCE_SIZE, EphemeralKey, derive, key_id
from agent.dataplane.plan.objects import Key, SecurityAssociation
from swarm.util.ip import IPAddress


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """A handshake message, which describes its sender's state for one direction of a link.

    Attributes:
        source, destination: the advertised tunnel addresses of the sender and its peer.
        from_initiator: whether the message concerns the direction that the sender encrypts.
        key_id: the cluster key that the association should derive from.
        nonce: the sender's nonce, which is used for at most one association.
        peer_nonce: the latest nonce received from the peer, if any.
        spi: the association that the sender has installed, or 0.
        public_key: the ephemeral X25519 key that belongs to ``nonce``. A challenge has none.
        can_wait: the sender still uses Docker's format, so the peer may probe the path first.
    """

    source: IPAddress
    destination: IPAddress
    from_initiator: bool
    key_id: int
    nonce: bytes
    peer_nonce: bytes = b""
    spi: int = 0
    public_key: bytes = b""
    can_wait: bool = False


class Reaction(NamedTuple):
    """The result of handling an announcement.

    Attributes:
        reply: the announcement to send once the kernel is up to date.
        association: a new association to install, exactly once. It holds the only copy of its key.
    """

    reply: Announcement | None = None
    association: SecurityAssociation | None = None


class InitiatorState(enum.Enum):
    """The progress of the handshake on the node that encrypts."""

    REQUESTING = enum.auto()
    """No association for the current cluster key is installed."""
    CONFIRMING = enum.auto()
    """The association is in use, but the responder has yet to confirm that it has it."""
    ESTABLISHED = enum.auto()
    """The responder has confirmed the association in use."""


class ResponderState(enum.Enum):
    """The progress of the handshake on the node that decrypts."""

    WAITING = enum.auto()
    """No association is installed."""
    OFFERED = enum.auto()
    """An association is installed, but the initiator has yet to report using it."""
    ESTABLISHED = enum.auto()
    """The initiator has reported which of the installed associations it uses."""


class _Role:
    """The state that both sides of a handshake keep.

    Attributes:
        associations: the installed associations by SPI, without their keys.
        spi: the SPI of the association in use, or 0 if that is unknown.
        nonce: the nonce that the peer must echo.
    """

    def __init__(
        self, settings: DataplaneSettings, peer: IPAddress, entropy: Callable[[int], bytes]
    ) -> None:
        self._settings = settings
        self._peer = peer
        self._entropy = entropy
        self.associations: dict[int, SecurityAssociation] = {}
        self.spi = 0
        self.nonce = entropy(NONCE_SIZE)

    def keep_only(self, spi: int) -> None:
        """Forget all associations except the one with this SPI."""
        for other in self.associations.keys() - {spi}:
            del self.associations[other]

    def _derive(
        self, key: IpsecKey, nonces: bytes, secret: bytes, *, outbound: bool
    ) -> SecurityAssociation:
        # Behind 1:1 NAT, packets have the local address, but keys derive from the advertised one.
        local = self._settings.source
        advertised = self._settings.vtep
        if outbound:
            spi, material = derive(key, nonces, advertised, self._peer, secret)
        else:
            spi, material = derive(key, nonces, self._peer, advertised, secret)
        return SecurityAssociation(
            source=local if outbound else self._peer,
            destination=self._peer if outbound else local,
            spi=spi,
            key_material=material,
            outbound=outbound,
            udp_port=self._settings.port,
            key_id=key_id(key),
        )


class Initiator(_Role):
    """Negotiates the association with which this node encrypts packets to one peer."""

    def __init__(
        self, settings: DataplaneSettings, peer: IPAddress, entropy: Callable[[int], bytes]
    ) -> None:
        super().__init__(settings, peer, entropy)
        self._ephemeral = EphemeralKey(entropy)
        self._peer_nonce = b""
        self._is_confirmed = False

    def state(self, key: IpsecKey) -> InitiatorState:
        """Return the state of the handshake for the given cluster key."""
        current = self.associations.get(self.spi)
        if current is None or current.key_id != key_id(key):
            return InitiatorState.REQUESTING
        if not self._is_confirmed:
            return InitiatorState.CONFIRMING
        return InitiatorState.ESTABLISHED

    def request(self, key: IpsecKey | None) -> Announcement | None:
        """Return the next announcement, or None if the handshake is complete or has no key."""
        if key is None or self.state(key) is InitiatorState.ESTABLISHED:
            return None
        return Announcement(
            source=self._settings.vtep,
            destination=self._peer,
            from_initiator=True,
            key_id=key_id(key),
            nonce=self.nonce,
            peer_nonce=self._peer_nonce,
            spi=self.spi if self.spi in self.associations else 0,
            public_key=self._ephemeral.public,
        )

    def require_confirmation(self) -> None:
        """Leave the established state, because the responder may have lost the association."""
        self._is_confirmed = False

    def handle_reply(
        self, reply: Announcement, key: IpsecKey, existing: Container[Key]
    ) -> SecurityAssociation | None:
        """Handle a reply that echoes the current nonce, and return any association to install."""
        candidate = None
        if reply.public_key:
            secret = self._ephemeral.shared_secret(reply.public_key)
            candidate = self._derive(key, self.nonce + reply.nonce, secret, outbound=True)
        self.nonce = self._entropy(NONCE_SIZE)
        self._ephemeral = EphemeralKey(self._entropy)
        self._peer_nonce = reply.nonce

        if candidate is None or reply.spi != candidate.spi:  # The reply is no offer.
            self._is_confirmed = reply.spi == self.spi
            return None
        self._is_confirmed = False
        if candidate.key in existing:
            return None  # the SPI is taken, and the next round derives another
        self.keep_only(self.spi)
        self.associations[candidate.spi] = replace(candidate, key_material=None)
        self.spi = candidate.spi
        return candidate


class Responder(_Role):
    """Negotiates the association with which this node decrypts packets from one peer."""

    @property
    def state(self) -> ResponderState:
        if not self.associations:
            return ResponderState.WAITING
        if self.spi not in self.associations:
            return ResponderState.OFFERED
        return ResponderState.ESTABLISHED

    def challenge(self, key: IpsecKey, peer_nonce: bytes = b"") -> Announcement:
        """Return an announcement with the nonce that the initiator must echo.

        Without ``peer_nonce``, it prompts the initiator to start a handshake.
        """
        return Announcement(
            source=self._settings.vtep,
            destination=self._peer,
            from_initiator=False,
            key_id=key_id(key),
            nonce=self.nonce,
            peer_nonce=peer_nonce,
        )

    def handle_request(
        self, request: Announcement, key: IpsecKey, existing: Container[Key]
    ) -> Reaction:
        """Confirm or offer an association, for a request that echoes the current nonce."""
        self.nonce = self._entropy(NONCE_SIZE)
        ephemeral = EphemeralKey(self._entropy)
        secret = ephemeral.shared_secret(request.public_key)
        candidate = self._derive(key, request.nonce + self.nonce, secret, outbound=False)
        reply = replace(self.challenge(key, request.nonce), public_key=ephemeral.public)

        # The initiator tells an offer from a confirmation by the SPI, so the two must differ.
        if candidate.spi == request.spi or candidate.key in existing:
            return Reaction(reply)  # the next round derives another SPI
        current = self.associations.get(request.spi)
        if current is not None and current.key_id == request.key_id:
            self.spi = request.spi
            return Reaction(replace(reply, spi=current.spi))
        self.keep_only(request.spi)  # the initiator has discarded the nonces of earlier offers
        self.associations[candidate.spi] = replace(candidate, key_material=None)
        self.spi = 0
        return Reaction(replace(reply, spi=candidate.spi), candidate)
