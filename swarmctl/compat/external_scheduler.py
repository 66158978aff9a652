"""The deprecated external scheduler behind ``swarm scheduler run``.

This was ``swarm.scheduler.keeper``. Its behaviour is frozen as released.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, TypeVar

import structlog

from swarm.errors import SwarmError
from swarm.model import TaskState
from swarm.scheduler import Refusal, SchedulerClient, TaskPlacement, WatchKind
from swarm.scheduler.client import MAX_PLACEMENTS
from swarm.util.durations import SECOND
from swarmctl.compat.mirror import Mirror
from swarmctl.compat.spread import Plan, plan

AVOID: Final = 5 * SECOND
"""Nanoseconds for which a node is avoided after a service's placement on it was refused."""

GATHER: Final = 0.02
"""Seconds to wait for further changes before planning."""

RETRY: Final = 1.0

log = structlog.get_logger(__name__)
T = TypeVar("T")


class Keeper:
    """Keeps the tasks of services running. Run only one: two would remove each other's tasks.

    Args:
        client: the connection.
        names: the services to schedule; all if empty.
        clock: wall time, nanoseconds.
    """

    def __init__(
        self,
        client: SchedulerClient,
        names: Collection[str] = (),
        clock: Callable[[], int] = time.time_ns,
    ) -> None:
        self.cluster = Mirror()
        self._client = client
        self._names = frozenset(names)
        self._clock = clock
        self._changed = asyncio.Event()
        self._refused: dict[tuple[str, str], int] = {}  # (service, node) -> earliest retry

    async def run(self) -> None:
        """Watch the cluster and schedule tasks until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow())
            group.create_task(self._keep())

    async def _follow(self) -> None:
        kinds = (WatchKind.NODES, WatchKind.SERVICES, WatchKind.TASKS)
        async for update in self._client.watch(kinds=kinds):
            self.cluster.apply(update)
            if update.version:
                self._changed.set()

    async def _keep(self) -> None:
        seen = 0
        while True:
            await self._wait(None)
            await asyncio.sleep(GATHER)
            self._changed.clear()
            while self.cluster.version and self.cluster.version >= seen:
                try:
                    done, again = await self._round()
                except SwarmError as error:
                    log.warning("scheduler.round.failed", detail=str(error))
                    await asyncio.sleep(RETRY)
                    self._changed.set()
                    break
                seen = max(seen, done)
                if done or again is None or await self._wait(again):
                    break

    async def _wait(self, until: int | None) -> bool:
        """Wait for a change in the cluster. Return False if the time ``until`` comes first."""
        if until is None:
            await self._changed.wait()
            return True
        try:
            async with asyncio.timeout(max(until - self._clock(), 0) / SECOND):
                await self._changed.wait()
        except TimeoutError:
            return False
        return True

    async def _round(self) -> tuple[int, int | None]:
        """Plan and apply the changes for every service.

        Return the store version that includes them, and the time of the next round, if any.
        """
        now = self._clock()
        version = 0
        again = None
        self._refused = {key: until for key, until in self._refused.items() if until > now}
        for service in tuple(self.cluster.services.values()):
            if self._names and service.spec.annotations.name not in self._names:
                continue
            avoid = {node for owner, node in self._refused if owner == service.id}
            wanted = plan(self.cluster, service, now, avoid=avoid)
            version = max(version, await self._act(wanted))
            for until in (wanted.again, *self._refused.values()):
                if until is not None:
                    again = until if again is None else min(again, until)
        return version, again

    async def _act(self, wanted: Plan) -> int:
        version = 0
        for part in _parts(wanted.shutdown):
            await self._client.set_desired_state(part, TaskState.SHUTDOWN)
            log.info("tasks.shutdown", count=len(part))
        for part in _parts(wanted.release):
            version = max(version, await self._client.release(part))
            log.info("tasks.released", count=len(part))
        for placements in _parts(wanted.place):
            version = max(version, await self._place(placements))
        return version

    async def _place(self, placements: Sequence[TaskPlacement]) -> int:
        answer = await self._client.create_tasks(placements)
        log.info("tasks.placed", count=len(answer.placed), refused=len(answer.refused))
        for placement, result in zip(placements, answer.results, strict=True):
            if isinstance(result, Refusal):
                key = placement.service_id, placement.node_id
                self._refused[key] = self._clock() + AVOID
                log.warning(
                    "placement.refused",
                    reason=result.reason.name.lower(),
                    detail=result.message,
                    help=result.help,
                )
        return answer.version if answer.committed else 0


def _parts(items: Sequence[T]) -> Iterator[Sequence[T]]:
    for start in range(0, len(items), MAX_PLACEMENTS):
        yield items[start : start + MAX_PLACEMENTS]
