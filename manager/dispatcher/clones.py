"""Detects cloned hosts that share a node's identity, and keeps the session with one of them.

A node whose address has changed presents its current session ID and is admitted at once. Any other
request from a new address is a *duplicate*: either the same node after a reboot, or a clone. The
heartbeats of the host that holds the session show which. If they stop, the duplicate gets the
session. If they continue, the duplicate is refused until the node is down.

A copy of a running machine has the same session ID, and a copy behind the same NAT has the same
address. Either can take over the session once. The session then gets a new ID, so the other host
counts as a duplicate when it presents the old one.

This module does no I/O. Times are monotonic nanoseconds.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from swarm.contract import CLONE_PREFIX, CLONE_REFUSAL
from swarm.errors import BusyError, ConflictError, Denial
from swarm.status_messages import clone_addresses
from swarm.util.durations import SECOND

PROOF_HEARTBEATS: Final = 2
"""Number of heartbeats from a session's holder that prove a second host to be a clone.

One is not enough, because it may already have been in transit.
"""

FORGET_AFTER: Final = 60 * SECOND
"""How long a duplicate of a node is remembered after its last request, in nanoseconds.

Nodes retry at least every 8 seconds.
"""

MAX_DUPLICATES: Final = 8
"""Maximum number of duplicates tracked per node. Further ones only get a retry delay."""

_REMEDY: Final = ". Run 'swarm leave --force' there, and join it again"


@dataclass(slots=True, kw_only=True)
class _DuplicateNode:
    """A host that requests the session of a node while another host holds it."""

    seen_at: int
    heartbeats: int = 0
    """Number of heartbeats from the session's holder since this host's first request."""
    is_clone: bool = False


@dataclass(slots=True, kw_only=True)
class _Holder:
    """The host that currently holds a node's session."""

    address: str
    session_id: str = ""
    previous_id: str = ""
    overdue_at: int = 0
    """The time at which the host's next heartbeat counts as overdue."""


@dataclass(slots=True)
class Clones:
    """Tracks which host holds each node's session, and which other hosts request it."""

    _holders: dict[str, _Holder] = field(default_factory=dict)
    _duplicates: dict[str, dict[str, _DuplicateNode]] = field(default_factory=dict)
    changed: set[str] = field(default_factory=set)
    """IDs of the nodes whose :meth:`report` has changed. The caller removes them once stored."""

    def restore(self, node_id: str, address: str, report: str, now: int) -> None:
        """Continue to refuse the clones that the previous leader has reported."""
        if addresses := clone_addresses(report):
            self._holders[node_id] = _Holder(address=address)
            self._duplicates[node_id] = {
                clone: _DuplicateNode(seen_at=now, is_clone=True)
                for clone in addresses[:MAX_DUPLICATES]
            }

    def check(
        self, node_id: str, address: str, session_id: str, now: int, *, is_connected: bool
    ) -> None:
        """Check that a host may open a node's session.

        ``is_connected`` is true if the current holder's session stream is open.

        Raises:
            BusyError: it is not known yet whether the holder is alive.
            ConflictError: the host is a clone.
        """
        holder = self._holders.get(node_id)
        if holder is None or (session_id and session_id == holder.session_id):
            return
        has_superseded_id = bool(session_id) and session_id == holder.previous_id
        if address == holder.address and not has_superseded_id:
            return
        duplicate = self._duplicates.get(node_id, {}).get(address) or _DuplicateNode(seen_at=now)
        duplicate.seen_at = now
        if not duplicate.is_clone:
            if not is_connected or now >= holder.overdue_at:
                return
            duplicates = self._duplicates.setdefault(node_id, {})
            if len(duplicates) < MAX_DUPLICATES:
                duplicates[address] = duplicate
            if duplicate.heartbeats < PROOF_HEARTBEATS:
                raise BusyError(
                    f"node {node_id} still has a session from {holder.address}", retry_after=1
                )
            duplicate.is_clone = True
            self.changed.add(node_id)
        raise ConflictError(
            f"{CLONE_REFUSAL}{node_id}, which runs at {holder.address}: run"
            " 'swarm leave --force' here, and join the swarm again",
            denial=Denial.CLONE,
        )

    def has_moved(self, node_id: str, address: str) -> bool:
        """Return whether a node's last session came from another address."""
        holder = self._holders.get(node_id)
        return holder is not None and holder.address != address

    def opened(self, node_id: str, address: str, session_id: str, overdue_at: int) -> None:
        """Record that a host has opened or continued a node's session."""
        holder = self._holders.setdefault(node_id, _Holder(address=address))
        if address != holder.address:
            self._drop_duplicate(node_id, address)
        if session_id != holder.session_id:
            holder.previous_id = holder.session_id
        holder.address = address
        holder.session_id = session_id
        holder.overdue_at = overdue_at

    def heartbeat(self, node_id: str, overdue_at: int) -> None:
        """Record a heartbeat from the host that holds a node's session."""
        self._holders[node_id].overdue_at = overdue_at
        for duplicate in self._duplicates.get(node_id, {}).values():
            duplicate.heartbeats += 1

    def forget(self, node_id: str) -> None:
        """Forget a node that is down or removed, so that any host may open its session."""
        self._holders.pop(node_id, None)
        self._duplicates.pop(node_id, None)

    def expire(self, now: int) -> None:
        """Forget duplicate hosts that have stopped requesting a session."""
        for node_id, duplicates in tuple(self._duplicates.items()):
            for address, duplicate in tuple(duplicates.items()):
                if now - duplicate.seen_at >= FORGET_AFTER:
                    self._drop_duplicate(node_id, address)

    def report(self, node_id: str) -> str:
        """Return a status message that lists a node's clones, or an empty string if it has none."""
        duplicates = self._duplicates.get(node_id, {})
        addresses = sorted(
            address for address, duplicate in duplicates.items() if duplicate.is_clone
        )
        return f"{CLONE_PREFIX}{', '.join(addresses)}{_REMEDY}" if addresses else ""

    def _drop_duplicate(self, node_id: str, address: str) -> None:
        duplicates = self._duplicates.get(node_id, {})
        duplicate = duplicates.pop(address, None)
        if duplicate is not None and duplicate.is_clone:
            self.changed.add(node_id)
        if not duplicates:
            self._duplicates.pop(node_id, None)
