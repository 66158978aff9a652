"""Assembles a manager's components and controls their startup and shutdown.

:meth:`Manager.run` starts the log, the store, the certificate renewal, the gRPC servers and the
leader's background tasks, in that order. It stops them in reverse order, so that every accepted
call can still be carried out.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import grpc.aio
import structlog

from manager.ca.own_certificate import OwnCertificate
from manager.clock import Clock, utc
from manager.cluster.changes import ChangeFeed
from manager.cluster.cluster import forget_expired_certificates
from manager.cluster.nodes import demote_lost_managers, release_of
from manager.config import ManagerConfig, Mode
from manager.dispatcher.dispatcher import Dispatcher
from manager.images.evacuation import evacuate
from manager.images.replicator import Replicator
from manager.images.storage import ImageStorage
from manager.process.autolock import Autolock
from manager.process.components import Components
from manager.process.from_backup import enter_restored_swarm, read_backup
from manager.process.join import (
    JoinedGroup,
    check_health,
    join_raft_group,
    serve_health,
    wait_for_status,
)
from manager.process.key_rotation import KeyAge
from manager.process.leadership import Duty, run_while_leading, transact_until_successful
from manager.process.log import OpenedLog
from manager.process.log_migration import LogMovedError, prepare_log
from manager.process.new_swarm import create_swarm
from manager.process.raft_state import mark_unusable
from manager.process.roles import apply_roles
from manager.process.task_reaper import TaskReaper
from manager.process.watchdog import Watchdog
from manager.raft import StateLostError
from manager.replication import Log, LogStatus
from manager.rpc.access import authorize_by_certificate, authorize_locally
from manager.rpc.direct_reads import DirectReads
from manager.rpc.forwarding import Forwarder
from manager.rpc.images import Images, ImageTransfer
from manager.rpc.leader import LeaderTracker
from manager.rpc.one_off import OneOffJobs
from manager.rpc.requests import StoreClient
from manager.rpc.server import MANAGERS, MEMBERS, PUBLIC, RpcServer, RpcService, serve
from manager.rpc.services import manager_services
from manager.store import Change
from swarm.api.docker.swarmkit import ca_pb2, ca_pb2_grpc
from swarm.contract import BACKUP, CERTIFICATES, IMAGES, RAFT
from swarm.errors import HostError, InvariantError, PreconditionError, SwarmError, UnavailableError
from swarm.identity.authority import new_key_and_csr, new_root
from swarm.identity.certs import Credentials, Identity, PeerIdentity, Role
from swarm.identity.keystore import CERT_FILE, KeyStore
from swarm.model import Cluster, ManagerStatus, Node, NodeRole, Reachability
from swarm.net.grpc_errors import explain
from swarm.net.listener import Listener, ListenerFactory, Server, TlsListener
from swarm.net.sockets import listen_tcp
from swarm.process.notify import Notifier
from swarm.release import require_not_ahead
from swarm.reports.stalls import Part
from swarm.util.disk import on_disk
from swarm.util.durations import SECOND

KEY_AGE_FILE: Final = "network-keys.json"
CLEANUP_SECONDS: Final = 3600.0
"""Interval between purges of removed nodes' expired certificates, in seconds."""

ISSUE_SECONDS: Final = 10.0
LOG_REPORT_SECONDS: Final = 3.0
"""Seconds to wait for the replicated log before reporting the cause of the delay to the agent."""

log = structlog.get_logger(__name__)


class _Api(NamedTuple):
    """The manager's gRPC services, and the components behind them that need a background task."""

    services: tuple[RpcService, ...]
    dispatcher: Dispatcher
    forwarder: Forwarder
    replicator: Replicator
    one_off_jobs: OneOffJobs
    watchdog: Watchdog


