"""Decides what to announce about endpoints whose container nothing else follows.

These are the tasks that an earlier agent has left, and standalone containers while Docker is down.
The decision only steers traffic, and never starts or stops a container.

A task's saved stage says what it did before the restart. Since then it may have exited, become
unhealthy, or been replaced on another node. It stays a backend unless there is evidence of that,
until its :class:`~agent.tasks.task.ServiceTask` confirms it. That takes a manager and the container
engine, either of which may be away for long.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from typing import Final

import structlog

from agent.networks.attachment import Attachment, Exposure, NetnsOwner, Stage
from agent.networks.networks import Networks
from agent.runtime.watcher import ContainerWatcher
from agent.session.service import Session
from swarm.model import TaskState

REVIEW_WAIT: Final = 3.0
"""Seconds for which a new agent delays gossip, to learn which tasks are wanted and healthy."""

HEALTH_INTERVAL: Final = 2.0
"""Seconds between checks of these containers' health."""

REVIEW_INTERVAL: Final = 1.0
"""Seconds between checks of whether these containers have exited or been replaced."""

MAX_REVIEW_RATE: Final = 300
"""Endpoints to check per second. More of them lengthen the interval, as each check lists /proc."""

CATCH_UP: Final = 10.0
"""Seconds that the engine gets after an outage to disconnect the containers that have ended."""

log = structlog.get_logger(component="networks")


