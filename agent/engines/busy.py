"""Finds the containers about which a healthy engine answers no request.

dockerd holds a container's lock while it mounts and unmounts its volumes, and while it closes its
log. Every call about that container waits meanwhile. The list of containers needs no lock.

Source: moby ``daemon/monitor.go``, ``handleContainerExit``.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import structlog

from agent.lifecycle.supervision import cancel, first_of
from agent.watched import Changes
from swarm.errors import SwarmError, UnavailableError
from swarm.reports.problems import Problem

SLOW_CALL: Final = 5.0
"""Seconds after which an unanswered call about a container causes a probe of that container."""

PROBE_SECONDS: Final = 10.0
"""Seconds after which an unanswered probe means that the engine is busy with the container."""

NO_TIMEOUT: Final = 0.0
"""The timeout of a call that may wait for a busy container. Retries would pile up in the engine."""

MAX_CONCURRENT: Final = 16
"""Number of containers that a pass over many of them works on at the same time."""

T = TypeVar("T")

log = structlog.get_logger(component="engines")


class ContainerBusyError(UnavailableError):
    """The engine works, but is busy with the container that a call is about."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BusyContainer:
    """A container that blocks calls. If it ``is_unstarted``, a pending start may still run it."""

    name: str
    is_unstarted: bool

    def __str__(self) -> str:
        cause = "a blocked log driver or a slow volume"
        if self.is_unstarted:
            cause = "a slow mount or an unreachable log collector"
        return f"the engine is busy with container {self.name}, probably because of {cause}"


async def skipping_busy(work: Callable[[T], Awaitable[None]], containers: Iterable[T]) -> bool:
    """Do some work for each container, and return False if a busy one had to be skipped.

    Any other error is raised once all containers have had their turn.
    """
    places = asyncio.Semaphore(MAX_CONCURRENT)

    async def attempt(container: T) -> None:
        async with places:
            await work(container)

    errors = await asyncio.gather(*map(attempt, containers), return_exceptions=True)
    for error in errors:
        if error is not None and not isinstance(error, ContainerBusyError):
            raise error
    return not any(errors)


class BusyContainers:
    """Probes suspect containers with one inspection each, which stays open until it is answered.

    ``call`` sends a request to the engine.
    """

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self._call = call
        self._busy: dict[str, BusyContainer] = {}
        self._probes: dict[str, asyncio.Task[None]] = {}
        self._changes = Changes()

    async def close(self) -> None:
        for probe in tuple(self._probes.values()):
            await cancel(probe)

    def get(self, container_id: str) -> BusyContainer | None:
        return self._busy.get(container_id)

    async def wait(self, container_id: Callable[[], str]) -> None:
        """Wait until the engine is busy with a container, whose ID may not be known yet."""
        await self._changes.until(lambda: container_id() in self._busy)

    def problems(self) -> tuple[Problem, ...]:
        """Describe the busy containers for the doctor."""
        remedy = (
            "repair that container's log collector or volumes;"
            " the log option mode=non-blocking keeps a collector from blocking its output"
        )
        return tuple(Problem(text=str(busy), remedy=remedy) for busy in self._busy.values())

    @contextlib.contextmanager
    def watching(self, container_id: str) -> Iterator[None]:
        """Probe a container for as long as the enclosed call about it is slow."""
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def suspect() -> None:
            nonlocal timer
            self.probe(container_id)
            timer = loop.call_later(SLOW_CALL, suspect)

        if container_id in self._busy:  # The caller may have just learned this ID.
            self._changes.notify()
        timer = loop.call_later(SLOW_CALL, suspect)
        try:
            yield
        finally:
            timer.cancel()

    async def unless_busy(self, container_id: str, call: Callable[[], Awaitable[T]]) -> T:
        """Make a call about a container, but raise ContainerBusyError instead of waiting for it."""
        if container_id not in self._busy:
            answer = asyncio.ensure_future(call())
            with self.watching(container_id):
                if await first_of(answer, self.wait(lambda: container_id)) == 0:
                    return answer.result()
        busy = self.get(container_id) or f"the engine was busy with container {container_id}"
        raise ContainerBusyError(str(busy))

    def probe(self, container_id: str) -> None:
        """Find out in the background whether the engine is busy with a container."""
        if container_id not in self._probes:
            self._probes[container_id] = asyncio.create_task(self._probe(container_id))

    async def _probe(self, container_id: str) -> None:
        inspection = self._call("GET", f"/containers/{container_id}/json", timeout=NO_TIMEOUT)
        try:
            with contextlib.suppress(SwarmError):  # The container is gone, or the engine is down.
                await first_of(inspection, self._mark_busy(container_id))
        finally:
            del self._probes[container_id]
            if busy := self._busy.pop(container_id, None):
                log.info("container.busy.ended", container=busy.name)

    async def _mark_busy(self, container_id: str) -> None:
        """Record the container as busy if the engine still lists it, and wait until cancelled."""
        await asyncio.sleep(PROBE_SECONDS)
        query = {"all": "1", "filters": json.dumps({"id": [container_id]})}
        for listed in await self._call("GET", "/containers/json", query=query):
            names = listed["Names"] or [container_id]
            name = min(names, key=lambda name: name.count("/")).lstrip("/")  # Links have two.
            busy = BusyContainer(name=name, is_unstarted=listed["State"] == "created")
            log.warning("container.busy", container=name, reason=str(busy))
            self._busy[container_id] = busy
            self._changes.notify()
        await asyncio.get_running_loop().create_future()
