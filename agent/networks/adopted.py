"""Decides what to announce about the tasks that an earlier agent has left.

A task's saved stage says what it did before the restart. Since then it may have exited, become
unhealthy, or been replaced on another node. It stays a backend unless there is evidence of that,
until its :class:`~agent.tasks.task.ServiceTask` confirms it. That takes a manager and the container
engine, either of which may be away for long.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final, TypeAlias

import structlog

from agent.networks.attachment import Attachment, Exposure, Stage
from agent.networks.networks import Networks
from agent.session.service import Session
from swarm.model import TaskState

MANAGER_WAIT: Final = 3.0
"""Seconds for which a restarted agent delays gossip, to learn which of its tasks are wanted."""

REVIEW_INTERVAL: Final = 1.0
"""Seconds between checks of whether unconfirmed tasks have exited or been replaced."""

NamespaceCheck: TypeAlias = Callable[[Collection[str]], Collection[str]]
"""A blocking function that returns those of some network namespaces that have no process."""

log = structlog.get_logger(component="networks")


class AdoptedTasks:
    """Limits what is announced about the endpoints in :attr:`Networks.unconfirmed`."""

    def __init__(self, networks: Networks, session: Session, find_empty: NamespaceCheck) -> None:
        self._networks = networks
        self._session = session
        self._find_empty = find_empty
        self._empty: set[str] = set()
        self._verdicts: dict[str, Exposure] = {}
        self._has_resumed: set[str] = set()

    async def adopt(self) -> None:
        """Decide about the saved endpoints of tasks, before the kernel's rules are written."""
        tasks = (own for own in self._networks.attachments() if own.service is not None)
        self._networks.unconfirmed.update(endpoint.endpoint_id for endpoint in tasks)
        if self._networks.unconfirmed:
            await self._check_processes()

    async def run(self) -> None:
        """Review the unconfirmed tasks until none is left."""
        session = self._session
        if self._endpoints():
            await self._check_processes()
            await session.changes.until(lambda: session.has_all_tasks, MANAGER_WAIT)
            self._review()
        self._networks.local.may_announce.set()
        while self._endpoints():
            await session.changes.changed(REVIEW_INTERVAL)
            self._review()
            await self._check_processes()

    def _endpoints(self) -> list[Attachment]:
        unconfirmed = self._networks.unconfirmed
        return [own for own in self._networks.attachments() if own.endpoint_id in unconfirmed]

    async def _check_processes(self) -> None:
        namespaces = {endpoint.netns for endpoint in self._endpoints()}
        # The set only grows, because nothing is found while the engine's directory is missing.
        self._empty.update(await asyncio.to_thread(self._find_empty, namespaces))
        self._review()

    def _review(self) -> None:
        for endpoint in self._endpoints():
            network = self._networks.local.by_id[endpoint.network_id]
            before = self._verdicts.get(endpoint.endpoint_id, Exposure.FULL)
            exposure, reason = self._judge(endpoint)
            network.expose(endpoint.endpoint_id, exposure)
            if exposure is not before:
                name = endpoint.container_name
                log.info("endpoint.reviewed", container=name, exposure=exposure.name, reason=reason)
            self._verdicts[endpoint.endpoint_id] = exposure
            if before is Exposure.DRAINING and exposure is Exposure.FULL:
                self._has_resumed.add(endpoint.endpoint_id)
            if self._is_unwanted(endpoint):
                # The stage is saved, so that the next agent needs no manager to know this.
                self._networks.set_stage(endpoint.container_id, Stage.DRAINING)

    def _judge(self, endpoint: Attachment) -> tuple[Exposure, str]:
        """Return how much to announce about an unconfirmed endpoint, and why."""
        if endpoint.netns in self._empty:
            return Exposure.NONE, "its container has no process"
        if not self._is_unwanted(endpoint):
            if endpoint.container_id in self._networks.unhealthy:
                return Exposure.DRAINING, "its health check has failed"
            if self._seems_replaced(endpoint):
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

    def _seems_replaced(self, endpoint: Attachment) -> bool:
        """Return whether gossip shows a replacement, while the managers have said nothing.

        A task gives way only once. Otherwise two unconfirmed tasks of one slot could keep giving
        way to each other.
        """
        if self._session.has_all_tasks or endpoint.endpoint_id in self._has_resumed:
            return False
        return self._networks.local.by_id[endpoint.network_id].has_remote_rival(endpoint)
