"""Tracks this node's cluster membership across restarts, role changes and leaving."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum
from typing import Final

import structlog

from agent.config import Options
from agent.dns.service import DnsService
from agent.engines.cni.files import RuntimeFiles
from agent.engines.plugins import Plugins
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.keeper.protocol import GUARD, PORT
from agent.lifecycle.supervision import cancel, supervise
from agent.member import backup
from agent.member.address import Addresses
from agent.member.certificate import is_manager
from agent.member.cleanup import remove_dataplane
from agent.member.join import manager_addresses
from agent.member.manager import ManagerProcess, current_config, join_config, stop_orphan
from agent.member.manager_client import ClusterStatus
from agent.member.membership import Membership
from agent.member.parts import MEMBER_PARTS, MemberParts
from agent.member.running import Companion, RunningMember
from agent.member.state import MemberInfo, RunDirectory, StateDirectory
from agent.member.stop_orders import KeeperBriefer
from agent.networks import Networks
from agent.networks.gate import MAX_WAIT_SECONDS
from agent.runtime.runtime import Runtime
from agent.session.events import SessionPhase
from agent.watched import Changes
from swarm.contract import NOT_IN_SWARM, NOT_LOCKED, WRONG_UNLOCK_KEY
from swarm.errors import (
    DeadlineError,
    HostError,
    PreconditionError,
    SwarmError,
    UnavailableError,
)
from swarm.identity.certs import Credentials
from swarm.identity.unlock import format_unlock_key, parse_unlock_key
from swarm.model import Peer
from swarm.util.backoff import Backoff
from swarm.util.disk import on_disk

MANAGER_TIMEOUT: Final = 75.0
"""Timeout for an unlocked manager to become ready, in seconds. It keeps starting afterwards."""

STARTING_TIMEOUT: Final = 30.0
"""How long a command waits for a manager process that is starting, in seconds."""

LEAVE_TIMEOUT: Final = 20.0
"""Timeout for removing this manager from the Raft group, in seconds."""
FORCED_LEAVE_TIMEOUT: Final = 5.0
"""Timeout for leaving the Raft group with ``--force``, in seconds."""
CUT_OFF_LEAVE_TIMEOUT: Final = 1.0
"""Timeout for leaving the Raft group with ``--force`` when there is no session, in seconds."""

EXIT_TIMEOUT: Final = 10.0
"""How long to wait for the process of a removed manager to exit, in seconds."""

REJOIN_PAUSE: Final = 2.0
"""Interval between checks whether a removed manager should rejoin, in seconds.

It is long enough for a demotion to reach this node first.
"""

FIRST_SESSION_TIMEOUT: Final = 20.0
"""Seconds after a node's start in which ``docker info`` waits for its session, as on dockerd."""
UNLOCK_TIMEOUT: Final = 3.0
"""How long ``swarm unlock`` waits for the node to become active, in seconds."""
RECONNECT_TIMEOUT: Final = 30.0
"""How long a command waits for the node to become active after an address change, in seconds."""

RETRY_BASE: Final = 1.0
RETRY_MAX: Final = 30.0
NETWORKS_TIMEOUT: Final = 15.0
"""How long a new container waits for this node's networks to start, in seconds.

After a reboot, they cannot start until a manager responds.
"""

# The texts that dockerd uses.
NOT_MEMBER: Final = (
    'This node is not a swarm manager. Use "swarm init" or "swarm join" to connect this node '
    "to swarm and try again."
)
NOT_MANAGER: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)
LEAVING_LOCKED: Final = (
    "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore this message."
)

LOCKED: Final = "this manager is locked: run 'swarm unlock' and enter its unlock key"

log = structlog.get_logger(component="member")


class Lifecycle(Enum):
    """State of this node as ``swarm info`` shows it. It is active only during a session."""

    INACTIVE = "inactive"
    PENDING = "pending"
    ACTIVE = "active"
    ERROR = "error"
    LOCKED = "locked"


