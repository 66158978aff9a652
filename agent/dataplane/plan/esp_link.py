"""Agrees with one other node on the associations for ESP inside UDP. Pure.

Each direction is negotiated separately, by the node that encrypts::

    REQUEST(n1)          ->
                         <-  RETRY(n1, c1)
    REQUEST(n2, c1)      ->                      creates the inbound association
                         <-  GRANT(n2, c2, SPI)
    REQUEST(n3, c2, SPI) ->                      (sent after creating the outbound one)
                         <-  CONFIRM(n3, c3)     older associations expire

A side acts only on a message that quotes its current nonce, and then replaces that nonce. A node
that is unsure whether it can decrypt sends INVITE. Nothing is stored: a restarted agent finds the
associations in the kernel, and has them confirmed.

See ``docs/decisions/0013-esp-in-udp.md``.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from agent.dataplane.model import DataplaneSettings
from agent.dataplane.plan import ipsec_keys
from agent.dataplane.plan.esp_messages import NONCE_SIZE, Kind, Message, key_id, key_material
from agent.dataplane.plan.ipsec_keys import IpsecKeyring
from agent.dataplane.plan.objects import IpsecPolicy, KernelObject, Key, SecurityAssociation
from swarm.ip import IPAddress

RETRY_PAUSE: Final = (0.25, 2.0)
"""First and longest pause before an unanswered message is repeated, in seconds."""
LINGER: Final = 2.0
"""Seconds for which a replaced association stays, for packets in flight."""

_SPI_PREFIX: Final = b"\x80"
"""In the place of VXLAN's flags. It lacks the I flag, which every VXLAN packet has."""


class Format(enum.StrEnum):
    """How this node encrypts packets to another one."""

    UDP = "esp-in-udp"
    DOCKER = "esp"
    PENDING = "pending"
    """There is no association yet, so nothing is sent."""
    UPGRADING = "upgrading"
    """Docker's format, until the first exchange succeeds."""


class Reaction(NamedTuple):
    """What to do about a message: create an association, apply the link's objects, then reply.

    Attributes:
        association: has the only copy of its key, and must not be created twice.
    """

    reply: Message | None = None
    association: SecurityAssociation | None = None


