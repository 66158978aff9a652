"""This node's membership in a cluster over the life of the daemon: init, join, leave, restart, role changes."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator, Sequence
from enum import Enum
from typing import Final

import structlog

from agent.dns.service import DnsService
from agent.engines.cni.service import runtime_files
from agent.engines.host import HostEngine
from agent.engines.plugins import Plugins
from agent.member import backup, follow
from agent.member.address import Addresses, host_addresses, resolve, source_address
from agent.member.certificate import is_manager, load_credentials
from agent.member.cleanup import remove_dataplane
from agent.member.join import continue_as_worker, join, manager_addresses
from agent.member.manager import (
    ManagerProcess,
    current_config,
    init_config,
    join_config,
    restore_config,
)
from agent.member.manager_client import ClusterStatus, ManagerClient
from agent.member.name_servers import follow_name_servers
from agent.member.running import Companion, RunningMember
from agent.member.settings import (
    AddressOptions,
    InitOptions,
    JoinOptions,
    MemberSettings,
    RestoreOptions,
)
from agent.member.state import MemberInfo, RunDirectory, StateDirectory
from agent.networks import Networks
from agent.runtime.runtime import Runtime
from agent.session.events import SessionPhase
from agent.supervision import supervise
from agent.watched import Changes
from swarm.backoff import Backoff
from swarm.contract import GOSSIP_PORT, MANAGER_PORT
from swarm.errors import (
    DeadlineError,
    HostError,
    InvalidArgumentError,
    InvariantError,
    PreconditionError,
    SwarmError,
    UnavailableError,
)
from swarm.identity.certs import Credentials, Role
from swarm.identity.keystore import KeyStore
from swarm.identity.unlock import format_unlock_key, parse_unlock_key
from swarm.model import Peer
from swarm.net.sockets import split_target

MANAGER_TIMEOUT: Final = 75.0
"""Seconds a manager has to get ready, on slow machines too; shorter than the time-out of ``swarm init``."""

ACCEPT_TIMEOUT: Final = 20.0
"""Seconds from the certificate to the first session, as in Docker engines."""

START_TIMEOUT: Final = 60.0
"""Further seconds for networks and gossip to start, once a manager has accepted the node."""

LEAVE_TIMEOUT: Final = 20.0
FORCED_LEAVE_TIMEOUT: Final = 5.0
CUT_OFF_LEAVE_TIMEOUT: Final = 1.0
"""Seconds the other managers have to remove this one from the Raft group."""

EXIT_TIMEOUT: Final = 10.0
"""Seconds from the moment that a removed manager stops serving until its process has ended."""

REJOIN_PAUSE: Final = 2.0
"""Seconds between checks of a removed manager's role; enough for the news of a demotion to arrive."""

UNLOCK_TIMEOUT: Final = 3.0
RECONNECT_TIMEOUT: Final = 30.0
"""Seconds that a command waits for the node to become active: after an unlock, and after a change of addresses."""

RETRY_BASE: Final = 1.0
RETRY_MAX: Final = 30.0
NETWORKS_TIMEOUT: Final = 15.0
"""Seconds that a new container waits for networks, which need a manager after a reboot."""

# The texts that dockerd uses.
NOT_MEMBER: Final = (
    'This node is not a swarm manager. Use "swarm init" or "swarm join" to connect this node '
    "to swarm and try again."
)
NOT_MANAGER: Final = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)
ALREADY_MEMBER: Final = (
    'This node is already part of a swarm. Use "swarm leave" to leave this swarm '
    "and join another one."
)

DEFAULT_LISTEN: Final = f"0.0.0.0:{MANAGER_PORT}"
"""Clients send this also if their user gave no listen address."""

LOCKED: Final = "this manager is locked: run 'swarm unlock' and enter its unlock key"

log = structlog.get_logger(component="member")


