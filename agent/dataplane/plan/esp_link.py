"""Agrees with one other node on the associations for ESP inside UDP. Pure.

For each direction, both nodes announce a random value, the other's value, and the SPI that they
have. Gossip carries and authenticates the announcements::

    encrypts                                 decrypts
                    (a1, -, none)  ->
                                   <-  (b1, a1, none)
                    (a2, b1, none) ->                    installs HKDF(a2, b2)
    installs it too                <-  (b2, a2, SPI)
                    (a3, b2, SPI)  ->                    older associations expire
                                   <-  (b3, a3, SPI)

A node acts only on an announcement that quotes its current value, and then replaces that value.
Nothing is stored: a restarted agent finds the associations in the kernel, and announces them.

See ``docs/decisions/0013-esp-in-udp.md``.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from agent.dataplane.model import DataplaneSettings, IpsecKey
from agent.dataplane.plan import ipsec_keys
from agent.dataplane.plan.esp_keys import VALUE_SIZE, derive, key_id
from agent.dataplane.plan.ipsec_keys import IpsecKeyring
from agent.dataplane.plan.objects import IpsecPolicy, KernelObject, Key, SecurityAssociation
from swarm.util.ip import IPAddress

RETRY_PAUSE: Final = (0.25, 2.0)
"""First and longest pause before an unanswered announcement is repeated, in seconds."""
LINGER: Final = 2.0
"""Seconds for which a replaced association stays, for packets in flight."""


class Format(enum.StrEnum):
    """How this node encrypts packets to another one."""

    UDP = "esp-in-udp"
    DOCKER = "esp"
    PENDING = "pending"
    """There is no association yet, so nothing is sent."""
    UPGRADING = "upgrading"
    """Docker's format, until the port is known to be open and the peer has answered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Announcement:
    """A node's state of one direction of a link.

    Attributes:
        source, destination: the advertised tunnel addresses of that node and of its peer.
        outbound: whether it is about the direction that ``source`` encrypts.
        key_id: the cluster key that the association should derive from.
        value: random, and used for at most one association.
        peer_value: the latest one that it has seen of its peer, if any.
        spi: the association that it has installed; 0 for none.
    """

    source: IPAddress
    destination: IPAddress
    outbound: bool
    key_id: int
    value: bytes
    peer_value: bytes = b""
    spi: int = 0


