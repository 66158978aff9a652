"""Tracks this manager's view of which manager is the leader."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass

from manager.replication import LogStatus
from swarm.errors import UnavailableError


class NoLeaderError(UnavailableError):
    """There is no leader: an election is in progress, or the log is unavailable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Leader:
    """The leader of one term."""

    term: int
    addr: str
    is_self: bool


class LeaderTracker:
    """Tracks the current leader from status updates of the replicated log."""

    def __init__(self) -> None:
        self.current: Leader | None = None
        """The current leader, or None if there is none."""
        self.outage = "The swarm does not have a leader: this manager is starting."
        """The error message that users get while there is no leader."""
        self._changed_at = time.monotonic()
        self._changed = asyncio.Event()
        self._listeners: list[Callable[[Leader | None], None]] = []

    def update(self, status: LogStatus) -> None:
        """Update the leader from the log's status, and notify the listeners if it changed."""
        self.outage = status.outage
        member = None if status.leader_id is None else status.members.get(status.leader_id)
        is_self = status.leader_id == status.id
        leader = None
        if is_self or member is not None:
            addr = "" if member is None else member.addr
            leader = Leader(term=status.term, addr=addr, is_self=is_self)
        if leader != self.current:
            self.current = leader
            self._changed_at = time.monotonic()
            self._changed.set()
            self._changed = asyncio.Event()
            for listener in self._listeners:
                listener(leader)

    @property
    def outage_seconds(self) -> float:
        """How long there has been no leader, or 0 if there is one."""
        return 0.0 if self.current is not None else time.monotonic() - self._changed_at

    def on_change(self, listener: Callable[[Leader | None], None]) -> None:
        """Call ``listener`` whenever the leader changes."""
        self._listeners.append(listener)

    async def wait_for_leader(self, max_wait: float) -> Leader:
        """Return the leader, waiting up to ``max_wait`` seconds for one to be elected."""
        try:
            async with asyncio.timeout(max(max_wait, 0)):
                while self.current is None:
                    await self._changed.wait()
        except TimeoutError:
            raise NoLeaderError(self.outage) from None
        return self.current

    async def wait_for_change(self, max_wait: float | None = None) -> None:
        """Return when the leader changes, or after ``max_wait`` seconds."""
        try:
            async with asyncio.timeout(max_wait):
                await self._changed.wait()
        except TimeoutError:
            return