class Link:
    """This node's side of both directions.

    Args:
        settings: the node's settings.
        peer: the other node's tunnel address.
        existing: the kernel's associations and policy for that node.
        entropy: returns random bytes.

    Attributes:
        due: the monotonic time at which to call :meth:`poll`.
    """

    def __init__(
        self,
        settings: DataplaneSettings,
        peer: IPAddress,
        existing: Iterable[KernelObject],
        entropy: Callable[[int], bytes],
    ) -> None:
        self._settings, self._peer, self._entropy = settings, peer, entropy
        self._outbound: dict[int, SecurityAssociation] = {}  # by SPI, and without their keys
        self._inbound: dict[int, SecurityAssociation] = {}
        self._sending = self._receiving = 0  # the SPIs in use, as far as this node knows
        self._accepts_docker = False
        for item in existing:
            if isinstance(item, IpsecPolicy):
                self._sending = item.spi or 0
            elif isinstance(item, SecurityAssociation) and item.udp_port == settings.port:
                (self._outbound if item.outbound else self._inbound)[item.spi] = item
            elif isinstance(item, SecurityAssociation) and item.key_material != b"":
                self._accepts_docker |= not item.udp_port
        self._sends_docker = self._accepts_docker and not self._outbound
        self._nonce, self._challenge = entropy(NONCE_SIZE), entropy(NONCE_SIZE)
        self._peer_challenge = bytes(NONCE_SIZE)
        self._is_confirmed = False
        self._pause = RETRY_PAUSE[0]
        self.due = 0.0

    @property
    def format(self) -> Format:
        if self._sending in self._outbound:
            return Format.UDP
        return Format.UPGRADING if self._sends_docker else Format.PENDING

    def objects(self, ring: IpsecKeyring) -> Iterator[KernelObject]:
        """Yield what the kernel should have."""
        settings, peer = self._settings, self._peer
        local, port = settings.source, settings.port
        yield from self._inbound.values()
        yield from self._outbound.values()
        if self._accepts_docker:
            yield from ipsec_keys.associations(local, peer, ring, settings.vtep)
        if self.format is Format.UPGRADING:
            yield from ipsec_keys.encrypt_policy(local, peer, port, ring, settings.vtep)
        elif self.format is Format.UDP:
            yield IpsecPolicy(
                local=local, remote=peer, port=port, version=peer.version, spi=self._sending
            )

    def follow(self, ring: IpsecKeyring, existing: Container[Key]) -> None:
        """Forget the associations that the kernel has lost, or whose cluster key has expired."""
        valid = set(map(key_id, ring.decrypting))
        for associations in (self._inbound, self._outbound):
            for spi, association in tuple(associations.items()):
                if association.key_id not in valid or association.key not in existing:
                    del associations[spi]
        if self._unanswered(ring):
            self.due = 0.0

    def poll(self, ring: IpsecKeyring, now: float) -> list[Message]:
        """Return the messages to send. If there are none, drop what has been replaced."""
        if messages := self._unanswered(ring):
            self.due, self._pause = now + self._pause, min(2 * self._pause, RETRY_PAUSE[1])
            return messages
        self.due = math.inf
        if ring.encrypting is not None:
            _keep_only(self._outbound, self._sending)
            _keep_only(self._inbound, self._receiving)
            self._accepts_docker = False
        return []

    def receive(
        self, message: Message, ring: IpsecKeyring, now: float, existing: Container[Key]
    ) -> Reaction:
        """Handle an authentic message, which may be a recording."""
        if message.kind is Kind.INVITE:
            self._is_confirmed = False
            self.due = min(self.due, now + RETRY_PAUSE[0])
            return Reaction(self._request(ring))
        if message.kind is Kind.REQUEST:
            if message.challenge != self._challenge:
                return Reaction(replace(message, kind=Kind.RETRY, challenge=self._challenge))
            reaction = self._answer(message, existing)
        elif message.nonce == self._nonce:
            reaction = self._accept(message, ring, existing)
        else:
            return Reaction()
        self._pause = RETRY_PAUSE[0]
        self.due = now + (self._pause if self._unanswered(ring) else LINGER)
        return reaction

    def _unanswered(self, ring: IpsecKeyring) -> list[Message]:
        messages = [request] if (request := self._request(ring)) else []
        if self._receiving not in self._inbound and ring.encrypting is not None:
            messages.append(Message(Kind.INVITE, ring.encrypting))
        return messages

    # --- the direction that this node encrypts -------------------------------------------------

    def _request(self, ring: IpsecKeyring) -> Message | None:
        key, current = ring.encrypting, self._outbound.get(self._sending)
        if key is None or (self._is_confirmed and current and current.key_id == key_id(key)):
            return None
        spi = current.spi if current else 0
        return Message(Kind.REQUEST, key, spi, self._nonce, self._peer_challenge)

    def _accept(self, reply: Message, ring: IpsecKeyring, existing: Container[Key]) -> Reaction:
        self._nonce, self._peer_challenge = self._entropy(NONCE_SIZE), reply.challenge
        self._is_confirmed = reply.kind is Kind.CONFIRM
        if reply.kind is Kind.GRANT:
            association = self._association(reply, outbound=True)
            if association.key not in existing:
                _keep_only(self._outbound, self._sending)
                self._outbound[reply.spi] = replace(association, key_material=None)
                self._sending, self._sends_docker = reply.spi, False
                return Reaction(self._request(ring), association)
        return Reaction(self._request(ring))

    # --- the direction that this node decrypts -------------------------------------------------

    def _answer(self, request: Message, existing: Container[Key]) -> Reaction:
        self._challenge = self._entropy(NONCE_SIZE)
        reply = replace(request, challenge=self._challenge)
        current = self._inbound.get(request.spi)
        if current is not None and current.key_id == key_id(request.key):
            self._receiving = request.spi
            return Reaction(replace(reply, kind=Kind.CONFIRM))
        spi = int.from_bytes(_SPI_PREFIX + self._entropy(3), "big")
        grant = replace(reply, kind=Kind.GRANT, spi=spi)
        association = self._association(grant, outbound=False)
        if spi == request.spi or association.key in existing:
            return Reaction(replace(reply, kind=Kind.RETRY))
        _keep_only(self._inbound, request.spi)  # the peer can no longer accept an earlier grant
        self._inbound[spi], self._receiving = replace(association, key_material=None), 0
        return Reaction(grant, association)

    def _association(self, grant: Message, *, outbound: bool) -> SecurityAssociation:
        """Behind 1:1 NAT, packets have the local address, but keys derive from the public one."""
        local, public, peer = self._settings.source, self._settings.vtep, self._peer
        return SecurityAssociation(
            source=local if outbound else peer,
            destination=peer if outbound else local,
            spi=grant.spi,
            key_material=key_material(grant, *((public, peer) if outbound else (peer, public))),
            outbound=outbound,
            udp_port=self._settings.port,
            key_id=key_id(grant.key),
        )


def _keep_only(associations: dict[int, SecurityAssociation], spi: int) -> None:
    for other in associations.keys() - {spi}:
        del associations[other]
