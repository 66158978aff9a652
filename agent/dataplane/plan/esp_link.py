"""The encrypted link to one peer that supports ESP in UDP.

A link runs one handshake for each direction (see ``esp_handshake``), repeats unanswered
announcements, and migrates from Docker's format without losing packets. This module does no I/O.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import replace
from typing import Final

from agent.dataplane.model import DataplaneSettings, IpsecKey
from agent.dataplane.plan import ipsec_keys
from agent.dataplane.plan.esp_handshake import (
    Announcement,
    Initiator,
    Reaction,
    Responder,
    ResponderState,
)
from agent.dataplane.plan.esp_keys import key_id
from agent.dataplane.plan.ipsec_keys import IpsecKeyring
from agent.dataplane.plan.objects import IpsecPolicy, KernelObject, Key, SecurityAssociation
from swarm.util.ip import IPAddress

RETRY_PAUSE: Final = (0.25, 2.0)
"""First and longest pause before an unanswered announcement is repeated, in seconds."""
LINGER: Final = 2.0
"""Seconds for which a replaced association is kept for packets in flight."""


class Format(enum.StrEnum):
    """The format of the encrypted packets that this node sends to a peer."""

    UDP = "esp-in-udp"
    DOCKER = "esp"
    PENDING = "pending"
    """There is no association yet, so nothing is sent."""
    UPGRADING = "upgrading"
    """Docker's format is in use until both nodes have verified that ESP in UDP passes."""


class _Migration(enum.Enum):
    """The stages in which a link moves from Docker's format to ESP in UDP."""

    PROBING = enum.auto()
    """Docker's format is in use, and no probe shaped like ESP in UDP has passed yet."""
    NEGOTIATING = enum.auto()
    """Docker's format is in use while the handshake runs."""
    DRAINING = enum.auto()
    """This node sends ESP in UDP, but still accepts Docker's format."""
    DONE = enum.auto()
    """Docker's format is neither sent nor accepted. New links start here."""