class Manager:
    """Runs all components of a manager, configured by ``config`` or else by ``manager.json``."""

    def __init__(
        self,
        state_dir: Path,
        run_dir: Path,
        *,
        unlock_key: bytes | None = None,
        notifier: Notifier | None = None,
        clock: Clock | None = None,
        listener: ListenerFactory = TlsListener,
        config: ManagerConfig | None = None,
        components: Components | None = None,
    ) -> None:
        components = self._components = components or Components()
        self.config = config or ManagerConfig.load(state_dir)
        self.clock = clock or Clock()
        self.store = components.store(clock_ns=self.clock.wall)
        self.started = asyncio.Event()
        self._notifier = notifier or Notifier(None)
        self._unlock_key = unlock_key
        self._log_dir = state_dir / RAFT
        self._backup = state_dir / BACKUP
        self._sockets = components.sockets(run_dir)
        self._run_dir = run_dir
        self._images = ImageStorage(state_dir / IMAGES)
        self._listener = listener
        self._keystore = KeyStore(state_dir / CERTIFICATES)
        self._dialer = components.dialer(directory=self._sockets.directory / "dial")
        self._key_age = KeyAge(state_dir / KEY_AGE_FILE, self.clock.wall)
        # Used for timer jitter, never for keys.
        self._rng = random.Random(secrets.token_bytes(32))  # noqa: S311
        self._opener = components.log_opener(
            self._log_dir, self.config, self.store, self._dialer, self._rng
        )
        self._leader = LeaderTracker()
        self._replication: Log | None = None
        self._autolock: Autolock | None = None
        self._has_joined = False
        self._port_closed = asyncio.Event()
        self._port_closed.set()
        self._fatal: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self) -> None:
        """Run until cancelled; raise a SwarmError if the manager cannot start or continue."""
        await asyncio.to_thread(self._sockets.create_directory)
        await on_disk(self._key_age.load)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._dialer.run())
                await self._run_log(group)
        except BaseExceptionGroup as failures:
            cause = first_cause(failures)
            if isinstance(cause, LogMovedError):
                await on_disk(cause.replace_files)
            if isinstance(cause, StateLostError):
                await on_disk(mark_unusable, self._log_dir, str(cause))
            raise cause from failures

    async def _run_log(self, group: asyncio.TaskGroup) -> None:
        """Start the replicated log and the store, then serve the API."""
        opened = await self._open_log()
        replication = self._replication = opened.log
        replication.on_status(self._leader.update)
        allocate = partial(self.store.run, replication)
        tasks = [
            group.create_task(self._replicate(replication)),
            group.create_task(self.store.progress.watch(Part.ALLOCATOR, allocate)),
        ]
        await self._await_log(replication)
        self._check_versions(replication)
        try:
            await self._serve(opened)
        finally:
            for task in reversed(tasks):
                task.cancel()

    async def _replicate(self, replication: Log) -> None:
        """Run the replicated log, and report a host failure to the agent immediately.

        Calls fail as soon as the log does, so the agent needs the cause before this process exits.
        """
        try:
            await replication.run()
        except HostError as error:
            self._notifier.failed(str(error))
            raise

    def _check_versions(self, replication: Log) -> None:
        """Check that no manager, including this one, has last reported a much later release."""
        for member in replication.status.members.values():
            node = self.store.view.nodes.get(member.node_id)
            description = node.description if node else None
            if description and (release := release_of(description)) is not None:
                require_not_ahead(f"manager {description.hostname}", release)

    async def _await_log(self, replication: Log) -> None:
        """Wait until the replicated log is ready, reporting the reason for any long delay."""
        while True:
            try:
                async with asyncio.timeout(LOG_REPORT_SECONDS):
                    return await replication.ready()
            except TimeoutError:
                self._notifier.status(self._leader.outage)

    async def _open_log(self) -> OpenedLog:
        """Open the replicated log. On the first start, create, restore or join a swarm."""
        opener = self._opener
        opened = await opener.open(self._unlock_key)
        if opened is not None:
            return opened
        if self.config.mode is Mode.JOIN:
            return await opener.join(await self._join())
        has_certificate = await on_disk((self._keystore.directory / CERT_FILE).exists)
        if has_certificate and not await on_disk(self._backup.exists):
            raise PreconditionError(
                f"the state of the swarm is missing from {self._log_dir}, and no other manager "
                "is known: put the directory back, or run 'swarm leave --force' and then "
                "'swarm restore' with a backup"
            )
        for listener in listen_tcp(*self.config.listen):  # fails now if the port is in use
            listener.close()
        if self.config.mode is Mode.RESTORE:
            return await opener.restore(await on_disk(read_backup, self._backup))
        return await opener.create()

    async def _join(self) -> JoinedGroup:
        credentials = await on_disk(self._keystore.load, self._unlock_key)
        identity = None if credentials is None else credentials.identity
        if credentials is None or identity is None or identity.role is not Role.MANAGER:
            raise PreconditionError(
                f"there is no manager certificate in {self._keystore.directory}"
            )
        self._dialer.reload(credentials)
        async with serve_health(
            self.store,
            self._listener,
            self._sockets.directory,
            self.config.listen,
            credentials,
            self._fail,
        ):
            joined = await join_raft_group(
                self.config.join_addrs,
                addr=self.config.advertise_addr,
                identity=identity,
                dialer=self._dialer,
            )
        self._has_joined = True
        self._unlock_key = joined.unlock_key
        if joined.unlock_key is not None:
            await on_disk(self._keystore.save, credentials, joined.unlock_key)
        return joined

    async def _serve(self, opened: OpenedLog) -> None:
        """Serve the API and run the manager's background tasks."""
        components, replication = self._components, opened.log
        identity = Identity(
            node_id=opened.identity.node_id,
            cluster_id=opened.identity.cluster_id,
            role=Role.MANAGER,
        )
        autolock = self._autolock = components.autolock(
            self.store, replication, self._keystore, key=self._unlock_key
        )
        certificate = await self._open_certificate(identity)
        credentials = await certificate.load()
        trusting = certificate.with_trusted_roots(credentials)
        self._dialer.reload(trusting)
        await autolock.try_apply()

        api = await self._build_api(opened, identity, credentials.root_pem, autolock)
        listener = self._listener(
            directory=self._sockets.directory, credentials=trusting, listen=[self.config.listen]
        )
        listener.on_busy = api.dispatcher.postpone
        listener.bind()

        def apply_credentials(credentials: Credentials) -> None:
            listener.reload(credentials)
            self._dialer.reload(credentials)

        async with asyncio.TaskGroup() as group:
            group.create_task(self._raise_fatal())
            group.create_task(autolock.run())
            group.create_task(self._update_listener(listener))
            self._start_background_tasks(group, opened, api)
            await self._start_servers(group, opened, identity, api)
            group.create_task(self._listen(listener))
            group.create_task(
                components.report_address(replication, self.config.advertise_addr, self._dialer)
            )
            group.create_task(certificate.run(credentials, apply_credentials))
            try:
                await self._wait_until_ready(api.dispatcher)
                self.started.set()
                log.info("manager.started", node=identity.node_id, cluster=identity.cluster_id)
                self._notifier.ready(f"serving on {self.config.listen_addr}")
                await asyncio.get_running_loop().create_future()
            finally:
                if not self._log_moves:
                    await replication.stop_gracefully()  # the port must still accept votes

    async def _listen(self, listener: Listener) -> None:
        """Serve the manager's port, and keep the gRPC servers running until it is closed.

        All clients retry after a closed connection. If a server announces its shutdown first,
        Node.js reports an internal error for the open streams instead.
        """
        self._port_closed.clear()
        try:
            await listener.run()
        finally:
            self._port_closed.set()

    async def _open_certificate(self, identity: Identity) -> OwnCertificate:
        """Return this manager's certificate. A new or restored swarm first has to issue it."""
        if self.config.mode is Mode.INIT and not len(self.store.view.clusters):
            root = new_root(utc(self.clock.wall()))
            await self._enter_swarm(identity, partial(create_swarm, root=root))
        elif self.config.mode is Mode.RESTORE and await on_disk(self._backup.exists):
            await self._enter_swarm(identity, enter_restored_swarm)
            await on_disk(self._backup.unlink)
        return self._components.certificate(
            store=self.store,
            clock=self.clock,
            keystore=self._keystore,
            identity=identity,
            rng=self._rng,
            unlock_key=lambda: self.unlock_key,
            issue=self._issue_certificate,
        )

    async def _build_api(
        self, opened: OpenedLog, identity: Identity, root_pem: bytes, autolock: Autolock
    ) -> _Api:
        components, replication = self._components, opened.log
        client = StoreClient(store=self.store, read_barrier=self._read_barrier)
        watchdog = Watchdog(self.store.progress, replication)
        diagnostics = components.diagnostics(client, watchdog.stalled)
        dispatcher = components.dispatcher(
            self.store,
            self.managers,
            self.clock,
            self._rng,
            components.ask_keeper,
        )
        forwarder = Forwarder(self._leader, self._dialer, dispatcher.return_pause)
        replicator = await self._open_images(identity)
        one_off_jobs = OneOffJobs(client, diagnostics)
        services = manager_services(
            client,
            replication=replication,
            dispatcher=dispatcher,
            diagnostics=diagnostics,
            clock=self.clock,
            root=root_pem,
            managers=self.managers,
            has_leader=lambda: self._leader.current is not None,
            check_health=partial(check_health, self._dialer),
            apply_autolock=autolock.apply,
            evacuate=partial(evacuate, replicator),
            prepare_log=prepare_log,
            images=Images(client, replicator, self._run_dir),
            image_transfer=ImageTransfer(client, replicator),
            one_off_jobs=one_off_jobs,
        )
        replication.on_status(lambda _: dispatcher.managers_changed())
        services = components.select_services(services)
        return _Api(services, dispatcher, forwarder, replicator, one_off_jobs, watchdog)

    def _leader_duties(self, opened: OpenedLog, api: _Api) -> tuple[Duty, ...]:
        """Return the tasks that run only while this manager is the leader."""
        components = self._components
        period = self.config.key_rotation_ns / SECOND
        scheduler = components.scheduler(self.store, self.clock)
        return (
            api.dispatcher.run,
            partial(components.rotate_keys, self.store, self._key_age, period),
            self._forget_expired_certificates,
            *opened.duties,
            partial(apply_roles, self.store, opened.log, partial(evacuate, api.replicator)),
            TaskReaper(self.store, self.clock).run,
            api.one_off_jobs.run,
            partial(components.reconcile_root_ca, self.store, self.clock),
            partial(self.store.progress.watch, Part.SCHEDULER, scheduler.run),
            api.watchdog.run,
        )

    def _start_background_tasks(
        self, group: asyncio.TaskGroup, opened: OpenedLog, api: _Api
    ) -> None:
        follower = self._components.log_follower(
            self._log_dir,
            self.store,
            opened.log,
            opened.identity,
            lambda: self.unlock_key,
            alone=self.config.force_new_cluster,
        )
        duties = self._leader_duties(opened, api)
        group.create_task(self._components.record_key_age(self.store, self._key_age))
        group.create_task(self._follow_snapshot_interval())
        group.create_task(follower.follow())
        group.create_task(follower.search(self._dialer))
        group.create_task(run_while_leading(self._leader, opened.log.read_barrier, duties))
        group.create_task(api.forwarder.run())
        group.create_task(api.replicator.run())

    async def _start_servers(
        self, group: asyncio.TaskGroup, opened: OpenedLog, identity: Identity, api: _Api
    ) -> None:
        """Start Raft's receiver, the direct reads, and a gRPC server for each kind of client."""
        sockets = self._sockets
        local = PeerIdentity(address=self.config.advertise_addr, identity=identity)
        remotely = authorize_by_certificate(self.store, identity.cluster_id, sockets.identify)
        if opened.receiver is not None:
            group.create_task(opened.receiver.run(sockets.path(Server.RAFT), remotely, self.store))
        reads = DirectReads(api.services, self.store, self._leader, api.forwarder, local)
        group.create_task(sockets.serve_reads(reads.answer))
        for socket, authorize, limits in (
            (sockets.control, authorize_locally(local), MANAGERS),
            (sockets.path(Server.MANAGERS), remotely, MANAGERS),
            (sockets.path(Server.MEMBERS), remotely, MEMBERS),
            (sockets.path(Server.PUBLIC), remotely, PUBLIC),
        ):
            rpc = RpcServer(
                authorize=authorize,
                on_fatal=self._fail,
                forwarder=api.forwarder,
                pacer=api.dispatcher.pacer,
            )
            server = rpc.build(api.services, limits, partial(sockets.create_server, socket))
            started = asyncio.Event()
            group.create_task(serve(server, started, self._port_closed))
            await started.wait()
        sockets.restrict_control()

    async def _read_barrier(self) -> None:
        """Wait until the store has every acknowledged write. A single manager need not ask Raft."""
        if not self.replication.status.is_sole_writer:
            await self.replication.read_barrier()

    async def _open_images(self, identity: Identity) -> Replicator:
        await on_disk(self._images.load)
        return self._components.image_replicator(
            node_id=identity.node_id,
            storage=self._images,
            store=self.store,
            read_barrier=self.replication.read_barrier,
            managers=self.managers,
            dialer=self._dialer,
            clock=self.clock,
        )

    async def _enter_swarm(self, identity: Identity, build: Callable[..., bytes]) -> None:
        """Commit a new or restored swarm's first transaction, and save the issued certificate."""
        key, csr = new_key_and_csr()
        chain = await self.store.transact(lambda tx: build(tx, self.config, identity, csr=csr))
        cluster = self.store.view.clusters.require(identity.cluster_id)
        credentials = Credentials(root_pem=cluster.root_ca.ca_cert, cert_pem=chain, key_pem=key)
        await on_disk(self._keystore.save, credentials, self._unlock_key)
        log.info(
            "swarm.entered",
            mode=str(self.config.mode),
            cluster=identity.cluster_id,
            node=identity.node_id,
        )

    async def _wait_until_ready(self, dispatcher: Dispatcher) -> None:
        """Wait until this manager is ready to serve.

        A sole manager must be the leader. A newly joined one must be a voter and have the state.
        """
        status = self.replication.status
        if status.members.keys() == {status.id}:
            await dispatcher.ready.wait()
            # Writes are rejected during a log move. This step runs again after the restart.
            if self.config.force_new_cluster and not self._log_moves:
                await self.store.transact(lambda tx: demote_lost_managers(tx, self.managers()))
        elif self._has_joined:
            await wait_for_status(
                self.replication,
                lambda status: _is_voter(status) and len(self.store.view.clusters) > 0,
            )

    @property
    def unlock_key(self) -> bytes | None:
        """The current unlock key of this manager's files, or None if they are not encrypted."""
        return self._unlock_key if self._autolock is None else self._autolock.key

    @property
    def _log_moves(self) -> bool:
        return any(cluster.log_move is not None for cluster in self.store.view.clusters.all())

    @property
    def replication(self) -> Log:
        """The replicated log. It is available once the manager is running."""
        if self._replication is None:
            raise InvariantError("the manager was used before it ran")
        return self._replication

    def managers(self) -> Mapping[str, ManagerStatus]:
        """Return the status of each manager, keyed by node ID."""
        status = self.replication.status
        reachable = status.active if len(status.members) > 1 else status.members
        managers = {}
        for raft_id, member in status.members.items():
            reachability = Reachability.UNREACHABLE
            if raft_id in reachable:
                reachability = Reachability.REACHABLE
            managers[member.node_id] = ManagerStatus(
                raft_id=raft_id,
                addr=member.addr,
                leader=raft_id == status.leader_id,
                reachability=reachability,
            )
        return managers

    async def _issue_certificate(self, csr: bytes) -> bytes:
        """Request a certificate through this manager's own socket, which reaches the leader."""
        async with grpc.aio.insecure_channel(f"unix:{self._sockets.control}") as channel:
            stub = ca_pb2_grpc.NodeCAStub(channel)
            try:
                issued = await stub.IssueNodeCertificate(
                    ca_pb2.IssueNodeCertificateRequest(csr=csr), timeout=ISSUE_SECONDS
                )
                status = await stub.NodeCertificateStatus(
                    ca_pb2.NodeCertificateStatusRequest(node_id=issued.node_id),
                    timeout=ISSUE_SECONDS,
                )
            except grpc.aio.AioRpcError as error:
                raise UnavailableError(explain(error, "this manager")) from error
        if status.certificate.csr != csr:
            raise UnavailableError("another certificate was requested concurrently")
        return status.certificate.certificate

    async def _update_listener(self, listener: Listener) -> None:
        """Make the listener reject revoked certificates and disconnect demoted managers.

        The revoked certificates include those of removed nodes.
        """
        changes = ChangeFeed(self.store, Cluster, Node)
        refused: frozenset[str] = frozenset()
        while True:
            batch = await changes.next() or ()
            listener.disconnect([change.item.id for change in batch if _is_demotion(change)])
            for cluster in self.store.view.clusters.all():
                removed = frozenset(cluster.blacklisted_certificates)
                listener.refuse(removed - refused)
                refused = removed

    async def _follow_snapshot_interval(self) -> None:
        changes = ChangeFeed(self.store, Cluster)
        while True:
            await changes.next()
            for cluster in self.store.view.clusters.all():
                interval = cluster.spec.raft.snapshot_interval
                self._opener.snapshot_interval = interval or self.config.snapshot_interval

    async def _forget_expired_certificates(self) -> None:
        while True:
            await transact_until_successful(self.store, forget_expired_certificates)
            await asyncio.sleep(CLEANUP_SECONDS)

    def _fail(self, error: InvariantError) -> None:
        """End the process because of a broken invariant."""
        if not self._fatal.done():
            self._fatal.set_exception(error)

    async def _raise_fatal(self) -> None:
        await self._fatal


def first_cause(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the most informative of several failures.

    A SwarmError is preferred to other exceptions. A permanent one, such as a full disk, is
    preferred to the retryable errors that it causes.
    """
    failures: list[BaseException] = []
    pending: list[BaseException] = [group]
    while pending:
        failure = pending.pop()
        if isinstance(failure, BaseExceptionGroup):
            pending.extend(failure.exceptions)
        else:
            failures.append(failure)
    swarm_errors = [error for error in failures if isinstance(error, SwarmError)]
    for error in swarm_errors:
        if not error.retryable:
            return error
    return swarm_errors[0] if swarm_errors else failures[0]


def _is_demotion(change: Change) -> bool:
    if not isinstance(change.old, Node) or not isinstance(change.new, Node):
        return False
    return change.old.role is NodeRole.MANAGER and change.new.role is NodeRole.WORKER


def _is_voter(status: LogStatus) -> bool:
    member = status.members.get(status.id)
    return member is not None and not member.learner