class Reaction(NamedTuple):
    """What to do: create an association, apply the link's objects, then reply.

    Attributes:
        association: has the only copy of its key, and must not be created twice.
    """

    reply: Announcement | None = None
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
        self._may_switch = not self._sends_docker
        self._outbound_value, self._inbound_value = entropy(VALUE_SIZE), entropy(VALUE_SIZE)
        self._peer_value = b""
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

    def path_answered(self) -> None:
        """Note that UDP passes, so that leaving Docker's format cannot cut a working link."""
        if not self._may_switch:
            self._may_switch, self.due = True, 0.0

    def poll(self, ring: IpsecKeyring, now: float) -> list[Announcement]:
        """Return what to announce. Once both directions are agreed, drop what has been replaced."""
        if messages := self._unanswered(ring):
            self.due, self._pause = now + self._pause, min(2 * self._pause, RETRY_PAUSE[1])
            return messages
        self.due = math.inf
        if ring.encrypting is not None and self._may_switch:
            _keep_only(self._outbound, self._sending)
            _keep_only(self._inbound, self._receiving)
            self._accepts_docker = False
        return []

    def receive(
        self, theirs: Announcement, ring: IpsecKeyring, now: float, existing: Container[Key]
    ) -> Reaction:
        """Handle an announcement of the peer, which may be late or a recording."""
        key = next((key for key in ring.decrypting if key_id(key) == theirs.key_id), None)
        if key is None:
            return Reaction()
        self.path_answered()  # the peer has probed it, or no longer has Docker's format
        if theirs.outbound:
            if theirs.peer_value != self._inbound_value:
                return Reaction(self._inbound_state(key, theirs.value))
            reaction = self._follow_sender(theirs, key, existing)
        elif theirs.peer_value == self._outbound_value:
            association = self._follow_receiver(theirs, key, existing)
            reaction = Reaction(self._outbound_state(ring), association)
        elif not theirs.peer_value:  # it may have lost its association
            self._is_confirmed = False
            self.due = min(self.due, now + RETRY_PAUSE[0])
            return Reaction(self._outbound_state(ring))
        else:
            return Reaction()
        self._pause = RETRY_PAUSE[0]
        self.due = now + (self._pause if self._unanswered(ring) else LINGER)
        return reaction

    def _unanswered(self, ring: IpsecKeyring) -> list[Announcement]:
        if ring.encrypting is None or not self._may_switch:
            return []
        states = [state] if (state := self._outbound_state(ring)) else []
        if self._receiving not in self._inbound:
            states.append(self._inbound_state(ring.encrypting))
        return states

    # --- the direction that this node encrypts -------------------------------------------------

    def _outbound_state(self, ring: IpsecKeyring) -> Announcement | None:
        """Return what to announce, unless the peer has confirmed the right association."""
        key, current = ring.encrypting, self._outbound.get(self._sending)
        if key is None or (self._is_confirmed and current and current.key_id == key_id(key)):
            return None
        return Announcement(
            source=self._settings.vtep,
            destination=self._peer,
            outbound=True,
            key_id=key_id(key),
            value=self._outbound_value,
            peer_value=self._peer_value,
            spi=current.spi if current else 0,
        )

    def _follow_receiver(
        self, theirs: Announcement, key: IpsecKey, existing: Container[Key]
    ) -> SecurityAssociation | None:
        new = self._association(key, self._outbound_value + theirs.value, outbound=True)
        self._outbound_value, self._peer_value = self._entropy(VALUE_SIZE), theirs.value
        self._is_confirmed = new.spi != theirs.spi == self._sending
        if new.spi != theirs.spi or new.key in existing:
            return None
        _keep_only(self._outbound, self._sending)
        self._outbound[new.spi] = replace(new, key_material=None)
        self._sending, self._sends_docker = new.spi, False
        return new

    # --- the direction that this node decrypts -------------------------------------------------

    def _inbound_state(self, key: IpsecKey, peer_value: bytes = b"", spi: int = 0) -> Announcement:
        return Announcement(
            source=self._settings.vtep,
            destination=self._peer,
            outbound=False,
            key_id=key_id(key),
            value=self._inbound_value,
            peer_value=peer_value,
            spi=spi,
        )

    def _follow_sender(
        self, theirs: Announcement, key: IpsecKey, existing: Container[Key]
    ) -> Reaction:
        self._inbound_value = self._entropy(VALUE_SIZE)
        new = self._association(key, theirs.value + self._inbound_value, outbound=False)
        if new.spi == theirs.spi or new.key in existing:  # the next values give another SPI
            return Reaction(self._inbound_state(key, theirs.value))
        current = self._inbound.get(theirs.spi)
        if current is not None and current.key_id == theirs.key_id:
            self._receiving = theirs.spi
            return Reaction(self._inbound_state(key, theirs.value, theirs.spi))
        _keep_only(self._inbound, theirs.spi)  # the peer has spent its values for all others
        self._inbound[new.spi], self._receiving = replace(new, key_material=None), 0
        return Reaction(self._inbound_state(key, theirs.value, new.spi), new)

    def _association(self, key: IpsecKey, values: bytes, *, outbound: bool) -> SecurityAssociation:
        """Behind 1:1 NAT, packets have the local address, but keys derive from the public one."""
        local, public, peer = self._settings.source, self._settings.vtep, self._peer
        spi, material = derive(key, values, *((public, peer) if outbound else (peer, public)))
        return SecurityAssociation(
            source=local if outbound else peer,
            destination=peer if outbound else local,
            spi=spi,
            key_material=material,
            outbound=outbound,
            udp_port=self._settings.port,
            key_id=key_id(key),
        )


def _keep_only(associations: dict[int, SecurityAssociation], spi: int) -> None:
    for other in associations.keys() - {spi}:
        del associations[other]