class UnconfirmedEndpoints:
    """Limits what is announced about endpoints that no task or engine confirms."""

    def __init__(self, networks: Networks, session: Session, watcher: ContainerWatcher) -> None:
        self._networks = networks
        self._session = session
        self._watcher = watcher
        self._ended: set[str] = set()  # the namespaces of tasks
        self._hidden: list[Attachment] = []  # the endpoints of standalone containers
        self._hidden_until = 0.0
        self._verdicts: dict[str, Exposure] = {}
        self._has_resumed: set[str] = set()

    async def adopt(self) -> None:
        """Decide about the saved endpoints of tasks, before the kernel's rules are written."""
        tasks = (own for own in self._networks.attachments() if own.service is not None)
        self._networks.store.unconfirmed.update(endpoint.endpoint_id for endpoint in tasks)
        if self._networks.store.unconfirmed:
            await self._check_processes()

    async def run(self) -> None:
        """Review the unconfirmed endpoints whenever there are any, until cancelled."""
        session = self._session
        async with asyncio.TaskGroup() as group:
            if self._of_tasks():
                health_checked = asyncio.Event()
                group.create_task(self._follow_health(health_checked))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(REVIEW_WAIT):
                        await session.changes.until(lambda: session.has_all_tasks)
                        await health_checked.wait()
                self._review_tasks()
            self._networks.local.may_announce.set()
            while True:
                if not self._of_tasks() and not self._hidden:
                    await self._networks.store.changes.until(self._standalone)
                    await self._watcher.engine_down()
                count = len(self._networks.store.unconfirmed)
                await self._follow_session(max(REVIEW_INTERVAL, count / MAX_REVIEW_RATE))
                await self._check_processes()

    async def _follow_health(self, checked: asyncio.Event) -> None:
        """Review the tasks after each check of their health, until all are confirmed."""
        while containers := self._containers_in_engine():
            await self._watcher.check_health(containers)
            self._review_tasks()
            checked.set()
            await asyncio.sleep(HEALTH_INTERVAL)
        checked.set()

    async def _follow_session(self, seconds: float) -> None:
        """Review the tasks after each of the managers' updates, for some time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while True:
                    await self._session.changes.changed()
                    self._review_tasks()

    def _of_tasks(self) -> list[Attachment]:
        return self._networks.local.index.select(self._networks.store.unconfirmed)

    def _containers_in_engine(self) -> set[str]:
        running = (own for own in self._of_tasks() if own.netns not in self._ended)
        return {own.container_id for own in running if own.owner.is_foreign}

    def _standalone(self) -> list[Attachment]:
        standalone = self._networks.local.index.by_kind[NetnsOwner.DOCKER, True]
        return [own for own in standalone if not own.waiting]

    async def _check_processes(self) -> None:
        tasks = self._of_tasks()
        standalone = self._standalone() if self._watcher.is_engine_down else []
        containers = {own.netns: own.container_id for own in tasks + standalone}
        ended = await self._watcher.ended(containers)
        # The set only grows, because nothing is found while the engine's directory is missing.
        self._ended.update(own.netns for own in tasks if own.netns in ended)
        exited = {own.attachment_id for own in tasks if own.netns in self._ended}
        self._networks.store.exited_tasks = exited
        self._review_tasks()
        self._review_standalone([own for own in standalone if own.netns in ended])

    def _review_standalone(self, ended: list[Attachment]) -> None:
        """Hide the names of ended containers until the engine has caught up after its outage.

        If it then keeps one connected, that one's process was merely invisible to the daemon.
        """
        now = asyncio.get_running_loop().time()
        if self._watcher.is_engine_down:
            self._hidden_until = now + CATCH_UP
            for endpoint in ended:
                if self._expose(endpoint, Exposure.LOCATION):
                    _log_review(endpoint, Exposure.LOCATION, "its container has no process")
                    self._hidden.append(endpoint)
        elif now >= self._hidden_until:
            for endpoint in self._hidden:
                if self._expose(endpoint, Exposure.FULL):
                    _log_review(endpoint, Exposure.FULL, "the engine keeps it connected")
            self._hidden.clear()

    def _expose(self, endpoint: Attachment, exposure: Exposure) -> bool:
        """Set how much is announced about an endpoint, and return whether that has changed."""
        network = self._networks.local.by_id.get(endpoint.network_id)
        return network is not None and network.expose(endpoint.endpoint_id, exposure)

    def _review_tasks(self) -> None:
        replaced = self._seemingly_replaced()
        for endpoint in self._of_tasks():
            before = self._verdicts.get(endpoint.endpoint_id, Exposure.FULL)
            exposure, reason = self._judge(endpoint, replaced)
            self._expose(endpoint, exposure)
            if exposure is not before:
                _log_review(endpoint, exposure, reason)
            self._verdicts[endpoint.endpoint_id] = exposure
            if before is Exposure.DRAINING and exposure is Exposure.FULL:
                self._has_resumed.add(endpoint.endpoint_id)
            if self._is_unwanted(endpoint):
                # The stage is saved, so that the next agent needs no manager to know this.
                self._networks.backends.set_stage(endpoint.container_id, Stage.DRAINING)

    def _judge(self, endpoint: Attachment, replaced: set[str]) -> tuple[Exposure, str]:
        """Return how much to announce about an unconfirmed endpoint, and why."""
        if endpoint.netns in self._ended:
            return Exposure.NONE, "its container has no process"
        if not self._is_unwanted(endpoint):
            if endpoint.container_id in self._watcher.unhealthy and not _is_fallback(endpoint):
                return Exposure.DRAINING, "its health check has failed"
            if endpoint.endpoint_id in replaced:
                return Exposure.DRAINING, "another task serves in its slot"
            return Exposure.FULL, "it still runs"
        task = self._session.task(endpoint.attachment_id)
        if task is None or task.status.state > TaskState.RUNNING:
            return Exposure.NONE, "the managers have given it up"
        return Exposure.DRAINING, "the managers have shut it down"

    def _is_unwanted(self, endpoint: Attachment) -> bool:
        """Return whether the managers have said that an endpoint's task should not run."""
        session = self._session
        task = session.task(endpoint.attachment_id)
        if task is not None:
            return max(task.desired_state, task.status.state) > TaskState.RUNNING
        # Managers that were restored from a backup do not know the newer tasks.
        service_id = endpoint.service.service_id if endpoint.service else ""
        return session.has_all_tasks and service_id not in session.unconfirmed_services

    def _seemingly_replaced(self) -> set[str]:
        """Return the IDs of the endpoints that gossip shows as replaced, while managers are silent.

        A task gives way only once. Otherwise two unconfirmed tasks of one slot could keep giving
        way to each other.
        """
        if self._session.has_all_tasks:
            return set()
        by_network = defaultdict(list)
        for endpoint in self._of_tasks():
            if endpoint.endpoint_id not in self._has_resumed:
                by_network[endpoint.network_id].append(endpoint)
        return {
            endpoint.endpoint_id
            for network_id, endpoints in by_network.items()
            for endpoint in self._networks.local.by_id[network_id].with_remote_rivals(endpoints)
        }


def _is_fallback(endpoint: Attachment) -> bool:
    """Return whether a task is starting, and may need to be reached to pass its health check."""
    service = endpoint.service
    return service is not None and service.fallback and service.stage is Stage.STARTING


def _log_review(endpoint: Attachment, exposure: Exposure, reason: str) -> None:
    name = endpoint.container_name
    log.info("endpoint.reviewed", container=name, exposure=exposure.name, reason=reason)