class Member:
    """This node's cluster membership, if any, and the components that depend on it.

    :meth:`run` owns all of their asyncio tasks.

    All error messages are user-facing. :mod:`agent.member.admission` makes it a member, and
    :mod:`agent.member.addressing` moves it to new addresses.

    Attributes:
        membership: the state that ends when the node leaves its cluster.
        manager: this node's manager process, or None on a worker.
        running: the session, networks and gossip. None outside a cluster, and between a failure and
            the next attempt.
        engine: the host's container engine.
        ready: set once requests can be served.
        migration: the notice to show while ``swarm migrate`` is unfinished, or empty.
        min_timeout: the minimum timeout for each step of entering a swarm during a migration, in
            seconds.
        crash_problem: an error message if the daemon is in a crash loop.
        check_addresses: set this event to compare the addresses with the host's, and to resume
            after :meth:`pause_running`.
        changing: held during init, join, leave, and a change of role or addresses.
        changes: notified when the membership or its running components change.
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
        self.membership = Membership()
        self.manager: ManagerProcess | None = None
        self.running: RunningMember | None = None
        self.ready = asyncio.Event()
        self._companions: Sequence[Companion] = ()
        self._dns = dns
        self._keeper = keeper
        self._briefer = KeeperBriefer(settings, keeper, parts.order_listener)
        self._esp_socket = esp_socket
        self._runtime = runtime
        self.engine = parts.engine(settings.engine)
        self._plugins = parts.plugins(
            settings.run_dir,
            settings.state_dir,
            self.engine,
            self._why_no_networks,
            lambda: self.problem,
            is_starting=self._is_starting_networks,
        )
        self.state_dir = StateDirectory(settings.state_dir)
        self.run_dir = RunDirectory(settings.run_dir)
        self.manager_client = parts.manager_client(settings.run_dir, lambda: self.manager_problem)
        self.changing = asyncio.Lock()
        self._group = asyncio.TaskGroup()
        self._manager_task: asyncio.Task[None] | None = None
        self._running_task: asyncio.Task[None] | None = None
        self.changes = Changes()
        self.migration = ""
        self.min_timeout = 0.0
        self.crash_problem = ""
        self.check_addresses = asyncio.Event()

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
            group = await stack.enter_async_context(self._group)
            self._briefer.take_over(group)  # First, because the state directory's disk may hang.
            await self._load_state()
            if not self.membership.damage:
                await self._briefer.check_membership(self.info)
            group.create_task(self.engine.run())
            group.create_task(self._plugins.run())
            if self.info is not None:
                log.info("member.resumed", node=self.info.node_id, cluster=self.info.cluster_id)
                self.expect_session()
                if self.info.manager:
                    self.start_manager()
            elif self.membership.damage and await self.state_dir.has_manager():
                self.start_manager()  # the other managers may need its vote
            else:
                await stop_orphan(self.settings.run_dir)
            if self.manager is not None:
                await self.manager.lock_checked()
            self.ready.set()
            await follow_host(self)

    async def _load_state(self) -> None:
        self.migration = await self.state_dir.load_migration()
        await self.state_dir.load_learned()
        try:
            self.info = await self.state_dir.load()
        except HostError as error:
            self.info = None  # This withdraws the role that the last run published.
            self.membership.damage = (
                f"{error}. To rebuild it, run 'swarm node set-address' with the address options "
                "that this node joined with, if any; or run 'swarm leave --force' and join again"
            )
            log.warning("member.damaged", reason=self.membership.damage)

    # -- status ------------------------------------------------------------------------------

    @property
    def info(self) -> MemberInfo | None:
        """The node's identity, role and addresses, or None outside a cluster."""
        return self.membership.info

    @info.setter
    def info(self, info: MemberInfo | None) -> None:
        self.membership.info = info
        self.run_dir.publish_role(is_manager=info is not None and info.manager)

    @property
    def lifecycle(self) -> Lifecycle:
        if self.manager is not None and self.manager.locked:
            return Lifecycle.LOCKED
        if self.membership.damage:
            return Lifecycle.ERROR
        if self.info is None:
            return Lifecycle.PENDING if self.changing.locked() else Lifecycle.INACTIVE
        if self.running is None:
            return Lifecycle.ERROR if self.membership.failure else Lifecycle.PENDING
        if self.running.failure:
            return Lifecycle.ERROR
        active = self.running.session.phase is SessionPhase.ACTIVE
        return Lifecycle.ACTIVE if active else Lifecycle.PENDING

    @property
    def local_node_state(self) -> Lifecycle:
        """Docker's ``LocalNodeState``, which stays active when the node loses its session."""
        lifecycle = self.lifecycle
        sessions = self.membership.earlier_sessions + (self.running.sessions if self.running else 0)
        return Lifecycle.ACTIVE if lifecycle is Lifecycle.PENDING and sessions else lifecycle

    def expect_session(self) -> None:
        """Begin the period in which :meth:`wait_for_start` waits."""
        now = asyncio.get_running_loop().time()
        self.membership.start_deadline = now + FIRST_SESSION_TIMEOUT

    async def wait_for_start(self) -> None:
        """Wait for the first session if the node was just restarted, unlocked or recovered."""
        seconds = self.membership.start_deadline - asyncio.get_running_loop().time()
        if seconds > 0:
            await self._wait_urgently(
                lambda: self.local_node_state is not Lifecycle.PENDING, seconds
            )

    async def wait_for_leave(self, node_id: str) -> None:
        """Wait until this host is no longer the node with this ID."""
        await self.changes.until(lambda: self.info is None or self.info.node_id != node_id)

    @property
    def error(self) -> str:
        """A user-facing summary of this node's current problems, or an empty string."""
        if self.lifecycle is Lifecycle.LOCKED:
            return LOCKED
        problems = [self.membership.damage, self.membership.failure, self.problem]
        if self.info is None:
            problems.append(self.migration)
        if self.running is not None:
            problems.append(self.running.session_error)
        if self.current_networks is not None:
            problems.append(self.current_networks.error)
        problems.append(self.manager_problem)
        if self.info is not None:
            problems.append(self.engine.state.value.problem)
        return "; ".join(text for text in problems if text)

    @property
    def problem(self) -> str:
        """The reason why this node cannot run tasks, or an empty string if it can."""
        return self.membership.address_problem if self.running is None else self.running.problem

    @property
    def manager_problem(self) -> str:
        """The reason why this node's manager is not serving. Empty if it is, or on a worker."""
        return "" if self.manager is None else self.manager.problem

    def is_manager_starting(self) -> bool:
        return self.manager is not None and self.manager.is_starting

    async def manager_started(self) -> None:
        """Wait briefly for a starting manager, which would seem to be unlocked or broken."""
        if self.manager is not None:
            await self.manager.started(STARTING_TIMEOUT)

    async def log_kind(self) -> str:
        """Return the manager's storage backend, ``raft`` or ``etcd``. Empty on a worker."""
        if self.info is None or not self.info.manager:
            return ""
        return "etcd" if await self.state_dir.has_log_in_etcd() else "raft"

    def _require_member(self, refusal: str = NOT_MEMBER) -> MemberInfo:
        if self.info is None:
            raise PreconditionError(self.membership.damage or self.migration or refusal)
        return self.info

    def require_manager(self) -> MemberInfo:
        """Return the membership, or raise PreconditionError if this node is not a manager."""
        info = self._require_member()
        if not info.manager:
            raise PreconditionError(NOT_MANAGER)
        return info

    @property
    def current_networks(self) -> Networks | None:
        return self.running.networks if self.running else None

    @property
    def plugins(self) -> Plugins:
        return self._plugins

    def networks(self) -> Networks:
        """Return this node's networks, or raise PreconditionError if they are not running."""
        self._require_member()
        if self.current_networks is None:
            detail = self.error or "it is still starting"
            raise PreconditionError(f"this node's networks are not ready: {detail}")
        return self.current_networks

    def _why_no_networks(self) -> str:
        if self.lifecycle is Lifecycle.INACTIVE:
            return self.migration or "this host is not part of a swarm"
        if self.lifecycle is Lifecycle.LOCKED:
            return 'the swarm is locked: run "swarm unlock"'
        if self._is_starting_networks():
            return "the daemon is still starting them"
        return self.error or "no manager has answered yet"

    def _is_starting_networks(self) -> bool:
        return self.running is not None and self.running.is_starting_networks

    async def started_networks(self) -> Networks:
        """Wait for this node's networks to start, and return them as :meth:`networks` does."""
        await self._wait_for_networks()
        return self.networks()

    async def wait_for_restore(self) -> None:
        """Wait until a restarted daemon has taken over the networks of its previous run.

        Requests that concern endpoints cannot be answered before then.
        """
        if self.run_dir.has_routers:
            await self._wait_for_networks()

    async def _wait_for_networks(self) -> None:
        starting = {Lifecycle.PENDING, Lifecycle.ACTIVE}

        def is_settled() -> bool:
            if self.info is None or self.lifecycle not in starting:
                return True
            return self.current_networks is not None

        await self.changes.until(is_settled, NETWORKS_TIMEOUT)
        await self.changes.until(
            lambda: is_settled() or not self._is_starting_networks(),
            MAX_WAIT_SECONDS - NETWORKS_TIMEOUT,
        )

    async def container_gone(self, container_id: str) -> None:
        """Detach a container that ended; if this node's networks are starting, wait for them."""
        await self.changes.until(lambda: self.info is None or self.current_networks)
        if self.current_networks is not None:
            await self.current_networks.detach_container(container_id)

    # -- the cluster, and leaving ------------------------------------------------------------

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
        self.require_manager()
        await self.manager_started()
        state = await self.manager_client.export_state()
        return await asyncio.to_thread(backup.seal, state, passphrase)

    async def set_migration(self, notice: str, min_timeout: float = 0.0) -> None:
        """Record that a migration is in progress, or that it has ended if ``notice`` is empty."""
        await self.state_dir.save_migration(notice)
        self.migration = notice
        self.min_timeout = min_timeout

    async def leave(self, *, force: bool = False) -> None:
        """Leave the cluster and delete its local state.

        Standalone containers keep running, but lose the cluster's networks.

        Unless it is forced, a manager leaves only if the other managers keep their quorum. Once the
        tasks are being stopped, the node leaves even if the caller is cancelled.
        """
        async with contextlib.AsyncExitStack() as lock:
            await lock.enter_async_context(self.changing)
            if self.membership.damage and force:
                await self.reset()
                return
            if self.migration and self.info is None and force:
                await self.set_migration("")
                return
            info = self._require_member(NOT_IN_SWARM)
            if info.manager and not force:
                await self.manager_started()
                if self.lifecycle is Lifecycle.LOCKED:
                    raise PreconditionError(LEAVING_LOCKED)
                await self.manager_client.check_leave(
                    info.node_id, majority=await self.log_kind() == "raft"
                )
            departure = self._group.create_task(self._depart(info, lock.pop_all(), force=force))
        if error := await asyncio.shield(departure):
            raise error

    async def _depart(
        self, info: MemberInfo, lock: contextlib.AsyncExitStack, *, force: bool
    ) -> Exception | None:
        """Leave and release ``lock``. An error is returned, so that it does not end the daemon."""
        async with lock:
            try:
                await self._stop_and_leave(info, force=force)
            except (SwarmError, OSError) as error:
                log.warning("member.leave.failed", reason=str(error))
                return error
        return None

    async def _stop_and_leave(self, info: MemberInfo, *, force: bool) -> None:
        if (running := self.running) is not None:
            try:
                await running.stop_tasks()
                await running.leave()
            except SwarmError as error:
                log.warning("member.leave.incomplete", reason=str(error))
        if info.manager:
            # If not even the local manager grants a session, there is probably no leader that
            # could remove this node.
            is_cut_off = self.running is not None and self.running.session_error
            forced = CUT_OFF_LEAVE_TIMEOUT if is_cut_off else FORCED_LEAVE_TIMEOUT
            try:
                await self._leave_managers(forced if force else LEAVE_TIMEOUT, force=force)
            except SwarmError as error:
                if not force:
                    await cancel(self._running_task)
                    self.start_running()  # stay in the cluster, with new networks
                    raise
                log.warning("member.leave.forced", reason=str(error))
        await self.reset()
        log.info("member.left", node=info.node_id)

    async def _leave_managers(self, seconds: float, *, force: bool) -> None:
        try:
            await self.manager_client.leave(seconds)
        except UnavailableError:
            # A manager ends as soon as it learns of its removal, which may be before it has
            # answered.
            removed = self.manager.removed if self.manager and not force else None
            if removed is None or not await removed.until(lambda: removed.value, EXIT_TIMEOUT):
                raise

    async def announce_restart(self) -> None:
        """Ask the managers to leave this node's tasks in place while the daemon is stopped."""
        if self.running is not None:
            await self.running.announce_restart()

    async def withdraw(self) -> None:
        """Remove the cluster's containers and kernel objects before the daemon's final stop.

        The node stays a member: the next start continues like the one after a reboot.
        """
        async with self.changing:
            if self.running is not None:
                await self.running.leave()
            else:
                await self._remove_stopped_dataplane()
            await on_disk(RuntimeFiles(self.settings.run_dir).remove)

    async def reset(self) -> None:
        """Stop all cluster components, and delete their files and kernel objects.

        The cleanup completes even if the caller is cancelled.
        """
        removal = asyncio.ensure_future(self._remove_everything())
        try:
            await asyncio.shield(removal)
        finally:
            await removal

    async def _remove_stopped_dataplane(self) -> None:
        if self.run_dir.has_routers:
            try:
                # Any address will do if this node's is unknown.
                vtep = self.info.addresses.local_data_path if self.info else "127.0.0.1"
                await remove_dataplane(self.settings.run_dir, vtep)
            except SwarmError as error:
                log.warning("dataplane.destroy.failed", reason=str(error))

    async def _remove_everything(self) -> None:
        await self.stop()
        await self._remove_stopped_dataplane()
        if self._esp_socket is not None:
            self._esp_socket.keep(None)
        if self._keeper is not None:
            self._keeper.release(PORT)
            self._keeper.release(GUARD)
        await self._briefer.stop_listening()
        self._briefer.forget()
        await self._plugins.withdraw()
        self._dns.names.clear()  # A restored swarm has the same network IDs.
        self.membership = Membership()
        self.run_dir.publish_role(is_manager=False)
        self.changes.notify()
        await on_disk(RuntimeFiles(self.settings.run_dir).remove)
        await self.state_dir.wipe()
        await asyncio.to_thread(self.run_dir.wipe)

    # -- finding the managers ----------------------------------------------------------------

    async def reconnect(self, remotes: Sequence[str]) -> None:
        """Reconnect to the cluster, trying ``remotes`` in addition to the known managers.

        Raise DeadlineError if no manager responds in time, and PreconditionError if this manager
        is locked.
        """
        peers = [Peer(addr=addr) for addr in manager_addresses(remotes)]
        async with self.changing:
            self._require_member(NOT_IN_SWARM)
            await self.pause_running()
            known = [peer for peer in self.state_dir.managers if peer.node_id]
            await self.state_dir.save_managers((*peers, *known))
            if self.manager is not None:
                await self.manager.reconfigure()
        await self.wait_until_active(RECONNECT_TIMEOUT)
        if self.lifecycle is Lifecycle.LOCKED:
            raise PreconditionError(f"the addresses are saved, but {LOCKED}")
        if self.lifecycle is not Lifecycle.ACTIVE:
            raise DeadlineError(f"this node is not connected yet, and keeps trying: {self.error}")

    # -- the manager process -----------------------------------------------------------------

    async def unlock(self, key: str) -> None:
        """Start a locked manager with its unlock key (``SWMKEY-1-...``)."""
        info = self._require_member()
        await self.manager_started()
        manager = self.manager
        if manager is not None and manager.is_starting:
            raise UnavailableError("the manager is still starting: try again in a moment")
        if manager is None or not manager.locked:
            raise PreconditionError(NOT_LOCKED)
        unlock_key = parse_unlock_key(key)
        manager.unlock(format_unlock_key(unlock_key))
        self.membership.failure = ""  # The credentials were locked too.
        self.membership.is_unlocking = True
        try:
            await manager.ready(MANAGER_TIMEOUT)
        except HostError as error:
            if manager.locked:
                raise PreconditionError(WRONG_UNLOCK_KEY) from error
            raise
        finally:
            self.membership.is_unlocking = False
        self.membership.unlock_key = unlock_key
        self.membership.retry.set()
        self.expect_session()
        log.info("member.unlocked", node=info.node_id)
        await self.wait_until_active(UNLOCK_TIMEOUT)

    async def wait_until_active(self, seconds: float) -> None:
        """Wait up to ``seconds`` for the session and gossip to start.

        A timeout is not an error, because other managers may still be down or locked. If this
        manager is locked, there is nothing to wait for.
        """

        def is_active() -> bool:
            return self.lifecycle is Lifecycle.ACTIVE and bool(self.running and self.running.gossip)

        await self._wait_urgently(
            lambda: is_active() or self.lifecycle is Lifecycle.LOCKED, seconds
        )

    async def _wait_urgently(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait up to ``seconds`` for a condition, with a shorter backoff between sessions."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    with contextlib.ExitStack() as stack:
                        if self.running is not None:
                            stack.enter_context(self.running.session.urgently())
                        await self.changes.changed()

    async def _configure_manager(self) -> None:
        """Write this node's addresses and the other managers into ``manager.json``."""
        config = await self.state_dir.load_manager_config()
        if self.info is not None:
            current = current_config(config, self.info.addresses, self.other_managers())
            try:
                if current != config:
                    await self.state_dir.save_manager_config(current)
            except HostError as error:
                # A full disk must not keep the manager from starting, unless its addresses are
                # wrong.
                if current_config(config, self.info.addresses, ()) != config:
                    raise
                log.warning("manager.config.unsaved", reason=str(error))

    def other_managers(self) -> list[str]:
        managers = self.state_dir.managers
        if self.info is not None:
            managers = self.info.others(managers)
        return [peer.addr for peer in managers]

    def start_manager(self, unlock_key: bytes = b"") -> ManagerProcess:
        manager = self.manager = self._parts.manager(
            state_dir=self.settings.state_dir,
            run_dir=self.settings.run_dir,
            log_level=self.settings.log_level,
            configure=self._configure_manager,
        )
        if unlock_key:
            manager.unlock(format_unlock_key(unlock_key))
        self.membership.failure = ""  # The credentials were locked too.
        self.membership.is_unlocking = True
        self._manager_task = self._group.create_task(self._keep_managing(manager))
        return manager

    async def _keep_managing(self, manager: ManagerProcess) -> None:
        """Run the manager process, and have it rejoin with a new log after a removal.

        It rejoins only if the node is promoted again before its demotion is complete.
        """
        while True:
            await manager.run()
            while True:
                await asyncio.sleep(REJOIN_PAUSE)
                async with self.changing:
                    if self.info and self.running and self.running.should_manage:
                        credentials = self.running.credentials
                        # In this order, a crash in between only repeats the attempt.
                        await self._configure_join(self.info.addresses)
                        await self.state_dir.wipe_log()
                        # As after any promotion, the key is unlocked until the manager has joined.
                        await self.state_dir.save_credentials(credentials)
                        break
            log.info("manager.rejoining")

    async def _configure_join(self, addresses: Addresses) -> None:
        managers = [peer.addr for peer in self.state_dir.managers]
        await self.state_dir.save_manager_config(join_config(addresses, managers))

    async def _stop_manager(self) -> None:
        await cancel(self._manager_task)
        self._manager_task = self.manager = None

    async def _install(self, credentials: Credentials) -> None:
        """Save a renewed certificate, and start or stop the manager if the role has changed.

        If a crash interrupts a change of role after the certificate is saved, the next start
        completes it.
        """
        info = self.info
        manager = is_manager(credentials)
        if info is None or manager is info.manager:
            if not manager:  # On a manager, the manager process saves them.
                await self.state_dir.save_credentials(credentials)
            return
        async with self.changing:
            info = dataclasses.replace(info, manager=manager)
            if manager:
                await self._configure_join(info.addresses)
            else:
                await self._stop_manager()  # it owns the certificate files while it runs
            await self.state_dir.save_credentials(credentials)
            await self.state_dir.save(info)
            self.info = info
            if manager:
                self.start_manager()
            else:
                await self.state_dir.wipe_manager()
            log.info("member.role.changed", manager=manager)

    # -- session, networks and gossip --------------------------------------------------------

    def start_running(self, accepted: asyncio.Future[None] | None = None) -> None:
        """Start the session, networks and gossip, and restart them whenever they fail.

        For ``accepted``, see :class:`RunningMember`.
        """

        def failed(error: SwarmError) -> None:
            if accepted is not None and not accepted.done():
                accepted.set_exception(error)
            # An attempt that began before an unlock was complete has failed for lack of the key.
            if not self.membership.is_unlocking and not self.membership.retry.is_set():
                self.membership.failure = str(error)
            self.changes.notify()

        backoff = Backoff(RETRY_BASE, RETRY_MAX)
        self._running_task = self._group.create_task(
            supervise(lambda: self._run_once(accepted), failed, backoff, self.membership.retry)
        )

    async def pause_running(self) -> None:
        """Stop the session, networks and gossip while the node is being reconfigured.

        ``follow_host`` restarts them once the change is complete.
        """
        self.check_addresses.set()
        if self.running is not None:
            self.membership.credentials = self.running.credentials
        task = self._running_task
        self._running_task = None
        await cancel(task)

    def resume_running(self) -> None:
        """Start the session, networks and gossip if this node is a member and they are stopped."""
        if self.info is not None and self._running_task is None:
            self.start_running()

    async def _run_once(self, accepted: asyncio.Future[None] | None) -> None:
        load = self._parts.load_credentials
        membership = self.membership
        credentials = membership.credentials or await load(self.settings, membership.unlock_key)
        membership.unlock_key = b""
        membership.credentials = None
        assert self.info is not None  # noqa: S101  # this task runs only in a cluster
        if is_manager(credentials) is not self.info.manager:
            await self._install(credentials)  # complete a change of role that a crash interrupted
        self.running = RunningMember(
            self.settings,
            self.info,
            credentials,
            state_dir=self.state_dir,
            dns=self._dns,
            esp_socket=self._esp_socket,
            runtime=self._runtime,
            plugins=self._plugins,
            install=self._install,
            changes=self.changes,
            address_problem=lambda: self.membership.address_problem,
            crash_problem=lambda: self.crash_problem,
            accepted=accepted,
            keeper=self._keeper,
            briefer=self._briefer,
            parts=self._parts,
        )
        self.membership.failure = ""
        self.changes.notify()
        try:
            await self.running.run(*self._companions)
        finally:
            membership.earlier_sessions += self.running.sessions
            self.running = None

    async def stop(self) -> None:
        """Stop all cluster components, but keep their files and kernel objects."""
        await cancel(self._running_task)
        self._running_task = None
        await self._stop_manager()
