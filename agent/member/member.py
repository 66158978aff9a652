"""Assembles a cluster member, and resumes its membership when the daemon starts."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import structlog

from agent.config import Options
from agent.dns.service import DnsService
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.keeper.protocol import GUARD, PORT
from agent.lifecycle.supervision import cancel, supervise
from agent.member import backup
from agent.member.certificate import is_manager
from agent.member.manager import ManagerProcess, stop_orphan
from agent.member.manager_client import ClusterStatus
from agent.member.parts import MEMBER_PARTS, MemberParts
from agent.member.role import ManagerRole
from agent.member.running import Companion, RunningMember
from agent.member.state import MemberInfo, RunDirectory, StateDirectory
from agent.member.status import MemberStatus
from agent.member.stop_orders import KeeperBriefer
from agent.member.waits import MemberWaits
from agent.networks import Networks
from agent.runtime.runtime import Runtime
from swarm.api.overswarm.v1.backup_pb2 import ClusterState
from swarm.errors import HostError, PreconditionError, SwarmError
from swarm.util.backoff import Backoff

RETRY_BASE: Final = 1.0
RETRY_MAX: Final = 30.0

log = structlog.get_logger(component="member")


class Member:
    """This node's cluster membership, if any, and the components that depend on it.

    All error messages are user-facing. :mod:`agent.member.admission` makes it a member,
    :mod:`agent.member.addressing` moves it to new addresses, and :mod:`agent.member.departure`
    ends the membership.

    Attributes:
        status: the node's state and problems.
        running: the session, networks and gossip. None outside a cluster, and between a failure and
            the next attempt.
        changing: held during init, join, leave, and a change of role or addresses.
        min_timeout: the minimum timeout for each step of entering a swarm during a migration, in
            seconds.
        waits: lets requests wait for a state.
        role: runs the manager process on a manager.
        engine: the host's container engine.
        group: owns the asyncio tasks of all components, during :meth:`run`.
        ready: set once requests can be served.
        check_addresses: set this event to compare the addresses with the host's, and to resume
            after :meth:`pause_running`.
    """

    def __init__(
        self,
        settings: Options,
        *,
        dns: DnsService,
        runtime: Runtime,
        keeper: SocketKeeper | None = None,
        esp_socket: KeptSocket | None = None,
        parts: MemberParts = MEMBER_PARTS,
    ) -> None:
        self._parts = parts
        self.settings = settings
        self._dns = dns
        self._runtime = runtime
        self._keeper = keeper
        self._esp_socket = esp_socket
        self._companions: Sequence[Companion] = ()
        self._running_task: asyncio.Task[None] | None = None
        self.running: RunningMember | None = None
        self.changing = asyncio.Lock()
        self.min_timeout = 0.0
        self.group = asyncio.TaskGroup()
        self.ready = asyncio.Event()
        self.check_addresses = asyncio.Event()
        self.state_dir = StateDirectory(settings.state_dir)
        self.run_dir = RunDirectory(settings.run_dir)
        self._briefer = KeeperBriefer(settings, keeper, parts.order_listener)
        self.engine = parts.engine(settings.engine)
        self.status = MemberStatus(self, self.engine, self.run_dir)
        self.waits = MemberWaits(self.status, self.run_dir)
        self.role = ManagerRole(
            settings,
            self.status,
            changing=self.changing,
            waits=self.waits,
            state_dir=self.state_dir,
            group=self.group,
            process=parts.manager,
        )
        self.plugins = parts.plugins(settings.run_dir, settings.state_dir, self.engine, self.status)
        self.manager_client = parts.manager_client(settings.run_dir, self.status)

    @property
    def info(self) -> MemberInfo | None:
        """The node's identity, role and addresses, or None outside a cluster."""
        return self.status.info

    @property
    def manager(self) -> ManagerProcess | None:
        """This node's manager process, or None on a worker."""
        return self.role.manager

    @property
    def is_changing(self) -> bool:
        return self.changing.locked()

    async def run(
        self, follow_host: Callable[[Member], Awaitable[None]], *companions: Companion
    ) -> None:
        """Resume this node's stored membership, if any, and serve until cancelled.

        ``follow_host`` is :func:`agent.member.addressing.follow_host`, which starts the run once
        the addresses are right.
        """
        self._companions = companions
        self.run_dir.prepare()
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(self.state_dir.disk.flush)
            group = await stack.enter_async_context(self.group)
            self._briefer.take_over(group)  # First, because the state directory's disk may hang.
            await self._load_state()
            if not self.status.membership.damage:
                await self._briefer.check_membership(self.info)
            group.create_task(self.engine.run())
            group.create_task(self.plugins.run())
            if self.info is not None:
                log.info("member.resumed", node=self.info.node_id, cluster=self.info.cluster_id)
                self.waits.expect_session()
                if self.info.manager:
                    self.role.start_manager()
            elif self.status.membership.damage and await self.state_dir.has_manager():
                self.role.start_manager()  # the other managers may need its vote
            else:
                await stop_orphan(self.settings.run_dir)
            if self.manager is not None:
                await self.manager.lock_checked()
            self.ready.set()
            await follow_host(self)

    async def _load_state(self) -> None:
        self.status.set_migration(await self.state_dir.load_migration())
        await self.state_dir.load_learned()
        try:
            self.status.set_info(await self.state_dir.load())
        except HostError as error:
            self.status.set_damaged(
                f"{error}. To rebuild it, run 'swarm node set-address' with the address options "
                "that this node joined with, if any; or run 'swarm leave --force' and join again"
            )
            log.warning("member.damaged", reason=self.status.membership.damage)

    # -- requests ----------------------------------------------------------------------------

    def networks(self) -> Networks:
        """Return this node's networks, or raise PreconditionError if they are not running."""
        self.status.require_member()
        if self.status.current_networks is None:
            detail = self.status.error or "it is still starting"
            raise PreconditionError(f"this node's networks are not ready: {detail}")
        return self.status.current_networks

    async def started_networks(self) -> Networks:
        """Wait for this node's networks to start, and return them as :meth:`networks` does."""
        await self.waits.for_networks()
        return self.networks()

    async def container_gone(self, container_id: str) -> None:
        """Detach a container that ended; if this node's networks are starting, wait for them."""
        await self.status.changes.until(lambda: self.info is None or self.status.current_networks)
        if self.status.current_networks is not None:
            await self.status.current_networks.detacher.detach_container(container_id)

    async def cluster_status(self) -> ClusterStatus | None:
        """Return the cluster's health, or None if this is not a manager or there is no leader."""
        if self.info is None or not self.info.manager:
            return None
        try:
            return await self.manager_client.status()
        except SwarmError:
            return None

    async def backup(self, passphrase: str) -> bytes:
        """Return the state of the cluster, encrypted."""
        self.status.require_manager()
        await self.waits.for_manager()
        state = await self.manager_client.export_state()
        managers = [peer.addr for peer in self.state_dir.managers]
        # Parsing merges concatenated messages.
        state += ClusterState(managers=managers, created_at=time.time_ns()).SerializeToString()
        return await asyncio.to_thread(backup.seal, state, passphrase)

    async def set_migration(self, notice: str, min_timeout: float = 0.0) -> None:
        """Record that a migration is in progress, or that it has ended if ``notice`` is empty."""
        await self.state_dir.save_migration(notice)
        self.status.set_migration(notice)
        self.min_timeout = min_timeout

    async def announce_restart(self) -> None:
        """Ask the managers to leave this node's tasks in place while the daemon is stopped."""
        if self.running is not None:
            await self.running.announce_restart()

    # -- session, networks and gossip --------------------------------------------------------

    def start_running(self, accepted: asyncio.Future[None] | None = None) -> None:
        """Start the session, networks and gossip, and restart them whenever they fail.

        For ``accepted``, see :class:`RunningMember`.
        """

        def failed(error: SwarmError) -> None:
            if accepted is not None and not accepted.done():
                accepted.set_exception(error)
            self.status.membership.run_failed(str(error))
            self.status.changes.notify()

        backoff = Backoff(RETRY_BASE, RETRY_MAX)
        self._running_task = self.group.create_task(
            supervise(
                lambda: self._run_once(accepted), failed, backoff, self.status.membership.retry
            )
        )

    async def pause_running(self) -> None:
        """Stop the session, networks and gossip while the node is being reconfigured.

        ``follow_host`` restarts them once the change is complete.
        """
        self.check_addresses.set()
        if self.running is not None:
            self.status.membership.keep_credentials(self.running.credentials)
        task = self._running_task
        self._running_task = None
        await cancel(task)

    def resume_running(self) -> None:
        """Start the session, networks and gossip if this node is a member and they are stopped."""
        if self.info is not None and self._running_task is None:
            self.start_running()

    async def _run_once(self, accepted: asyncio.Future[None] | None) -> None:
        load = self._parts.load_credentials
        membership = self.status.membership
        credentials = membership.credentials or await load(self.settings, membership.unlock_key)
        membership.forget_secrets()
        assert self.info is not None  # noqa: S101  # this task runs only in a cluster
        if is_manager(credentials) is not self.info.manager:
            await self.role.install(
                credentials
            )  # complete a change of role that a crash interrupted
        running = self.running = RunningMember(
            self.settings,
            self.info,
            credentials,
            state_dir=self.state_dir,
            dns=self._dns,
            esp_socket=self._esp_socket,
            runtime=self._runtime,
            plugins=self.plugins,
            install=self.role.install,
            changes=self.status.changes,
            status=self.status,
            accepted=accepted,
            keeper=self._keeper,
            briefer=self._briefer,
            parts=self._parts,
        )
        self.status.membership.run_started()
        self.status.changes.notify()
        try:
            await running.run(*self._companions)
        finally:
            membership.run_ended(running.sessions)
            self.running = None

    async def stop_running(self) -> None:
        """Stop the session, networks and gossip."""
        await cancel(self._running_task)
        self._running_task = None

    async def stop(self) -> None:
        """Stop all cluster components, but keep their files and kernel objects."""
        await self.stop_running()
        await self.role.stop_manager()

    async def release_host(self) -> None:
        """Give up the sockets, engine networks and DNS names that outlive stopped components."""
        if self._esp_socket is not None:
            self._esp_socket.keep(None)
        if self._keeper is not None:
            self._keeper.release(PORT)
            self._keeper.release(GUARD)
        await self._briefer.stop_listening()
        self._briefer.forget()
        await self.plugins.withdraw()
        self._dns.names.clear()  # A restored swarm has the same network IDs.