class Lifecycle(Enum):
    """State of this node as ``swarm info`` shows it; dockerd calls it ``LocalNodeState``."""

    INACTIVE = "inactive"
    PENDING = "pending"
    ACTIVE = "active"
    ERROR = "error"
    LOCKED = "locked"


class Member:
    """This node as a member of a cluster, or of none. ``run()`` owns all tasks.

    All error messages are user-facing. An init or join that fails leaves no file, process or kernel
    object behind.

    Attributes:
        info: identity, role and addresses; None outside a cluster.
        manager: manager process of this node; None on a worker.
        running: session, networks and gossip; None outside a cluster, and between a failure and the next
            attempt.
        engine: the host's container engine.
        ready: set once calls can be served.
    """

    def __init__(self, settings: MemberSettings, *, dns: DnsService, runtime: Runtime) -> None:
        self.settings = settings
        self.info: MemberInfo | None = None
        self.manager: ManagerProcess | None = None
        self.running: RunningMember | None = None
        self.ready = asyncio.Event()
        self._companions: Sequence[Companion] = ()
        self._dns = dns
        self._runtime = runtime
        self.engine = HostEngine(settings.engine)
        self._plugins = Plugins(
            settings.run_dir,
            settings.state_dir,
            self.engine,
            self._why_no_networks,
            lambda: self.problem,
        )
        self._state_dir = StateDirectory(settings.state_dir)
        self._run_dir = RunDirectory(settings.run_dir)
        self._manager_client = ManagerClient(settings.run_dir)
        self._changing = asyncio.Lock()  # during init, join, leave and a change of role
        self._group: asyncio.TaskGroup | None = None
        self._manager_task: asyncio.Task[None] | None = None
        self._running_task: asyncio.Task[None] | None = None
        self._retry = asyncio.Event()
        self._changes = Changes()  # of the membership, and of what runs
        self._failure = ""
        self._damage = ""  # why the membership cannot be read
        self._address_problem = ""
        self._check_addresses = asyncio.Event()
        self._unlock_key = b""
        self._credentials: Credentials | None = None  # for the next run: the files may be locked

    async def run(self, *companions: Companion) -> None:
        """Continue in the cluster this node was in, if any, and serve until cancelled."""
        self._companions = companions
        self._run_dir.prepare()
        try:
            self.info = self._state_dir.load()
        except HostError as error:
            self._damage = (
                f"{error}. To rebuild it, run 'swarm node set-address' with the address options that this "
                "node joined with, if any; or run 'swarm leave --force' and join again"
            )
            log.warning("member.damaged", reason=self._damage)
        async with asyncio.TaskGroup() as group:
            self._group = group
            group.create_task(self.engine.run())
            group.create_task(self._plugins.run())
            group.create_task(follow_name_servers(lambda: self._networks))
            if self.info is not None:
                log.info("member.resumed", node=self.info.node_id, cluster=self.info.cluster_id)
                if self.info.manager:
                    self._start_manager()
            elif self._damage and self._state_dir.has_manager:
                self._start_manager()  # the other managers may need its vote
            self.ready.set()
            await self._follow_host()

    # -- status ------------------------------------------------------------------------------

    @property
    def lifecycle(self) -> Lifecycle:
        if self.manager is not None and self.manager.locked:
            return Lifecycle.LOCKED
        if self._damage:
            return Lifecycle.ERROR
        if self.info is None:
            return Lifecycle.PENDING if self._changing.locked() else Lifecycle.INACTIVE
        if self.running is None:
            return Lifecycle.ERROR if self._failure else Lifecycle.PENDING
        if self.running.failure:
            return Lifecycle.ERROR
        active = self.running.session.phase is SessionPhase.ACTIVE
        return Lifecycle.ACTIVE if active else Lifecycle.PENDING

    @property
    def error(self) -> str:
        """What is wrong now, for a person; empty if nothing is."""
        if self.lifecycle is Lifecycle.LOCKED:
            return LOCKED
        found = [self._damage, self._failure, self.problem]
        if self.running is not None:
            found.append(self.running.session_error)
            if self.running.networks is not None:
                found.append(self.running.networks.error)
        found += (self.manager_problem, self.engine.state.value.problem if self.info else "")
        return "; ".join(text for text in found if text)

    @property
    def problem(self) -> str:
        """Why this node gets no tasks although it runs; empty if it does get them."""
        return self._address_problem if self.running is None else self.running.problem

    @property
    def manager_problem(self) -> str:
        """Why the manager of this node does not serve; empty if it serves, or if there is none."""
        return "" if self.manager is None else self.manager.problem

    @property
    def log_kind(self) -> str:
        """Where this manager has the cluster's state, ``raft`` or ``etcd``; empty on a worker."""
        if self.info is None or not self.info.manager:
            return ""
        return "etcd" if self._state_dir.has_log_in_etcd else "raft"

    def require_manager(self) -> MemberInfo:
        """Return ``info``; raise PreconditionError unless it is a manager."""
        if self.info is None:
            raise PreconditionError(self._damage or NOT_MEMBER)
        if not self.info.manager:
            raise PreconditionError(NOT_MANAGER)
        return self.info

    @property
    def _networks(self) -> Networks | None:
        return self.running.networks if self.running else None

    def networks(self) -> Networks:
        """Return the networks of this node; raise PreconditionError while there are none."""
        if self.info is None:
            raise PreconditionError(self._damage or NOT_MEMBER)
        if self._networks is None:
            detail = self.error or "it is still starting"
            raise PreconditionError(f"this node's networks are not ready: {detail}")
        return self._networks

    def _why_no_networks(self) -> str:
        if self.lifecycle is Lifecycle.INACTIVE:
            return "this host is not part of a swarm"
        if self.lifecycle is Lifecycle.LOCKED:
            return 'the swarm is locked: run "swarm unlock"'
        return self.error or "no manager has answered yet"

    async def started_networks(self) -> Networks:
        """Return the networks of this node, after waiting if it is still starting. Raises as :meth:`networks`."""
        await self._wait_for_networks()
        return self.networks()

    async def wait_for_restore(self) -> None:
        """Wait while a restarted daemon takes over the networks of its last run; calls about endpoints need them."""
        if self._run_dir.has_routers:
            await self._wait_for_networks()

    async def _wait_for_networks(self) -> None:
        starting = {Lifecycle.PENDING, Lifecycle.ACTIVE}
        await self._changes.until(
            lambda: self.info is None or self.lifecycle not in starting or self._networks,
            NETWORKS_TIMEOUT,
        )

    async def container_gone(self, container_id: str) -> None:
        """Detach a container that ended; if this node's networks are starting, wait for them."""
        await self._changes.until(lambda: self.info is None or self._networks)
        if self._networks is not None:
            await self._networks.detach_container(container_id)

    # -- init, join, leave -------------------------------------------------------------------

    async def init(self, options: InitOptions) -> tuple[MemberInfo, str]:
        """Create a cluster with this node as its manager; return the unlock key too if autolock is on."""
        async with self._changing:
            if options.force_new_cluster and self.info is not None:
                return await self._force_new_cluster(options), ""
            if self.info is not None:
                raise PreconditionError(ALREADY_MEMBER)
            options.cluster.check()
            addresses = await _resolve(options)
            async with self._all_or_nothing():
                self._state_dir.save_manager_config(init_config(options, addresses))
                await self._start_manager().ready(MANAGER_TIMEOUT)
                if options.spec:
                    await self._manager_client.apply_settings(options.spec)
                info = await self._enter_as_manager(addresses)
                key = await self._manager_client.unlock_key() if options.cluster.autolock else b""
            return info, format_unlock_key(key) if key else ""

    async def cluster_status(self) -> ClusterStatus | None:
        """Return the state of the cluster, or None if this node is not a manager or there is no leader."""
        if self.info is None or not self.info.manager:
            return None
        try:
            return await self._manager_client.status()
        except SwarmError:
            return None

    async def backup(self, passphrase: str) -> bytes:
        """Return the state of the cluster, encrypted."""
        self.require_manager()
        state = await self._manager_client.export_state()
        return await asyncio.to_thread(backup.seal, state, passphrase)

    async def restore(
        self, options: RestoreOptions, sealed: bytes, passphrase: str, *, state: bytes = b""
    ) -> MemberInfo:
        """Continue the cluster of a backup, or of a compressed ``state``, with this node as its only manager."""
        async with self._changing:
            if self.info is not None:
                raise PreconditionError(ALREADY_MEMBER)
            if state:
                state = await asyncio.to_thread(backup.inflate, state)
            else:
                state = await asyncio.to_thread(backup.unseal, sealed, passphrase)
            addresses = await _resolve(options)
            async with self._all_or_nothing():
                self._state_dir.save_backup(state)
                self._state_dir.save_manager_config(restore_config(options, addresses))
                await self._start_manager().ready(MANAGER_TIMEOUT)
                # The other nodes do not know this manager. It contacts them, and they find it in gossip.
                nodes = await self._manager_client.node_addresses()
                self._run_dir.save_members((address, GOSSIP_PORT) for address in nodes)
                return await self._enter_as_manager(addresses)

    async def _enter_as_manager(self, addresses: Addresses) -> MemberInfo:
        """Enter the cluster of the manager that runs on this node, after its first start."""
        config = self._state_dir.load_manager_config()
        for key in ("log", "log_cert", "host_routes"):  # the manager has them now
            config.pop(key, None)
        self._state_dir.save_manager_config(config)
        credentials = await load_credentials(self.settings)
        return await self._enter(credentials, addresses, addresses.manager)

    async def _force_new_cluster(self, options: AddressOptions) -> MemberInfo:
        """Restart the manager on its own data, as the only manager of the cluster."""
        info = self.require_manager()
        given = AddressOptions(
            listen_addr="" if options.listen_addr == DEFAULT_LISTEN else options.listen_addr,
            advertise_addr=options.advertise_addr,
            data_path_addr=options.data_path_addr,
        )
        if given != AddressOptions():
            info = await self._with_addresses(info, given)
        config = self._state_dir.load_manager_config()
        key = b""
        with contextlib.suppress(SwarmError):  # a manager that is not running may not need a key
            key = await self._manager_client.unlock_key()
        self._state_dir.save_manager_config({**config, "force_new_cluster": True})
        await self._stop()
        try:
            await self._move(info)
            await self._start_manager(key).ready(MANAGER_TIMEOUT)
        finally:
            config = self._state_dir.load_manager_config()
            self._state_dir.save_manager_config({**config, "force_new_cluster": False})
            self._start_running()
        return info

    async def join(self, options: JoinOptions) -> MemberInfo:
        async with self._changing:
            if self.info is not None:
                raise PreconditionError(ALREADY_MEMBER)
            managers = manager_addresses(options.remote_addrs)
            addresses = await _resolve(options, managers[0])
            async with self._all_or_nothing():
                if options.credentials is not None:
                    joined = continue_as_worker(options.credentials, managers[0])
                else:
                    joined = await join(
                        managers,
                        options.token,
                        directory=self.settings.run_dir / "join",
                        availability=options.availability,
                    )
                await self._save_credentials(joined.credentials)
                if joined.identity.role is Role.MANAGER:
                    self._state_dir.save_manager_config(join_config(addresses, [joined.manager]))
                return await self._enter(joined.credentials, addresses, joined.manager)

    async def _enter(
        self, credentials: Credentials, addresses: Addresses, manager: str
    ) -> MemberInfo:
        """Save the new membership, and wait until the manager at that address has accepted this node."""
        identity = credentials.identity
        if identity is None:
            raise InvariantError("a new member has no certificate")
        info = self.info = MemberInfo(
            node_id=identity.node_id,
            cluster_id=identity.cluster_id,
            manager=identity.role is Role.MANAGER,
            addresses=addresses,
        )
        self._state_dir.save(info)
        own = manager == addresses.manager
        self._state_dir.save_managers((Peer(node_id=info.node_id if own else "", addr=manager),))
        self._check_addresses.set()
        if info.manager and self.manager is None:
            await self._start_manager().ready(MANAGER_TIMEOUT)
        accepted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._start_running(accepted)
        await self._wait_until_accepted(accepted)
        log.info("member.joined", node=info.node_id, cluster=info.cluster_id)
        return info

    async def _wait_until_accepted(self, accepted: asyncio.Future[None]) -> None:
        """Wait for a manager, and then for this node's own start, which is not the manager's fault."""
        problem = f"the manager did not accept this node within {ACCEPT_TIMEOUT:.0f} s"
        try:
            await asyncio.wait({accepted}, timeout=ACCEPT_TIMEOUT)
            if self.running is not None and self.running.sessions:
                problem = f"this node's networks did not start within {START_TIMEOUT:.0f} s"
                await asyncio.wait({accepted}, timeout=START_TIMEOUT)
            if not accepted.done():
                raise DeadlineError(": ".join(filter(None, (problem, self.error))))
            accepted.result()
        finally:
            accepted.cancel()

    @contextlib.asynccontextmanager
    async def _all_or_nothing(self) -> AsyncIterator[None]:
        """Undo an init or join that fails; the state directory must be empty before."""
        if self._damage:
            raise PreconditionError(self._damage)
        await asyncio.to_thread(self._state_dir.require_unused)
        try:
            yield
        except BaseException:
            await self._reset()
            raise

    async def leave(self, *, force: bool = False) -> None:
        """Leave the cluster and delete everything about it; containers go on without its networks.

        Unless it is forced, a manager leaves only if the other managers keep their quorum.
        """
        async with self._changing:
            info = self.info
            if self._damage and force:
                await self._reset()
                return
            if info is None:
                raise PreconditionError(self._damage or "This node is not part of a swarm")
            if info.manager and not force:
                await self._manager_client.check_leave(
                    info.node_id, majority=self.log_kind == "raft"
                )
            if self.running is not None:
                try:
                    await self.running.leave()
                except SwarmError as error:
                    log.warning("member.leave.incomplete", reason=str(error))
            if info.manager:
                # Without a session even at its own manager, there is hardly a leader to remove it.
                is_cut_off = self.running is not None and self.running.session_error
                forced = CUT_OFF_LEAVE_TIMEOUT if is_cut_off else FORCED_LEAVE_TIMEOUT
                try:
                    await self._leave_managers(forced if force else LEAVE_TIMEOUT, force=force)
                except SwarmError as error:
                    if not force:
                        await _cancel(self._running_task)
                        self._start_running()  # stay in the cluster, with new networks
                        raise
                    log.warning("member.leave.forced", reason=str(error))
            await self._reset()
            log.info("member.left", node=info.node_id)

    async def _leave_managers(self, seconds: float, *, force: bool) -> None:
        try:
            await self._manager_client.leave(seconds)
        except UnavailableError:
            # A manager ends as soon as it learns of its removal, which may be before it has answered.
            removed = self.manager.removed if self.manager and not force else None
            if removed is None or not await removed.until(lambda: removed.value, EXIT_TIMEOUT):
                raise

    async def withdraw(self) -> None:
        """Remove containers and kernel objects of the cluster from this host, before its last stop.

        The node stays a member: the next start continues like the one after a reboot.
        """
        async with self._changing:
            if self.running is not None:
                await self.running.leave()
            await asyncio.to_thread(runtime_files(self.settings.run_dir).remove)

    async def _reset(self) -> None:
        """Stop everything and delete its files and kernel objects, even if the caller gives up meanwhile."""
        removal = asyncio.ensure_future(self._remove_everything())
        try:
            await asyncio.shield(removal)
        finally:
            await removal

    async def _remove_everything(self) -> None:
        await self._stop()
        if self._run_dir.has_routers:
            try:
                # Any address will do if this node's is unknown.
                vtep = self.info.addresses.local_data_path if self.info else "127.0.0.1"
                await remove_dataplane(self.settings.run_dir, vtep)
            except SwarmError as error:
                log.warning("dataplane.destroy.failed", reason=str(error))
        await self._plugins.withdraw()
        self.info = None
        self._changes.notify()
        self._failure = self._damage = self._address_problem = ""
        self._unlock_key, self._credentials = b"", None
        await asyncio.to_thread(runtime_files(self.settings.run_dir).remove)
        await asyncio.to_thread(self._state_dir.wipe)
        await asyncio.to_thread(self._run_dir.wipe)

    # -- addresses ---------------------------------------------------------------------------

    async def set_addresses(self, options: AddressOptions) -> MemberInfo:
        """Change the addresses that are given, and keep the others. This also rebuilds a damaged ``node.json``."""
        async with self._changing:
            if self.info is not None:
                if options == AddressOptions():
                    raise InvalidArgumentError(
                        "nothing to change: use --advertise-addr, --data-path-addr or --listen-addr"
                    )
                info = await self._with_addresses(self.info, options)
            elif self._damage:
                managers = self._other_managers()
                info = self._state_dir.rebuild(await _resolve(options, *managers[:1]))
            else:
                raise PreconditionError("This node is not part of a swarm")
            self._check_addresses.set()
            await self._move(info)
        await self._wait_until_active(RECONNECT_TIMEOUT)
        return info

    async def _with_addresses(self, info: MemberInfo, options: AddressOptions) -> MemberInfo:
        host = await asyncio.to_thread(follow.look, self._other_managers())
        addresses = await asyncio.to_thread(follow.change, info.addresses, options, host)
        return dataclasses.replace(info, addresses=addresses)

    async def reconnect(self, remotes: Sequence[str]) -> None:
        """Contact the managers at these addresses, besides the known ones; raise DeadlineError if none answers."""
        peers = [Peer(addr=addr) for addr in manager_addresses(remotes)]
        async with self._changing:
            if self.info is None:
                raise PreconditionError(self._damage or "This node is not part of a swarm")
            await self._pause_running()
            known = [peer for peer in self._state_dir.load_managers() if peer.node_id]
            self._state_dir.save_managers((*peers, *known))
            if self.manager is not None:
                self.manager.reconfigure()
        await self._wait_until_active(RECONNECT_TIMEOUT)
        if self.lifecycle is not Lifecycle.ACTIVE:
            raise DeadlineError(f"this node is not connected yet, and keeps trying: {self.error}")

    async def _follow_host(self) -> None:
        """Start to take part in the cluster, if any, and keep this node's addresses in step with its host."""
        with contextlib.closing(follow.AddressMonitor(self._check_addresses.set)) as monitor:
            while True:
                self._check_addresses.clear()
                is_settled = True
                async with self._changing:
                    try:
                        if self.info is not None:
                            is_settled = await self._follow_once(self.info, monitor)
                    except HostError as error:
                        is_settled = False
                        log.warning("addresses.unchecked", reason=str(error))
                    if self.info is not None and self._running_task is None:
                        self._start_running()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(None if is_settled else follow.POLL_SECONDS):
                        await self._check_addresses.wait()

    async def _follow_once(self, info: MemberInfo, monitor: follow.AddressMonitor) -> bool:
        """Adopt the addresses that the host has now; return whether there is nothing left to wait for."""
        monitor.watch(info.addresses)
        host = await asyncio.to_thread(follow.look, self._other_managers())
        addresses = await asyncio.to_thread(follow.follow, info.addresses, host)
        if addresses != info.addresses:
            await self._move(dataclasses.replace(info, addresses=addresses))
        self._address_problem = follow.missing(addresses, host)
        self._changes.notify()
        return addresses == info.addresses and follow.is_settled(addresses, host)

    async def _move(self, info: MemberInfo) -> None:
        """Use new addresses. Everything starts again as after a restart of the daemon, and containers keep running."""
        old = self.info
        if old is not None and follow.in_use(old.addresses) == follow.in_use(info.addresses):
            self._state_dir.save(info)
            self.info = info
            return
        log.info(
            "member.moving", advertise=info.addresses.advertise, data_path=info.addresses.data_path
        )
        try:
            if self.running is not None:
                await self.running.gossiping.leave()
        finally:
            await self._pause_running()
        self._run_dir.forget_gossip_name()
        self._state_dir.save_nat_problem("")
        self._state_dir.save(info)
        self.info, self._damage, self._address_problem = info, "", ""
        if self.manager is not None:
            self.manager.reconfigure()

    async def _pause_running(self) -> None:
        """Stop taking part in the cluster; :meth:`_follow_host` starts it again when the change is complete."""
        self._check_addresses.set()
        if self.running is not None:
            self._credentials = self.running.credentials
        task, self._running_task = self._running_task, None
        await _cancel(task)

    # -- the manager process -----------------------------------------------------------------

    async def unlock(self, key: str) -> None:
        """Start a locked manager with its unlock key (``SWMKEY-1-...``)."""
        if self.info is None:
            raise PreconditionError(self._damage or NOT_MEMBER)
        manager = self.manager
        if manager is None or not manager.locked:
            raise PreconditionError("swarm is not locked")
        unlock_key = parse_unlock_key(key)
        manager.unlock(format_unlock_key(unlock_key))
        try:
            await manager.ready(MANAGER_TIMEOUT)
        except HostError as error:
            if manager.locked:
                raise PreconditionError(
                    "swarm could not be unlocked: invalid key provided"
                ) from error
            raise
        self._unlock_key, self._failure = unlock_key, ""
        self._retry.set()
        log.info("member.unlocked", node=self.info.node_id)
        await self._wait_until_active(UNLOCK_TIMEOUT)

    async def _wait_until_active(self, seconds: float) -> None:
        """Wait a while for a session and gossip; they may also need managers that are down or locked."""

        def is_active() -> bool:
            return self.lifecycle is Lifecycle.ACTIVE and bool(self.running and self.running.gossip)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not is_active():
                    with (
                        self.running.session.urgently()
                        if self.running
                        else contextlib.nullcontext()
                    ):
                        await self._changes.changed()

    def _configure_manager(self) -> None:
        """Write this node's addresses and the other managers into ``manager.json``."""
        if self.info is not None:
            config = self._state_dir.load_manager_config()
            current = current_config(config, self.info.addresses, self._other_managers())
            try:
                if current != config:
                    self._state_dir.save_manager_config(current)
            except HostError as error:
                # A full disk must not keep the manager from starting, unless its addresses are wrong.
                if current_config(config, self.info.addresses, ()) != config:
                    raise
                log.warning("manager.config.unsaved", reason=str(error))

    def _other_managers(self) -> list[str]:
        managers = self._state_dir.load_managers()
        return [peer.addr for peer in (self.info.others(managers) if self.info else managers)]

    def _start_manager(self, unlock_key: bytes = b"") -> ManagerProcess:
        assert self._group is not None  # noqa: S101  # run() is running
        manager = self.manager = ManagerProcess(
            state_dir=self.settings.state_dir,
            run_dir=self.settings.run_dir,
            log_level=self.settings.log_level,
            configure=self._configure_manager,
        )
        if unlock_key:
            manager.unlock(format_unlock_key(unlock_key))
        self._manager_task = self._group.create_task(self._keep_managing(manager))
        return manager

    async def _keep_managing(self, manager: ManagerProcess) -> None:
        """Run the manager. If it is promoted again before its demotion is complete, let it join with a new log."""
        while True:
            await manager.run()
            while True:
                await asyncio.sleep(REJOIN_PAUSE)
                async with self._changing:
                    if self.info and self.running and self.running.should_manage:
                        # In this order, a crash in between only repeats the attempt.
                        self._configure_join(self.info.addresses)
                        self._state_dir.wipe_log()
                        # As after any promotion, the key is unlocked until the manager has joined.
                        await self._save_credentials(self.running.credentials)
                        break
            log.info("manager.rejoining")

    def _configure_join(self, addresses: Addresses) -> None:
        managers = [peer.addr for peer in self._state_dir.load_managers()]
        self._state_dir.save_manager_config(join_config(addresses, managers))

    async def _stop_manager(self) -> None:
        await _cancel(self._manager_task)
        self._manager_task = self.manager = None

    async def _install(self, credentials: Credentials) -> None:
        """Save a renewed certificate, and start or stop to manage if its role is new.

        If a crash interrupts a change of role after the certificate is saved, the next start completes it.
        """
        info, manager = self.info, is_manager(credentials)
        if info is None or manager is info.manager:
            if not manager:  # else the manager process has written the files
                await self._save_credentials(credentials)
            return
        async with self._changing:
            info = dataclasses.replace(info, manager=manager)
            if manager:
                self._configure_join(info.addresses)
            else:
                await self._stop_manager()  # it owns the certificate files while it runs
            await self._save_credentials(credentials)
            self._state_dir.save(info)
            self.info = info
            if manager:
                self._start_manager()
            else:
                await asyncio.to_thread(self._state_dir.wipe_manager)
            log.info("member.role.changed", manager=manager)

    async def _save_credentials(self, credentials: Credentials) -> None:
        await asyncio.to_thread(KeyStore(self._state_dir.certificates).save, credentials)

    # -- session, networks and gossip --------------------------------------------------------

    def _start_running(self, accepted: asyncio.Future[None] | None = None) -> None:
        assert self._group is not None  # noqa: S101  # run() is running

        def failed(error: SwarmError) -> None:
            if accepted is not None and not accepted.done():
                accepted.set_exception(error)
            if not self._retry.is_set():  # else it has been unlocked since
                self._failure = str(error)
            self._changes.notify()

        backoff = Backoff(RETRY_BASE, RETRY_MAX)
        self._running_task = self._group.create_task(
            supervise(lambda: self._run_once(accepted), failed, backoff, self._retry)
        )

    async def _run_once(self, accepted: asyncio.Future[None] | None) -> None:
        credentials = self._credentials or await load_credentials(self.settings, self._unlock_key)
        self._unlock_key, self._credentials = b"", None
        assert self.info is not None  # noqa: S101  # this task runs only in a cluster
        if is_manager(credentials) is not self.info.manager:
            await self._install(credentials)  # complete a change of role that a crash interrupted
        self.running = RunningMember(
            self.settings,
            self.info,
            credentials,
            dns=self._dns,
            runtime=self._runtime,
            plugins=self._plugins,
            install=self._install,
            changes=self._changes,
            address_problem=lambda: self._address_problem,
            accepted=accepted,
        )
        self._failure = ""
        self._changes.notify()
        try:
            await self.running.run(*self._companions)
        finally:
            self.running = None

    async def _stop(self) -> None:
        """Stop everything; files and kernel objects stay."""
        await _cancel(self._running_task)
        self._running_task = None
        await self._stop_manager()


async def _cancel(task: asyncio.Task[None] | None) -> None:
    if task is not None:
        task.cancel()
        await asyncio.wait({task})


async def _resolve(options: AddressOptions, manager: str = "") -> Addresses:
    """Choose this node's addresses; ``manager`` is the one to join, if any."""
    source = None
    if manager:
        source = await asyncio.to_thread(source_address, *split_target(manager))
    return resolve(
        listen=options.listen_addr,
        advertise=options.advertise_addr,
        data_path=options.data_path_addr,
        host=await asyncio.to_thread(host_addresses),
        route=source,
        route_to=follow.route_to,
    )
