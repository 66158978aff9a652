"""Connects Docker on this host with our networks, for as long as both run."""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Final

import structlog

from agent.engines import plugin
from agent.engines.docker import Docker, root_of
from agent.engines.driver import Driver
from agent.networks import Networks
from agent.session.service import Session
from swarm.docker.client import EngineError
from swarm.errors import SwarmError, UnimplementedError
from swarm.model import Network

RETRY: Final = 1.0
SYNC_RETRY: Final = 10.0
"""Seconds until the engine is asked again to create or remove a network that it refused."""
CONNECT_PAUSE: Final = 0.05
OLD_MANAGER_RETRY: Final = 300.0

log = structlog.get_logger(component="engines")


class EngineService:
    """Our networks in one Docker engine.

    Args:
        path: of the engine's socket.
        networks: of this node; ready.
        session: with a manager.
    """

    def __init__(self, path: Path, *, networks: Networks, session: Session) -> None:
        self._path = path
        self._networks = networks
        self._session = session
        self._docker = Docker(path)
        self._wanted: dict[str, Network] | None = None
        """The attachable networks by id, None before a manager has told."""
        self._changed = asyncio.Event()
        self._follower: asyncio.Task[None] | None = None
        self._server: asyncio.Task[None] | None = None
        self._inode = 0  # of the plugin's socket

    async def run(self) -> None:
        """Serve the engine until cancelled, also across its restarts."""
        try:
            async with asyncio.TaskGroup() as group:
                driver = Driver(
                    self._networks, joining=self._docker.joining, settled=self._settled, group=group
                )
                self._follower = group.create_task(self._follow_networks())
                group.create_task(self._synchronize())
                reason = ""
                while True:
                    try:
                        await self._serve_plugin(driver, group)
                        await self._follow_engine(driver)
                    except (SwarmError, OSError) as error:
                        if str(error) != reason:
                            log.info("engine.lost", reason=str(error))
                        reason = str(error)
                    await asyncio.sleep(RETRY)
        finally:
            await self._docker.close()

    async def withdraw(self) -> None:
        """Remove our networks from the engine, because this node leaves the cluster."""
        if self._follower is not None:
            self._follower.cancel()
        self._wanted = None
        for network_id in (await self._docker.networks()).values():
            await self._docker.remove_network(network_id, force=True)

    async def _serve_plugin(self, driver: Driver, group: asyncio.TaskGroup) -> None:
        """Serve the driver's socket where dockerd looks for it.

        It is there before dockerd answers, because that starts the containers of its last run first.
        """
        driver.root = await asyncio.to_thread(root_of, self._path)
        path = plugin.socket_path(driver.root)
        with contextlib.suppress(FileNotFoundError):
            if path.stat().st_ino == self._inode:
                return
        if self._server is not None:
            self._server.cancel()
        sock = plugin.inherited(path) or plugin.bind(path)
        self._inode = path.stat().st_ino
        self._server = group.create_task(plugin.serve(sock, driver.calls))
        log.info("engine.found", socket=str(self._path), plugin=str(path))

    # -- networks --------------------------------------------------------------------------------

    async def _follow_networks(self) -> None:
        while True:
            await self._session.active()
            try:
                async for networks in self._session.watch_networks():
                    self._wanted = {network.id: network for network in networks}
                    self._changed.set()
            except UnimplementedError:
                log.info("engine.networks.unknown", reason="Docker's managers do not list networks")
                await asyncio.sleep(OLD_MANAGER_RETRY)
            except SwarmError as error:
                log.debug("engine.networks.interrupted", reason=str(error))
                await asyncio.sleep(RETRY)

    async def _synchronize(self) -> None:
        """Have the engine know exactly the attachable networks."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            if self._wanted is None:
                continue
            try:
                if await self._synchronize_once(self._wanted):
                    continue
            except SwarmError as error:
                log.info("engine.networks.delayed", reason=str(error))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SYNC_RETRY):
                    await self._changed.wait()
            self._changed.set()

    async def _synchronize_once(self, wanted: dict[str, Network]) -> bool:
        """Create and remove networks of the engine; return whether it accepted all changes."""
        if not await self._docker.can_have_networks():
            return True
        known = await self._docker.networks()
        accepted = True
        for ours, theirs in known.items():
            if ours not in wanted:
                try:
                    await self._docker.remove_network(theirs)
                    log.info("engine.network.removed", network=ours)
                except EngineError as error:
                    accepted = False
                    log.warning("engine.network.kept", network=ours, reason=str(error))
        for network in wanted.values():
            if network.id not in known:
                name = network.spec.annotations.name
                try:
                    await self._docker.create_network(network)
                    log.info("engine.network.created", network=network.id, name=name)
                except SwarmError as error:
                    accepted = False
                    log.warning("engine.network.refused", name=name, reason=str(error))
        return accepted

    # -- containers ------------------------------------------------------------------------------

    async def _follow_engine(self, driver: Driver) -> None:
        """Compare everything with the engine, and then follow its events until the connection ends."""
        events = self._docker.events(since=time.time())
        await self._reconcile(driver)
        self._changed.set()
        async for kind, action, item_id in events:
            if kind == "network":
                self._changed.set()
            elif action == "rename":
                await self._learn(item_id)

    async def _reconcile(self, driver: Driver) -> None:
        """Detach endpoints that the engine no longer has, and learn what the others are called now."""
        before = {each.endpoint_id: each for each in self._networks.attachments() if each.engine}
        if not before:
            return
        containers: dict[str, str] = {}
        for network_id in (await self._docker.networks()).values():
            endpoints = await self._docker.endpoints(network_id)
            containers |= endpoints
            for endpoint_id in endpoints.keys() & before.keys():
                attachment = before[endpoint_id]
                if attachment.waiting:
                    driver.await_interface(network_id, attachment)
                elif (netns := driver.relocate(attachment.netns)) != attachment.netns:
                    await self._networks.change(endpoint_id, netns=netns)
        for endpoint_id in before.keys() - containers.keys():
            log.info("endpoint.vanished", endpoint=endpoint_id)
            await self._networks.detach(endpoint_id)
        for container_id in {containers[each] for each in before.keys() & containers.keys()} - {""}:
            await self._learn(container_id)

    async def _settled(self, docker_network: str, endpoint_id: str) -> None:
        container_id = ""
        while not container_id:  # until dockerd has finished connecting it
            containers = await self._docker.endpoints(docker_network)
            if endpoint_id not in containers:
                return
            container_id = containers[endpoint_id]
            await asyncio.sleep(0 if container_id else CONNECT_PAUSE)
        await self._learn(container_id)

    async def _learn(self, container_id: str) -> None:
        """Update the names of a container's endpoints."""
        try:
            container = await self._docker.container(container_id)
        except EngineError:
            return  # it has been removed
        own = {each.endpoint_id for each in self._networks.attachments() if each.engine}
        for endpoint_id, aliases in container.aliases.items():
            if endpoint_id in own:
                await self._networks.change(
                    endpoint_id, container_name=container.name, aliases=aliases
                )
