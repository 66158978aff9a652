"""Serves Docker's network driver, and keeps the engine and this node's networks consistent."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from agent.dns.service import DnsService
from agent.engines import plugin, resolver
from agent.engines.docker import Docker
from agent.engines.driver import Driver
from agent.engines.gateways import GatewayBridge
from agent.engines.host import CONNECTED, HostEngine
from agent.engines.lan_containers import LanContainers
from agent.engines.networks import EngineNetworks
from agent.engines.refused import RefusedConnections
from agent.engines.restarts import after_outages, restart_failed
from agent.engines.standalone import StandaloneContainers
from agent.engines.subnets import SharedSubnets
from agent.networks import NetnsOwner, Networks, NetworksGate
from agent.session.service import Session
from swarm.errors import SwarmError
from swarm.model import NodeRole

RETRY: Final = 1.0
SOCKET_CHECK: Final = 10.0
"""Interval between checks that the driver's socket still exists, in seconds."""


log = structlog.get_logger(component="engines")


class DockerPlugin:
    """Integrates one Docker engine with the swarm's networks by serving a network driver.

    Args:
        engine: provides the engine's state and events.
        docker: the engine's API client.
        gate: provides this node's networks while they are running.
        state_dir: the daemon's state directory.
        inherited: the driver's socket, if systemd holds it.
        subnets: keeps the engine's own networks and the swarm's apart.
    """

    def __init__(
        self,
        engine: HostEngine,
        docker: Docker,
        gate: NetworksGate,
        state_dir: Path,
        inherited: socket.socket | None,
        subnets: SharedSubnets,
    ) -> None:
        self._engine = engine
        self._gate = gate
        self._inherited = inherited
        self._docker = docker
        self.networks = EngineNetworks(self._docker, state_dir / "tasks" / "networks", subnets)
        self._group = asyncio.TaskGroup()
        self._containers = StandaloneContainers(engine, docker, gate, self._group)
        self._driver = Driver(
            gate,
            joining=self._containers.joining,
            settled=self._containers.settled,
            removing=self.networks.replace,
            data_root=docker.data_root,
            name_servers=docker.name_servers,
            group=self._group,
            await_link=engine.parts.await_link,
            bridge=GatewayBridge(engine.parts.read_bridge, subnets.gateway_addresses),
            # Docker 28 and later check the MAC address. Assume so while the version is unknown.
            checks_mac=lambda: not docker.version.api or docker.version.api >= (1, 48),
        )
        self.networks.reconnected = self._driver.turned_away.set
        self._refused = RefusedConnections(engine, docker, gate, self._driver.turned_away.set)
        self._server: asyncio.Task[None] | None = None
        self._inode = 0  # The inode of the driver's socket.
        self._binding = asyncio.Lock()

    async def run(self) -> None:
        """Serve the driver until cancelled, also across restarts of the engine."""
        async with self._group:
            self._group.create_task(self._refused.run())
            if self._inherited is not None:
                self._serve(self._inherited, plugin.socket_path(Path("/")))
            while True:
                state = self._engine.state.value
                pause = RETRY
                with contextlib.suppress(SwarmError, OSError):
                    await self._locate_engine()
                    if self._engine.is_up and self._engine.state.value == state:
                        pause = SOCKET_CHECK
                await self._engine.state.changed(pause)

    async def connect(self, networks: Networks, session: Session) -> None:
        """Keep Docker's networks and endpoints in sync with this node's, until cancelled."""

        def in_use() -> set[str]:
            network_ids: set[str] = set()
            for task in session.tasks():
                network_ids.update(assigned.network.id for assigned in task.networks)
            for attachment in networks.attachments():
                if attachment.service:
                    network_ids.add(attachment.network_id)
            return network_ids

        def is_worker() -> bool:
            return session.node is not None and session.node.role is NodeRole.WORKER

        self._containers.tasks = session.tasks
        self._containers.is_worker = is_worker
        async with asyncio.TaskGroup() as group:
            group.create_task(self.networks.run(in_use))
            lans = LanContainers(self._engine, self._docker, self.networks, networks, session)
            group.create_task(lans.run())
            group.create_task(self._offer_dns_bypass(networks.dns))
            group.create_task(
                after_outages(
                    session,
                    self._driver.turned_away,
                    lambda _: restart_failed(self._docker, self.networks.copies),
                )
            )
            reason = ""
            while True:
                try:
                    await self._follow_engine(networks)
                except (SwarmError, OSError) as error:
                    if str(error) != reason:
                        log.info("engine.unfollowed", reason=str(error))
                    reason = str(error)
                await asyncio.sleep(RETRY)

    async def _locate_engine(self) -> None:
        """Find dockerd's root directory, and serve the driver's socket there.

        No API request is made, because dockerd needs the driver to restore its containers before it
        responds to any.
        """
        async with self._binding:
            self._driver.root = await asyncio.to_thread(
                self._engine.parts.root_of, self._docker.path
            )
            path = plugin.socket_path(self._driver.root)
            with contextlib.suppress(FileNotFoundError):
                if path.stat().st_ino == self._inode:
                    return
            sock = plugin.bind(path)
            if self._server is not None:
                self._server.cancel()
            self._server = self._serve(sock, path)

    def _serve(self, sock: socket.socket, path: Path) -> asyncio.Task[None]:
        with contextlib.suppress(FileNotFoundError):
            self._inode = path.stat().st_ino
        log.info("engine.found", socket=str(self._docker.path), plugin=str(path))
        calls = self._refused.observe(self._driver.calls)
        return self._group.create_task(self._engine.parts.serve_driver(sock, calls))

    async def _follow_engine(self, networks: Networks) -> None:
        """Process engine events, and reconcile all endpoints whenever events may have been lost."""
        await self._engine.up()
        with self._engine.events() as events:
            event = CONNECTED
            while True:
                if event is CONNECTED and self._engine.last is self._docker:
                    await self._locate_engine()
                    await self._reconcile(networks)
                    self._driver.turned_away.set()  # Starts may have failed before this agent ran.
                    self._refused.due.set()
                    self.networks.copies = {}
                if event.kind != "container" and not event.member:
                    self.networks.changed.set()
                elif event.action == "rename":
                    self._containers.inspections.request(event.id)
                elif event.member and _is_standalone(networks, event.member):
                    self._containers.inspections.request(event.member)  # Its links may differ.
                event = await events.get()

    async def _offer_dns_bypass(self, dns: DnsService) -> None:
        """Let queries skip Docker's DNS server, and reconsider when a container's networks change.

        This has its own subscription, so that it never waits behind a slow request to Docker.
        """
        dns.find_bypass = partial(resolver.find_bypass, self._docker)
        try:
            with self._engine.events() as events:
                dns.forget_bypass()
                while True:
                    event = await events.get()
                    if event is CONNECTED:
                        dns.forget_bypass()
                    elif event.member:
                        dns.forget_bypass(event.member)
        finally:
            dns.find_bypass = None
            dns.forget_bypass()

    async def _reconcile(self, networks: Networks) -> None:
        """Detach endpoints that the engine no longer has, and refresh the names of the others."""
        await self._driver.detach_left(networks)
        owned = (own for own in networks.attachments() if own.owner is NetnsOwner.DOCKER)
        before = {attachment.endpoint_id: attachment for attachment in owned}
        containers: dict[str, str] = {}
        for network in await self._docker.networks():
            if network.driver != plugin.NAME or not before:
                continue
            endpoints = await self._docker.endpoints(network.id)
            containers |= endpoints
            for endpoint_id in endpoints.keys() & before.keys():
                attachment = before[endpoint_id]
                if attachment.waiting:
                    self._driver.await_interface(networks, network.id, attachment)
                elif (netns := self._driver.relocate(attachment.netns)) != attachment.netns:
                    for sibling in networks.attachments(attachment.container_id):
                        await networks.editor.change(sibling.endpoint_id, netns=netns)
        vanished = before.keys() - containers.keys()
        networks.detacher.withdraw(before[endpoint_id] for endpoint_id in vanished)
        for endpoint_id in vanished:
            log.info("endpoint.vanished", endpoint=endpoint_id)
            await networks.detacher.detach(endpoint_id)
        remaining = before.keys() & containers.keys()
        standalone = {containers[key] for key in remaining if not before[key].service}
        self._containers.inspections.request_in_turn(sorted(standalone - {""}))


def _is_standalone(networks: Networks, container_id: str) -> bool:
    return any(own.service is None for own in networks.attachments(container_id))
