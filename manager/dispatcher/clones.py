"""Keeps a node's session with one host, if a copy of that host claims it too. No I/O; times are monotonic nanoseconds.

A node that has a new address presents its current session id, and is admitted at once. Any other request from a new
address comes from a *rival*: either the node after a reboot, or a clone. The holder's heartbeats tell which. If they
stop, the rival gets the session; if they continue, it is refused until the node is down.

A copy of a running machine has the session id, and a copy behind the same NAT has the address. Both take the session
once. It then gets a new id, so the other host becomes a rival when it presents the old one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from manager.dispatcher.sessions import SECOND
from swarm.contract import CLONE_PREFIX, CLONE_REFUSAL
from swarm.errors import BusyError, ConflictError

PROOF_HEARTBEATS: Final = 2
"""Heartbeats of the holder that prove a rival to be another host. One may have been under way."""

FORGET_AFTER: Final = 60 * SECOND
"""A rival that has not called for so long is gone. Nodes call at least every 8 seconds."""

MAX_RIVALS: Final = 8
"""Rivals of one node that are told apart; further ones are only asked to wait."""

_REMEDY: Final = ". Run 'swarm leave --force' there, and join it again"


@dataclass(slots=True, kw_only=True)
class _Rival:
    seen_at: int
    heartbeats: int = 0
    """Of the holder, since the rival's first call."""
    is_clone: bool = False


@dataclass(slots=True, kw_only=True)
class _Holder:
    address: str
    session_id: str = ""
    previous_id: str = ""
    overdue_at: int = 0
    """When its next heartbeat is clearly late."""


@dataclass(slots=True)
class Clones:
    """The host that holds each node's session, and its rivals by address."""

    _holders: dict[str, _Holder] = field(default_factory=dict)
    _rivals: dict[str, dict[str, _Rival]] = field(default_factory=dict)
    changed: set[str] = field(default_factory=set)
    """Nodes with a new :meth:`report`; the caller removes those that it has stored."""

    def restore(self, node_id: str, address: str, report: str, now: int) -> None:
        """Continue to refuse the clones that the previous leader has reported."""
        if report.startswith(CLONE_PREFIX):
            addresses = report.removeprefix(CLONE_PREFIX).partition(". ")[0].split(", ")
            self._holders[node_id] = _Holder(address=address)
            self._rivals[node_id] = {
                each: _Rival(seen_at=now, is_clone=True) for each in addresses[:MAX_RIVALS]
            }

    def check(
        self, node_id: str, address: str, session_id: str, now: int, *, is_connected: bool
    ) -> None:
        """Check that a host may open a node's session; ``is_connected`` if the holder's stream is open.

        Raises:
            BusyError: it is not known yet whether the holder is alive.
            ConflictError: the host is a clone.
        """
        holder = self._holders.get(node_id)
        if holder is None or (session_id and session_id == holder.session_id):
            return
        if address == holder.address and not (session_id and session_id == holder.previous_id):
            return
        rival = self._rivals.get(node_id, {}).get(address) or _Rival(seen_at=now)
        rival.seen_at = now
        if not rival.is_clone:
            if not is_connected or now >= holder.overdue_at:
                return
            rivals = self._rivals.setdefault(node_id, {})
            if len(rivals) < MAX_RIVALS:
                rivals[address] = rival
            if rival.heartbeats < PROOF_HEARTBEATS:
                raise BusyError(
                    f"node {node_id} still has a session from {holder.address}", retry_after=1
                )
            rival.is_clone = True
            self.changed.add(node_id)
        raise ConflictError(
            f"{CLONE_REFUSAL}{node_id}, which runs at {holder.address}: run"
            " 'swarm leave --force' here, and join the swarm again"
        )

    def has_moved(self, node_id: str, address: str) -> bool:
        """Return whether a node's last session came from another address."""
        holder = self._holders.get(node_id)
        return holder is not None and holder.address != address

    def opened(self, node_id: str, address: str, session_id: str, overdue_at: int) -> None:
        """Record that a host has opened or continued a node's session."""
        holder = self._holders.setdefault(node_id, _Holder(address=address))
        if address != holder.address:
            self._drop_rival(node_id, address)
        if session_id != holder.session_id:
            holder.previous_id = holder.session_id
        holder.address, holder.session_id, holder.overdue_at = address, session_id, overdue_at

    def heartbeat(self, node_id: str, overdue_at: int) -> None:
        """Record a heartbeat of the holder."""
        self._holders[node_id].overdue_at = overdue_at
        for rival in self._rivals.get(node_id, {}).values():
            rival.heartbeats += 1

    def forget(self, node_id: str) -> None:
        """Let any host have the session of a node that is down or was removed."""
        self._holders.pop(node_id, None)
        self._rivals.pop(node_id, None)

    def expire(self, now: int) -> None:
        """Forget the rivals that have stopped calling."""
        for node_id, rivals in tuple(self._rivals.items()):
            for address, rival in tuple(rivals.items()):
                if now - rival.seen_at >= FORGET_AFTER:
                    self._drop_rival(node_id, address)

    def report(self, node_id: str) -> str:
        """Return the status message of a node that has clones; empty if it has none."""
        rivals = self._rivals.get(node_id, {})
        addresses = sorted(address for address, rival in rivals.items() if rival.is_clone)
        return f"{CLONE_PREFIX}{', '.join(addresses)}{_REMEDY}" if addresses else ""

    def _drop_rival(self, node_id: str, address: str) -> None:
        rivals = self._rivals.get(node_id, {})
        rival = rivals.pop(address, None)
        if rival is not None and rival.is_clone:
            self.changed.add(node_id)
        if not rivals:
            self._rivals.pop(node_id, None)
