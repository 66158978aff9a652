"""Serves the plugin sockets that container engines call, whatever state the node is in.

An engine waits indefinitely for a call that was accepted, so a socket that nobody serves would keep
Docker from starting.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import select
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc.aio
import structlog

from agent.dataplane import Dataplane
from agent.engines import plugin
from agent.engines.cni.files import SOCKET
from agent.engines.cni.server import CniServer
from agent.engines.cni.service import CniService
from agent.engines.detect import DOCKER, PODMAN, find_engine
from agent.engines.host import HostEngine
from agent.engines.subnets import SharedSubnets
from agent.lifecycle.supervision import first_of
from agent.networks import Networks, NetworksGate
from agent.session.events import SessionPhase
from agent.session.service import Session
from agent.session.wire import SwarmSubnets, networks_untrusted, subnets_untrusted
from agent.status import NodeStatus
from agent.watched import Watched, next_poll
from swarm.api.overswarm.v1.networks_pb2 import ConfirmNetworksRequest, WatchNetworksRequest
from swarm.api.overswarm.v1.networks_pb2_grpc import AttachableNetworksStub
from swarm.errors import SwarmError, UnavailableError, UnimplementedError
from swarm.model import Network, NetworkAttachment

if TYPE_CHECKING:
    from agent.engines.docker_plugin import DockerPlugin

ENGINE_PAUSE: Final = 0.5
"""Seconds between two checks for a Docker engine."""

WITHDRAW_OUTAGE: Final = 30.0
"""Length of an engine outage after which a leaving node leaves its networks there, in seconds."""

log = structlog.get_logger(component="engines")


class Plugins:
    """Docker's network driver and the CNI plugin's server.

    Args:
        run_dir: the daemon's run directory.
        state_dir: the daemon's state directory.
        engine: the host's container engine.
        status: explains to the engines why a call fails.
        cni_server: creates the server that the CNI plugin calls.
        cni_service: creates the writer of the runtimes' network files.

    Attributes:
        subnets: the subnets of the swarm and of the engines' own networks.
    """

    def __init__(
        self,
        run_dir: Path,
        state_dir: Path,
        engine: HostEngine,
        status: NodeStatus,
        *,
        cni_server: type[CniServer] = CniServer,
        cni_service: type[CniService] = CniService,
    ) -> None:
        self._run_dir = run_dir
        self._state_dir = state_dir
        self.engine = engine
        self.subnets = SharedSubnets()
        self._gate = NetworksGate(status)
        self._has_docker = False
        self._docker: Watched[DockerPlugin | None] = Watched(None)
        self._attachable: Watched[tuple[Network, ...] | None] = Watched(None)
        self._cni: CniService | None = None
        self._session: Session | None = None
        self._create_cni = cni_service
        self._cni_server = cni_server(run_dir / SOCKET, self._gate, no_manager=self._no_manager)

    async def run(self) -> None:
        """Serve the sockets until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._cni_server.run())
            group.create_task(self._serve_docker())

    @property
    def attachable(self) -> Sequence[Network]:
        """The swarm's attachable networks, once a manager has listed them."""
        return self._attachable.value or ()

    async def networks(self) -> Networks:
        """Return the node's networks, after waiting for them as long as an engine's call would."""
        return await self._gate.require()

    def _no_manager(self) -> str:
        if self._session is None or self._session.phase is SessionPhase.ACTIVE:
            return ""
        return self._session.last_error or "not connected yet"

    async def _serve_docker(self) -> None:
        """Wait for Docker to appear, then serve its network driver.

        Hosts without Docker never load the HTTP library.
        """
        inherited = plugin.inherited(plugin.socket_path(Path("/")))
        waiting = select.poll()
        if inherited is not None:
            waiting.register(inherited, select.POLLIN)
        while (path := find_engine(self.engine.chosen)) in {None, PODMAN}:
            if waiting.poll(0):  # dockerd calls although its own socket is elsewhere
                path = None
                break
            await next_poll(ENGINE_PAUSE)
        self._has_docker = True
        service = await asyncio.to_thread(importlib.import_module, "agent.engines.docker_plugin")
        docker = await self.engine.docker(path or self.engine.chosen or DOCKER)
        driver = service.DockerPlugin(
            self.engine, docker, self._gate, self._state_dir, inherited, self.subnets
        )
        self._docker.set(driver)
        await driver.run()

    async def driver_loaded(self) -> None:
        """Wait until Docker's network driver has read its files, if this host has Docker."""
        if self._has_docker:
            docker = await self._wait_for_docker()
            await docker.networks.load()

    async def connect(self, networks: Networks, session: Session, dataplane: Dataplane) -> None:
        """Offer a node's networks to the engines until cancelled."""

        def known() -> Iterator[Network]:
            yield from self._attachable.value or ()
            yield from (local.network for local in networks.in_use())
            yield from (assigned.network for task in session.tasks() for assigned in task.networks)

        self._cni = self._create_cni(self._run_dir, self._attachable, self.subnets)
        self._session = session
        try:
            with self._gate.open(networks), self.subnets.running(dataplane, known):
                async with asyncio.TaskGroup() as group:
                    group.create_task(session.follow(self._read_networks, self._networks_ended))
                    group.create_task(self._cni.run())
                    group.create_task(self._cni_server.refused.restart(session))
                    docker = await self._wait_for_docker()
                    docker.networks.attachable = self._attachable.value
                    group.create_task(docker.connect(networks, session))
                    group.create_task(self._follow_subnets(docker))
                    async for attachable in self._attachable:
                        docker.networks.attachable = attachable
                        docker.networks.changed.set()
        finally:
            self._cni = self._session = None
            self._attachable.set(None)

    async def _follow_subnets(self, docker: DockerPlugin) -> None:
        async for _ in self.subnets.swarm:
            docker.networks.changed.set()

    async def read_subnets(self) -> None:
        """Read the subnets of the engines' own networks now."""
        await self.subnets.swarm.until(lambda: self.subnets.swarm.value is not None)
        if self._cni is not None:
            await self._cni.read()
        await self.read_docker_networks()

    async def read_docker_networks(self) -> None:
        """Read Docker's networks now, if it is running."""
        if self._docker.value is not None and self.engine.is_up:
            await self._docker.value.networks.refresh()

    async def reserve_subnets(self, network: Network) -> None:
        """Wait until this host's engines avoid the subnets of a new network."""
        await self.subnets.swarm.until(lambda: self.subnets.is_listed(network))
        await self.subnets.reserve()
        if self._cni is not None:
            await self._cni.update()

    async def _read_networks(self, channel: grpc.aio.Channel) -> None:
        stub = AttachableNetworksStub(channel)

        async def read() -> None:
            request = WatchNetworksRequest(confirms=True, wants_subnets=True)
            async for message in stub.WatchNetworks(request):
                self._attachable.set(networks_untrusted(message))
                self.subnets.set_swarm(subnets_untrusted(message))

        await first_of(read(), self._confirm_networks(channel))

    async def _confirm_networks(self, channel: grpc.aio.Channel) -> None:
        """Tell the leader whenever Docker, if this host has it, has been given new networks."""
        stub = AttachableNetworksStub(channel)
        async for networks in self._attachable:
            version = _newest_version(networks)
            if not version:
                continue
            await self._wait_until_applied(version)
            # The leader stops waiting by itself.
            with contextlib.suppress(grpc.aio.AioRpcError):
                await stub.ConfirmNetworks(ConfirmNetworksRequest(version=version))

    async def _wait_until_applied(self, version: int) -> None:
        if self._docker.value is None:
            return
        async for applied in self._docker.value.networks.applied:
            # The network with that version may have been removed in the meantime.
            if _newest_version(applied) >= version or applied == self._attachable.value:
                return

    def _networks_ended(self, reason: SwarmError) -> None:
        if isinstance(reason, UnimplementedError):  # Docker's managers do not list networks
            self._attachable.set(())
            self.subnets.set_swarm(SwarmSubnets())

    async def _wait_for_docker(self, seconds: float | None = None) -> DockerPlugin:
        await self._docker.until(lambda: self._docker.value, seconds)
        if self._docker.value is None:
            raise UnavailableError("Docker's socket has disappeared")
        return self._docker.value

    async def provide_docker(self, assigned: NetworkAttachment) -> str:
        """Create a task's network in Docker if necessary, and return its name there."""
        docker = await self._wait_for_docker(20 * ENGINE_PAUSE)
        return await docker.networks.provide(assigned)

    async def provide_cni(self, networks: Sequence[Network]) -> None:
        """Make the networks of this node's tasks available to Podman, even if not attachable."""
        if self._cni is not None:
            await self._cni.provide(networks)

    def tasks_changed(self) -> None:
        """Trigger the removal of Docker networks that no task needs any more."""
        if self._docker.value is not None:
            self._docker.value.networks.changed.set()

    async def withdraw(self) -> None:
        """Remove the swarm's networks from Docker when this node leaves the swarm."""
        self._cni_server.refused.clear()
        try:
            if self._docker.value is not None:
                withdrawal = self._docker.value.networks.withdraw()
                if await first_of(withdrawal, self.engine.down_for(WITHDRAW_OUTAGE)) == 1:
                    log.warning("engine.networks.left", reason=self.engine.state.value.problem)
        except SwarmError as error:
            log.warning("engine.networks.left", reason=str(error))


def _newest_version(networks: Sequence[Network] | None) -> int:
    return max((network.meta.version.index for network in networks or ()), default=0)
