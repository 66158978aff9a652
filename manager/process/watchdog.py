"""Reports a manager's stalled parts, and gives up its leadership while one is stalled.

Raft itself replaces a leader whose disk or event loop is stalled.
"""

from __future__ import annotations

import asyncio
import math

import structlog

from manager.replication import Log
from swarm.errors import InvariantError, SwarmError, UnavailableError
from swarm.progress import SAMPLE_INTERVAL, Progress
from swarm.reports.stalls import Part
from swarm.timing import HANDOVER_INTERVAL, PROGRESS_TIMEOUT, WRITE_TIMEOUT

log = structlog.get_logger(__name__)


class Watchdog:
    """Watches the loops in ``progress``, and the disk of the replicated log."""

    def __init__(self, progress: Progress, replication: Log) -> None:
        self._progress = progress
        self._replication = replication
        self._next_handover = -math.inf

    def stalled(self) -> dict[Part, float]:
        """Return the stalled parts, and for how many seconds they have been stalled."""
        parts = self._progress.stalled(PROGRESS_TIMEOUT)
        if (seconds := self._replication.write_seconds) >= WRITE_TIMEOUT:
            parts[Part.DISK] = seconds
        return parts

    async def run(self) -> None:
        """Watch for as long as this manager leads.

        Raises:
            UnavailableError: no other manager takes over, so the leader's duties must start afresh.
        """
        now = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(SAMPLE_INTERVAL)
            waits_for_disk = Part.DISK in self.stalled()
            self._progress.sample(excused=Part.ALLOCATOR if waits_for_disk else None)
            parts = sorted(self._progress.stalled(PROGRESS_TIMEOUT))
            if parts and now() >= self._next_handover:
                self._next_handover = now() + HANDOVER_INTERVAL
                await self._hand_over(parts)

    async def _hand_over(self, parts: list[Part]) -> None:
        names = ", ".join(parts)
        log.warning("leader.stalled", parts=names)
        try:
            await self._replication.transfer_leadership()
        except InvariantError:
            raise
        except SwarmError as error:
            log.warning("leader.handover_failed", detail=str(error))
            if parts != [Part.ALLOCATOR]:  # A restart cannot help it: it waits for the log.
                raise UnavailableError(f"no progress in: {names}") from error
