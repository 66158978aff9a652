"""Builds and runs the networking components, and adopts a previous agent's endpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import structlog

from agent.balancer import Balancer
from agent.dataplane import Dataplane
from agent.dns.service import DnsService
from agent.keeper.keeper import SocketKeeper
from agent.networks.allocation import Allocations
from agent.networks.attachment import Attachment
from agent.networks.container_dns import ContainerDns
from agent.networks.events import ManagerEvents
from agent.networks.files import NetworkFiles
from agent.networks.lans import Lans, lan_files
from agent.networks.local import LocalNetworks
from agent.networks.networks import Networks
from agent.networks.operations import Operations
from agent.networks.takeover import BackgroundTakeover
from agent.networks.unconfirmed import UnconfirmedEndpoints
from agent.ports.allowlist_filter import ClientFilter
from agent.ports.held_ports import HeldPorts
from agent.ports.hostports import HostPorts
from agent.ports.mesh import RoutingMesh
from agent.runtime.watcher import ContainerWatcher
from agent.session.service import Session
from agent.watched import next_poll
from swarm.errors import SwarmError
from swarm.model import Node, TaskState
from swarm.util.ip import IPAddress

NAMESPACE_CHECK: Final = 60.0
"""Seconds between checks for endpoints whose namespace is gone, or whose detach has failed."""
RESOLV_CONF_POLL: Final = 1.0
"""Polling interval for the host's resolv.conf, in seconds.

The file is often a symlink whose target is replaced, which inotify does not follow.
"""

log = structlog.get_logger(component="networks")


class NetworkService:
    """Runs this node's networks until the agent stops or leaves the cluster.

    Args:
        vtep: this node's tunnel address.
        session: the session with a manager.
        dataplane: the data plane, which must be ready.
        dns: the DNS service, which must be ready.
        run_dir: holds the state that a restarted agent takes over.
        node: this node's object as last received from a manager.
        keeper: keeps published ports open while the daemon restarts.
        watcher: says which containers have ended.
    """

    def __init__(
        self,
        *,
        vtep: IPAddress,
        session: Session,
        dataplane: Dataplane,
        dns: DnsService,
        run_dir: Path,
        node: Node | None,
        keeper: SocketKeeper | None,
        watcher: ContainerWatcher,
    ) -> None:
        self._session = session
        self._dns = dns
        self._allocations = allocations = Allocations(session)
        self._operations = operations = Operations()
        balancer = Balancer(dataplane)
        files = NetworkFiles(run_dir)
        self._held = held = HeldPorts(keeper, run_dir)
        self._clients = clients = ClientFilter(dataplane, run_dir, keeper)
        clients.load()
        ports = HostPorts(dataplane, balancer, held)
        self._mesh = mesh = RoutingMesh(
            dataplane,
            balancer,
            routers=run_dir / "netns",
            vtep=vtep,
            taken=ports.holds,
            held=held,
            clients=clients,
        )
        lans = Lans(dns.names, lan_files(run_dir))
        local = LocalNetworks(
            vtep, session, dataplane, dns.names, balancer, mesh, files, lans, node
        )
        servers = ContainerDns(dns, local)
        self._host_servers = servers.host_servers
        self.networks = Networks(local, dataplane, allocations, ports, clients, servers, operations)
        self.events = ManagerEvents(self.networks, session, allocations, operations)
        self._unconfirmed = UnconfirmedEndpoints(self.networks, session, watcher)
        self._takeover = BackgroundTakeover(self.networks, dataplane, operations)
        self._parts = (balancer, local.policy, ports, mesh, allocations, local.service_names)

    async def run(self, waiting_for: Callable[[str], None]) -> None:
        """Run the networks until cancelled. Endpoints stay connected on exit.

        ``waiting_for`` is called with the name of each step of the start.
        """
        local = self.networks.local
        waiting_for("the host's resolv.conf")
        await self._host_servers.read_own()
        await self._host_servers.read_copied()
        async with asyncio.TaskGroup() as group:
            for part in self._parts:
                group.create_task(part.run())
            group.create_task(self._clients.run(self._session))
            group.create_task(self._follow_name_servers())
            self._operations.group = group
            try:
                with local.balancer.restoring_ports():
                    waiting_for("the list of the host's processes")
                    with self._dns.names.rebuilding():
                        local.load()
                        await self._unconfirmed.adopt()
                    waiting_for("the containers' interfaces")
                    await self._restore()
                    group.create_task(self._takeover.run())
                    waiting_for("the routing mesh")
                    await self._mesh.update()
                self._held.restored()
                self._clients.restored()
                group.create_task(self._unconfirmed.run())
                group.create_task(self.networks.ports.retry_lost())
                local.restored.set()
                self.events.check_tasks()
                group.create_task(local.run())
                group.create_task(local.exchange.follow_live_tasks(self._session))
                while True:
                    await asyncio.sleep(NAMESPACE_CHECK)
                    await self.networks.detacher.detach_vanished()
                    await self.networks.detacher.repeat_failed_detaches()
            finally:
                self._operations.group = None
                self._held.close()

    async def _restore(self) -> None:
        """Load an earlier agent's endpoints into the data plane, and publish their ports again."""
        gone = await self.networks.local.restore()
        self.endpoints_gone(gone)
        running = [saved for saved in self.networks.attachments() if saved.endpoint_id not in gone]
        for attachment in running:
            await self.networks.ports.restore(attachment)
            if attachment.service is None:
                self._allocations.report(
                    attachment.attachment_id, TaskState.RUNNING, attachment.shown_id
                )

    async def _follow_name_servers(self) -> None:
        """Propagate changes to the host's name servers (by DHCP or a VPN) to containers."""
        await self.networks.until_restored()
        while True:
            await next_poll(RESOLV_CONF_POLL)
            if await self._host_servers.read_own():
                await self._host_servers.read_copied()
                log.info("name_servers.changed", servers=self._host_servers.own)
                await self._refresh_dns(self.networks.attachments())

    async def _refresh_dns(self, attachments: list[Attachment]) -> None:
        await self.networks.editor.refresh_dns_of({own.container_id for own in attachments})

    def endpoints_gone(self, endpoint_ids: Iterable[str]) -> None:
        """Detach endpoints whose network namespace has disappeared."""
        for endpoint_id in endpoint_ids:
            self._operations.start(self.networks.detacher.detach(endpoint_id))

    async def leave(self, within: float) -> None:
        """Disconnect everything. Managers have ``within`` seconds to confirm the releases."""
        await self.networks.detacher.detach_all(self.networks.attachments())
        await self._refresh_dns(self.networks.local.lans.set_networks(()))
        await self._allocations.wait_released(within)
        try:
            await self._mesh.destroy()
        except SwarmError as error:
            log.warning("mesh.removal.failed", reason=str(error))
