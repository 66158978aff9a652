"""Follows Docker's containers on the swarm's macvlan and ipvlan networks, called LANs here.

Docker connects them without our driver. This module reads their endpoints from the engine, passes
them to :mod:`agent.networks.lans`, and gives the containers our DNS server.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog

from agent.dns.redirect import ADDRESS as ENGINE_RESOLVER
from agent.engines import sandboxes
from agent.engines.descriptions import read_container
from agent.engines.detect import Event
from agent.engines.docker import Docker
from agent.engines.host import CONNECTED, HostEngine
from agent.engines.inspections import Inspections
from agent.engines.networks import EngineNetworks
from agent.lifecycle.supervision import cancel
from agent.networks import Attachment, NetnsOwner, Networks, ServiceConfig, Stage
from agent.networks.attachment import names_of_task
from agent.session.service import Session
from swarm.contract import SHORT_ID, TASK_LABEL
from swarm.docker.client import EngineError
from swarm.docker.containers import EndpointJson, InspectedContainer, endpoints_of, sandbox_of
from swarm.errors import SwarmError
from swarm.linux.netns import netns_exists
from swarm.linux.peers import below
from swarm.model import Network, TaskState

RETRY: Final = 1.0
NOT_FOUND: Final = 404

log = structlog.get_logger(component="engines")


class LanContainers:
    """Keeps this node's endpoints on LANs equal to those in the engine."""

    def __init__(
        self,
        engine: HostEngine,
        docker: Docker,
        copies: EngineNetworks,
        networks: Networks,
        session: Session,
    ) -> None:
        self._engine = engine
        self._docker = docker
        self._copies = copies
        self._networks = networks
        self._lans = networks.local.lans
        self._session = session
        self._group = asyncio.TaskGroup()
        self._by_copy: Mapping[str, Network] = {}  # by the engine's ID
        self._watching: asyncio.Task[None] | None = None
        self._refresh_soon = Inspections(self._group, self._refresh).request

    async def run(self) -> None:
        """Follow the engine until cancelled."""
        async with self._group:
            self._group.create_task(self._refresh_restored_tasks())
            while True:
                try:
                    await self._follow()
                except SwarmError as error:
                    log.debug("lans.unfollowed", reason=str(error))
                await asyncio.sleep(RETRY)

    async def _follow(self) -> None:
        await self._engine.up()
        with self._engine.events() as events:
            event = CONNECTED
            while True:
                if self._engine.last is self._docker:
                    await self._handle(event)
                event = await events.get()

    async def _handle(self, event: Event) -> None:
        if event is CONNECTED:
            await cancel(self._watching)  # a new dockerd may have another directory
            await self._update_networks(known=())
            for attachment in self._lans.attachments():
                self._refresh_soon(attachment.container_id)
        elif event.member:
            if event.id in self._by_copy or self._lans.attachments(event.member):
                self._refresh_soon(event.member)
        elif event.kind == "network":
            await self._update_networks(known=self._by_copy)
        elif self._lans.attachments(event.id):
            self._refresh_soon(event.id)

    async def _update_networks(self, known: Collection[str]) -> None:
        """List the LANs, and look for containers on the copies that are not ``known``."""
        self._by_copy = await self._copies.lans()
        await self._update_dns(self._lans.set_networks(self._by_copy.values()))
        if not self._by_copy:
            await cancel(self._watching)
        elif self._watching is None or self._watching.done():
            self._watching = self._group.create_task(self._watch_sandboxes())
        for copy_id in self._by_copy.keys() - known:
            for container_id in filter(None, (await self._docker.endpoints(copy_id)).values()):
                self._refresh_soon(container_id)

    async def _refresh_restored_tasks(self) -> None:
        """Compare the containers of an earlier agent with their tasks, once those have arrived."""
        while not self._session.has_all_tasks:
            await self._session.active()
            await asyncio.sleep(RETRY)
        for attachment in self._lans.attachments():
            if attachment.service is not None:
                self._refresh_soon(attachment.container_id)

    async def _watch_sandboxes(self) -> None:
        try:
            await sandboxes.watch(
                self._docker, lambda path: self._group.create_task(self._prepare(path))
            )
        except (SwarmError, OSError) as error:
            consequence = "a new container's first DNS queries may miss the other nodes"
            log.warning("lans.sandboxes.unwatched", reason=str(error), consequence=consequence)

    async def _prepare(self, sandbox: Path) -> None:
        """Give a starting container on a LAN its DNS server, before it can be inspected."""
        container_id = await asyncio.to_thread(sandboxes.container_in, sandbox)
        try:
            names = await self._docker.network_names(container_id) if container_id else []
        except SwarmError:
            return  # The engine's event for the container triggers another attempt.
        lans = [lan for lan in self._by_copy.values() if lan.spec.annotations.name in names]
        if lans and not self._lans.in_sandbox(sandbox.name):
            await self._set(container_id, [_awaited(lan, container_id, sandbox) for lan in lans])
            self._refresh_soon(container_id)

    async def _refresh(self, container_id: str) -> None:
        try:
            endpoints = await self._docker.inspect(container_id, self._read_endpoints)
        except SwarmError as error:
            known = self._lans.attachments(container_id)
            endpoints = [own for own in known if netns_exists(own.netns)]
            if isinstance(error, EngineError) and error.code == NOT_FOUND:
                endpoints = []
            elif self._engine.is_up:  # Otherwise, retry when the engine is back.
                self._refresh_soon(container_id)
                await asyncio.sleep(RETRY)
        await self._set(container_id, endpoints)

    def _read_endpoints(self, description: InspectedContainer) -> list[Attachment]:
        container = read_container(description)
        sandbox = below(self._docker.root, sandbox_of(description))
        attachments = []
        for endpoint in endpoints_of(description).values():
            lan = self._by_copy.get(endpoint["NetworkID"])
            endpoint_id = endpoint["EndpointID"]
            if lan is None or not endpoint_id or not description["State"]["Running"]:
                continue
            attachment = replace(
                _awaited(lan, container.id, sandbox),
                endpoint_id=endpoint_id,
                addresses=_addresses(endpoint),
                waiting=False,
                **container.fields_of(endpoint_id),
            )
            if TASK_LABEL in container.labels:
                attachment = self._as_task(attachment, container.labels[TASK_LABEL], description)
            attachments.append(attachment)
        return attachments

    def _as_task(
        self, attachment: Attachment, task_id: str, description: InspectedContainer
    ) -> Attachment:
        """Return an endpoint with the names of its task's service, and the task's stage."""
        task = self._session.task(task_id)
        service = ServiceConfig()
        for known in self._lans.attachments(attachment.container_id):
            if known.network_id == attachment.network_id and known.service is not None:
                service = known.service  # a restarted agent may have no tasks yet
        for assigned in task.networks if task else ():
            if task is not None and assigned.network.id == attachment.network_id:
                service = names_of_task(task, assigned)
        is_stopping = self._session.has_all_tasks
        if task is not None:
            is_stopping = task.desired_state > TaskState.RUNNING
        health = (description["State"].get("Health") or {}).get("Status") or "healthy"
        if not service.service_id or health != "healthy":
            stage = Stage.STARTING
        else:
            stage = Stage.DRAINING if is_stopping else Stage.SERVING
        hostname = description["Config"]["Hostname"]
        aliases = () if hostname in {"", attachment.container_id[:SHORT_ID]} else (hostname,)
        return replace(attachment, service=replace(service, stage=stage), aliases=aliases)

    async def _set(self, container_id: str, attachments: list[Attachment]) -> None:
        before = self._lans.attachments(container_id)
        self._lans.set_endpoints(container_id, attachments)
        await self._update_dns([*before, *attachments])

    async def _update_dns(self, changed: Iterable[Attachment]) -> None:
        """Update the DNS servers in the network namespaces of changed endpoints."""
        ids = {own.sandbox: own.container_id for own in changed}
        overlays = (own for own in self._networks.attachments() if own.sandbox in ids)
        for container_id in {*ids.values(), *(own.container_id for own in overlays)}:
            try:
                await self._networks.editor.refresh_dns(container_id)
            except SwarmError as error:
                log.warning("dns.update.failed", container=container_id, reason=str(error))


def _awaited(lan: Network, container_id: str, sandbox: Path) -> Attachment:
    """Return a container's endpoint on a LAN, as far as it is known before the container runs."""
    return Attachment(
        endpoint_id=f"{container_id}-{lan.id}",
        attachment_id="",
        network_id=lan.id,
        target=lan.id,
        container_id=container_id,
        container_name=container_id[:SHORT_ID],
        netns=str(sandbox),
        interface="",
        mac="",
        addresses=(),
        owner=NetnsOwner.DOCKER,
        upstreams=(ENGINE_RESOLVER,),
        waiting=True,
        links=None,
    )


def _addresses(endpoint: EndpointJson) -> tuple[str, ...]:
    """Return an endpoint's addresses in CIDR form, IPv4 first."""
    ipv4 = endpoint.get("IPAddress"), endpoint.get("IPPrefixLen")
    ipv6 = endpoint.get("GlobalIPv6Address"), endpoint.get("GlobalIPv6PrefixLen")
    return tuple(f"{address}/{length}" for address, length in (ipv4, ipv6) if address)
