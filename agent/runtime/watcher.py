"""Says whether a container runs, has ended or is unknown.

A task normally follows its container through the engine, which also has the exit code. Everything
in the daemon that must do without the engine's events asks this watcher.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Mapping
from enum import Enum, auto
from pathlib import Path
from typing import Final, Protocol, TypeAlias

import structlog

from agent.linux.empty_namespaces import empty_namespaces
from agent.linux.init_process import InitProcess
from agent.watched import Changes, seconds_to_next_poll
from swarm.errors import SwarmError

LOOK_INTERVAL: Final = 15.0
"""Seconds between two looks at the tracked processes that have exited, or have no pidfd."""

NamespaceCheck: TypeAlias = Callable[[Collection[str]], Collection[str]]
"""A blocking function that returns those of some network namespaces that have no process."""

log = structlog.get_logger(component="runtime")


class Condition(Enum):
    """What the host shows of a container. One whose process was never seen is unknown."""

    RUNNING = auto()
    ENDED = auto()
    UNKNOWN = auto()


class WatchedEngine(Protocol):
    """The part of :class:`agent.engines.host.HostEngine` that the watcher uses."""

    @property
    def can_run(self) -> bool: ...

    async def down(self) -> None: ...

    async def unhealthy(self, container_ids: Collection[str]) -> set[str]: ...


class ContainerWatcher:
    """Watches the processes of containers, and the health of those that no task follows.

    Attributes:
        unhealthy: the IDs of the containers that :meth:`check_health` has found unhealthy.
    """

    def __init__(
        self,
        engine: WatchedEngine | None = None,
        processes: type[InitProcess] = InitProcess,
        find_empty: NamespaceCheck = empty_namespaces,
    ) -> None:
        self.unhealthy: set[str] = set()
        self._engine = engine
        self._processes = processes
        self._find_empty = find_empty
        self._tracked: dict[str, InitProcess | None] = {}  # None: it had ended already
        self._pidfds: dict[str, int] = {}  # of the tracked processes that are not polled
        self._polled: set[str] = set()
        self._next_look: asyncio.TimerHandle | None = None
        self._found_ended: set[str] = set()
        self._findings = Changes()
        self._exits = Changes()

    def condition(self, container_id: str) -> Condition:
        """Return the condition of a container that was passed to :meth:`track` or :meth:`find`."""
        if container_id not in self._tracked:
            return Condition.UNKNOWN
        process = self._tracked[container_id]
        return Condition.ENDED if process is None or process.has_ended() else Condition.RUNNING

    async def ended(self, containers: Mapping[str, str]) -> set[str]:
        """Return the network namespaces whose container has ended, tracked or not.

        ``containers`` maps the path of each namespace to its container's ID. A process that the
        daemon cannot see may seem to have ended, so the result must only steer traffic.
        """
        if not containers:
            return set()
        ended = set(await asyncio.to_thread(self._find_empty, set(containers)))
        for netns, container_id in containers.items():
            if self.condition(container_id) is Condition.ENDED:
                ended.add(netns)
        return ended

    async def track(self, container_id: str, directory: Path) -> None:
        """Track a container's init process, given its expected directory in ``/proc``."""
        if self.condition(container_id) is Condition.RUNNING:
            return
        if process := self._processes.open(directory, container_id):  # It may have been restarted.
            self._keep(container_id, process)
        elif await asyncio.to_thread(self._processes.is_gone, directory, container_id):
            self._keep(container_id, None)

    async def find(self, container_id: str) -> None:
        """Search for a container's init process and track it, unless a running one is known."""
        if self.condition(container_id) is Condition.RUNNING:
            return
        if process := await asyncio.to_thread(self._processes.find, container_id):
            self._keep(container_id, process)

    def _keep(self, container_id: str, process: InitProcess | None) -> None:
        self.forget(container_id)
        self._tracked[container_id] = process
        pidfd = None if process is None else process.open_pidfd()
        if pidfd is None:
            self._poll(container_id)
        else:
            self._pidfds[container_id] = pidfd
            asyncio.get_running_loop().add_reader(pidfd, self._poll, container_id)

    def _poll(self, container_id: str) -> None:
        self._close_pidfd(container_id)
        self._polled.add(container_id)
        self._exits.notify()
        if self._next_look is None:
            self._schedule_look()

    def _close_pidfd(self, container_id: str) -> None:
        if (pidfd := self._pidfds.pop(container_id, None)) is not None:
            asyncio.get_running_loop().remove_reader(pidfd)
            os.close(pidfd)

    def forget(self, container_id: str) -> None:
        self._close_pidfd(container_id)
        self._polled.discard(container_id)
        if process := self._tracked.pop(container_id, None):
            process.close()

    async def found_ended(self, container_id: Callable[[], str]) -> None:
        """Wait for the next look that finds that a tracked process has ended."""
        await self._findings.changed()
        await self._findings.until(lambda: container_id() in self._found_ended)

    async def exited(self, container_id: Callable[[], str]) -> None:
        """Wait until a tracked process has ended. Only one with a pidfd is noticed at once."""
        await self._exits.until(
            lambda: (
                container_id() in self._polled and self.condition(container_id()) is Condition.ENDED
            )
        )

    def _schedule_look(self) -> None:
        delay = seconds_to_next_poll(LOOK_INTERVAL)
        self._next_look = asyncio.get_running_loop().call_later(delay, self._look)

    def _look(self) -> None:
        """Look at the polled processes. While they all run, this wakes no task."""
        self._found_ended = {id_ for id_ in self._polled if self.condition(id_) is Condition.ENDED}
        if self._found_ended:
            self._findings.notify()
        self._next_look = None
        if self._polled or self._found_ended:
            self._schedule_look()

    @property
    def is_engine_down(self) -> bool:
        return self._engine is not None and not self._engine.can_run

    async def engine_down(self) -> None:
        """Wait until the engine can no longer report exits."""
        await (self._engine.down() if self._engine else asyncio.Event().wait())

    async def check_health(self, container_ids: Collection[str]) -> None:
        """Find out which of some containers are :attr:`unhealthy`."""
        if self._engine is None or not container_ids:
            self.unhealthy = set()
            return
        try:
            self.unhealthy = await self._engine.unhealthy(container_ids)
        except SwarmError as error:  # The last result stands. The node reports an outage.
            log.debug("containers.unreadable", reason=str(error))
