"""Announces a task as a backend of its service, drains it and withdraws it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection
from functools import cached_property

import structlog

from agent.networks import Attachment, Networks, ServiceConfig, Stage
from agent.networks.current import CurrentNetworks
from agent.networks.network import is_overlay
from agent.tasks import spec
from agent.tasks.endpoints import overlays
from agent.tasks.listening import ListeningCheck, versions_by_port
from agent.tasks.timing import TaskTiming
from swarm.model import Task
from swarm.settings.addressing import has_fallback
from swarm.timing import UNLIST_DELAY

log = structlog.get_logger(component="tasks")


class Backend:
    """A task's endpoints, as load balancers and DNS see them.

    Draining and withdrawing also work while the node's networks have not started. ``task`` returns
    the latest version of the task.
    """

    def __init__(
        self,
        task: Callable[[], Task],
        networks: CurrentNetworks,
        timing: TaskTiming,
        listening: ListeningCheck,
    ) -> None:
        self._task = task
        self._current = networks
        self._timing = timing
        self._listening = listening
        self._has_listened = False

    @property
    def _networks(self) -> Networks:
        return self._current.require()

    @property
    def _id(self) -> str:
        """The ID of the container that has the task's endpoints, or empty if there are none."""
        return self._networks.task_container(self._task().id)

    def attachments(self) -> list[Attachment]:
        return self._networks.attachments(self._id) if self._current.running else []

    @property
    def lacks_endpoints(self) -> bool:
        """Whether the task has no endpoint on one of its overlay networks."""
        wanted = sum(is_overlay(assigned.network) for assigned in self._task().networks)
        return len(self.attachments()) < wanted

    def set_stage(self, stage: Stage) -> None:
        if self._current.running:
            self._networks.backends.set_stage(self._id, stage)

    def confirm(self) -> None:
        """Record that a task of an earlier agent runs, and is wanted."""
        self._networks.backends.confirm(self._id)

    def announce_names(self) -> None:
        self._networks.backends.announce_names(self._id)

    def announce_fallback(self) -> None:
        if self._current.running:
            fallback = has_fallback(self._task().service_annotations.labels)
            self._networks.backends.set_fallback(self._id, fallback=fallback)

    def announce_balancing(self) -> None:
        self._networks.backends.set_balancing(self._id, spec.balancing_options(self._task()))

    async def check_listening(self) -> bool:
        """Return whether the task listens. If so, it is never again announced as portless."""
        attachments = self.attachments()
        if not attachments:
            return False
        ports = spec.target_ports(self._task())
        versions = await asyncio.to_thread(self._listening, attachments[0].netns, ports)
        if versions:
            self._has_listened = True
            self._networks.backends.set_portless(self._id, "")
        return bool(versions)

    @cached_property
    def _digest(self) -> str:
        return spec.spec_digest(self._task())

    @property
    def may_be_portless(self) -> bool:
        """Whether the task publishes no port, and has not been seen listening."""
        endpoint = self._task().endpoint
        return not self._has_listened and not (endpoint and endpoint.ports)

    @property
    def is_portless(self) -> bool:
        """Whether the task is announced as one that listens on no port."""
        service = self._service_config()
        return service is not None and bool(service.portless)

    def is_like_portless_peers(self) -> bool:
        """Return whether another task runs this spec without listening, and none listens.

        A changed spec may crash or listen. A peer that listens may be the task's predecessor, which
        has to serve until this one does.
        """
        if not self.may_be_portless:
            return False
        return self._networks.backends.has_only_portless_peers(self._id, self._digest)

    def announce_portless(self) -> None:
        if self.may_be_portless:
            self._networks.backends.set_portless(self._id, self._digest)

    async def check_sockets(self, *, is_late: bool) -> bool:
        """Announce changes to a running task's sockets. Return whether checking can stop."""
        if not self.may_be_portless or not overlays(self._task()):
            return await self.check_ipv6()
        await self.check_listening()
        self.announce_portless()  # an earlier agent may not have done so
        return self._has_listened or is_late

    async def check_ipv6(self) -> bool:
        """Announce the mesh's ports that accept only IPv4. Return whether checking can stop.

        A server may open its ports, or its sockets for the two IP versions, at different times.
        """
        for attachment in self.attachments():
            in_mesh = attachment.service is not None and attachment.service.ports
            if in_mesh and any(ip.version == 6 for ip in attachment.ips):
                ports = spec.target_ports(self._task())
                found = await asyncio.to_thread(versions_by_port, attachment.netns, ports)
                ipv4_ports = [port for port, versions in found.items() if versions == {4}]
                self._networks.backends.set_ipv4_ports(self._id, ipv4_ports)
                return all(6 in versions for versions in found.values())
        return True

    def is_overdue(self, seconds: float) -> bool:
        """Return whether to stop waiting for the task to listen, and treat it as running."""
        if seconds <= self._timing.listen:
            return False
        if seconds > self._timing.takeover or not spec.target_ports(self._task()):
            return True
        return not self._networks.backends.has_other_backends(self._id, in_slot=True)

    def _service_config(self) -> ServiceConfig | None:
        for attachment in self.attachments():
            if attachment.service is not None:
                return attachment.service
        return None

    def stage(self) -> Stage | None:
        service = self._service_config()
        return None if service is None else service.stage

    async def drain(self, ended: asyncio.Future[None]) -> None:
        """Send new connections to other backends, and wait until the existing ones have ended.

        Without another backend, waiting would only prolong the outage. In that case, wait only if
        the label ``overswarm.grace`` is set.
        """
        if self._current.running is None:
            # Without gossip, it is the managers who tell the other nodes to avoid the task.
            if overlays(self._task()):
                await asyncio.wait((ended,), timeout=UNLIST_DELAY)
            return
        container_id = self._id
        timing = self._timing
        attachments = self._networks.attachments(container_id)
        if not any(
            attachment.service is not None and attachment.service.service_id
            for attachment in attachments
        ):
            return
        configured_grace = spec.balancing_options(self._task()).grace
        loop = asyncio.get_running_loop()

        def worthwhile() -> bool:
            return configured_grace is not None or self._networks.backends.has_other_backends(
                container_id
            )

        deadline = loop.time() + timing.successor
        while not worthwhile() and not ended.done() and loop.time() < deadline:
            await asyncio.wait((ended,), timeout=timing.poll)
        self._networks.backends.set_stage(container_id, Stage.DRAINING)
        if not worthwhile():
            return
        started = loop.time()
        await asyncio.wait((ended,), timeout=timing.propagation)
        drain_seconds = timing.drain if configured_grace is None else configured_grace
        deadline = started + timing.propagation + drain_seconds
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):  # Counting may hang with the data plane.
                while not ended.done() and worthwhile():
                    if not await self._networks.backends.count_connections(container_id):
                        break
                    await asyncio.wait((ended,), timeout=timing.propagation / 8)
        log.info("task.drained", task=self._task().id, seconds=round(loop.time() - started, 1))

    def withdraw(self) -> None:
        """Stop announcing the task, and free its host ports for a replacement on this node."""
        if self._current.running:
            self._networks.detacher.withdraw(self.attachments())
            self._networks.clients.remove_task(self._task().id)

    def withdraw_endpoints(self, endpoint_ids: Collection[str]) -> None:
        """Stop announcing the endpoints of a run that has ended. A restart gets new ones."""
        if endpoint_ids and self._current.running:
            ended = [each for each in self.attachments() if each.endpoint_id in endpoint_ids]
            self._networks.detacher.withdraw(ended)

    async def detach(self) -> None:
        """Remove the task's endpoints. If the networks have not started, this does nothing."""
        if self._current.running:
            await self._networks.detacher.detach_container(self._id)