class Link:
    """This node's end of the encrypted link to one peer, for both directions.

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
        self._settings = settings
        self._peer = peer
        self._initiator = Initiator(settings, peer, entropy)
        self._responder = Responder(settings, peer, entropy)
        self._migration = self._adopt(existing)
        self._pause = RETRY_PAUSE[0]
        self.due = 0.0

    def _adopt(self, existing: Iterable[KernelObject]) -> _Migration:
        """Take over the kernel's objects, and return the stage of migration that they show."""
        has_docker_format = False
        for item in existing:
            if isinstance(item, IpsecPolicy):
                self._initiator.spi = item.spi or 0
            elif isinstance(item, SecurityAssociation):
                is_malformed = item.key_material == b""
                if item.udp_port == self._settings.port:
                    role = self._initiator if item.outbound else self._responder
                    role.associations[item.spi] = item
                elif not item.udp_port and not is_malformed:
                    has_docker_format = True
        if not has_docker_format:
            return _Migration.DONE
        if self._initiator.associations:
            return _Migration.DRAINING
        return _Migration.PROBING

    @property
    def format(self) -> Format:
        """The format in which this node currently sends to the peer."""
        if self._initiator.spi in self._initiator.associations:
            return Format.UDP
        if self._migration in {_Migration.PROBING, _Migration.NEGOTIATING}:
            return Format.UPGRADING
        return Format.PENDING

    def objects(self, ring: IpsecKeyring) -> Iterator[KernelObject]:
        """Yield the associations and the policy that the kernel needs for this link."""
        peer = self._peer
        local = self._settings.source
        port = self._settings.port
        yield from self._responder.associations.values()
        yield from self._initiator.associations.values()
        if self._migration is not _Migration.DONE:
            yield from ipsec_keys.associations(local, peer, ring, self._settings.vtep)
        if self.format is Format.UPGRADING:
            yield from ipsec_keys.encrypt_policy(local, peer, port, ring, self._settings.vtep)
        elif self.format is Format.UDP:
            yield IpsecPolicy(
                local=local, remote=peer, port=port, version=peer.version, spi=self._initiator.spi
            )

    def follow(self, ring: IpsecKeyring, existing: Container[Key]) -> None:
        """Forget the associations that the kernel has lost, or whose cluster key has expired."""
        valid_ids = {key_id(key) for key in ring.decrypting}
        for role in (self._initiator, self._responder):
            for spi, association in tuple(role.associations.items()):
                if association.key_id not in valid_ids or association.key not in existing:
                    del role.associations[spi]
        if self._unanswered(ring):
            self.due = 0.0

    def path_answered(self) -> None:
        """Allow the switch from Docker's format, because ESP in UDP reaches the peer."""
        if self._migration is _Migration.PROBING:
            self._migration = _Migration.NEGOTIATING
            self.due = 0.0

    def poll(self, ring: IpsecKeyring, now: float) -> list[Announcement]:
        """Return the announcements to send. Once there are none, drop replaced associations."""
        announcements = self._unanswered(ring)
        if announcements:
            self.due = now + self._pause
            self._pause = min(2 * self._pause, RETRY_PAUSE[1])
            return [self._with_can_wait(announcement) for announcement in announcements]
        self.due = math.inf
        if ring.encrypting is not None and self._migration is not _Migration.PROBING:
            for role in (self._initiator, self._responder):
                role.keep_only(role.spi)
            self._migration = _Migration.DONE
        return []

    def receive(
        self, message: Announcement, ring: IpsecKeyring, now: float, existing: Container[Key]
    ) -> Reaction:
        """Handle an announcement from the peer, which may be delayed or replayed."""
        keys = {key_id(key): key for key in ring.decrypting}
        key = keys.get(message.key_id)
        if key is None:
            return Reaction()
        if self._migration is _Migration.PROBING:
            if message.can_wait:
                return Reaction()  # The peer's probe has tested only its own direction.
            self.path_answered()  # the peer may no longer accept Docker's format
        if message.from_initiator:
            reply, association = self._receive_request(message, key, ring, now, existing)
        else:
            reply, association = self._receive_reply(message, key, ring, now, existing)
        if reply is not None:
            reply = self._with_can_wait(reply)
        return Reaction(reply, association)

    def _receive_request(
        self,
        request: Announcement,
        key: IpsecKey,
        ring: IpsecKeyring,
        now: float,
        existing: Container[Key],
    ) -> Reaction:
        if request.peer_nonce != self._responder.nonce:
            return Reaction(self._responder.challenge(key, request.nonce))
        reaction = self._responder.handle_request(request, key, existing)
        self._restart_timer(ring, now)
        return reaction

    def _receive_reply(
        self,
        reply: Announcement,
        key: IpsecKey,
        ring: IpsecKeyring,
        now: float,
        existing: Container[Key],
    ) -> Reaction:
        if not reply.peer_nonce:  # the responder is prompting for a handshake
            self._initiator.require_confirmation()
            self.due = min(self.due, now + RETRY_PAUSE[0])
            return Reaction(self._initiator.request(ring.encrypting))
        if reply.peer_nonce != self._initiator.nonce:
            return Reaction()
        association = self._initiator.handle_reply(reply, key, existing)
        if association is not None and self._migration is _Migration.NEGOTIATING:
            self._migration = _Migration.DRAINING
        self._restart_timer(ring, now)
        return Reaction(self._initiator.request(ring.encrypting), association)

    def _restart_timer(self, ring: IpsecKeyring, now: float) -> None:
        """Schedule the next retry, or else the removal of replaced associations."""
        self._pause = RETRY_PAUSE[0]
        self.due = now + (self._pause if self._unanswered(ring) else LINGER)

    def _unanswered(self, ring: IpsecKeyring) -> list[Announcement]:
        """Return an announcement for each handshake that is not yet established."""
        if ring.encrypting is None or self._migration is _Migration.PROBING:
            return []
        announcements = []
        request = self._initiator.request(ring.encrypting)
        if request is not None:
            announcements.append(request)
        if self._responder.state is not ResponderState.ESTABLISHED:
            announcements.append(self._responder.challenge(ring.encrypting))
        return announcements

    def _with_can_wait(self, announcement: Announcement) -> Announcement:
        return replace(announcement, can_wait=self.format is Format.UPGRADING)
