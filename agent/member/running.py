"""Runs a cluster member's session, certificate renewal, networks, tasks and gossip."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, TypeAlias

import structlog

from agent.config import Options
from agent.dataplane import Dataplane, DataplaneSettings, IpsecKey
from agent.dataplane.drivers import hardened_port
from agent.dns.service import DnsService
from agent.engines.plugins import Plugins
from agent.flows import FlowRecorder
from agent.flows.state import FlowsFile, State
from agent.gossip import Gossip
from agent.images.fetcher import ImageFetcher
from agent.keeper.keeper import SocketKeeper
from agent.keeper.kept_socket import KeptSocket
from agent.lifecycle.side_jobs import SIDE_JOBS, SideJob
from agent.lifecycle.supervision import cancel, supervise
from agent.linux import privileges
from agent.member.certificate import expiry_problem, is_manager
from agent.member.describe import describe
from agent.member.engine import EngineWatcher
from agent.member.gossiping import Gossiping
from agent.member.last_contact import LastContact
from agent.member.nat import NatCheck
from agent.member.parts import MEMBER_PARTS, MemberParts
from agent.member.renewal import CertificateRenewer
from agent.member.restart import announce_restart
from agent.member.restored_manager import notify_unseen_nodes
from agent.member.state import MemberInfo, RunDirectory, SavedSession, StateDirectory
from agent.member.stop_orders import KeeperBriefer
from agent.networks import Networks, NetworkService
from agent.networks.current import CurrentNetworks
from agent.runtime.runtime import Runtime
from agent.session.core import SessionCore
from agent.session.events import (
    AssignmentsComplete,
    KeysChanged,
    ManagersChanged,
    NodeChanged,
    NodesRemoved,
    RenewalDemanded,
    RootOffered,
    SessionEvent,
    SessionOpened,
    SessionPhase,
    TaskAssigned,
    TaskRemoved,
)
from agent.session.service import Session
from agent.status import NodeStatus
from agent.tasks.container import Observed
from agent.tasks.devices import DeviceWatcher
from agent.tasks.host import ImageHost
from agent.tasks.outage import is_long_outage, report_long_outages
from agent.tasks.runner import TaskRunner
from agent.watched import Changes
from swarm.contract import IPSEC_KEYS, VXLAN_PORT
from swarm.errors import HostError, SwarmError
from swarm.identity.certs import Credentials, Role
from swarm.model import Network, NodeDescription, NodeRole, Peer, Task
from swarm.reports.overlaps import SubnetOverlap
from swarm.reports.problems import Problem
from swarm.settings.routes import routes_of
from swarm.util.backoff import Backoff
from swarm.util.disk import DISK_TIMEOUT

FIRST_ENGINE_TIMEOUT: Final = 3.0
"""Seconds that a new node waits for its engine's labels before it registers."""

NETWORKS_RETRY: Final = (1.0, 30.0)
"""Initial and maximum delay before restarting failed networks or tasks, in seconds."""

GOSSIP_RETRY: Final = 5.0
DETACH_TIMEOUT: Final = 5.0

MAX_NAMED_TASKS: Final = 3
"""Number of tasks that a leaving node names while it waits for them."""

Companion: TypeAlias = Callable[[Session], Coroutine[Any, Any, None]]
"""A coroutine function that runs alongside the node's session, and is cancelled with it."""

log = structlog.get_logger(component="member")


class RunningMember:
    """The components that run while this node is in a cluster.

    If they fail, :class:`agent.member.member.Member` creates a new instance.

    The session and the task runner start first. Networks start once the manager has sent its
    description of this node, and gossip once it has sent the keys. A restarted agent has both on
    disk and waits for no manager. If they fail or hang, the session and the runner stay, so that
    the managers learn why, and can move the tasks.

    Args:
        settings: the daemon's settings.
        info: identity, role and addresses of this node.
        credentials: certificate of this node.
        state_dir: the state directory, with what the node has learned so far.
        dns: name server of the containers.
        runtime: containers of the daemon.
        plugins: connect container engines to the networks.
        install: stores a renewed certificate and follows a change of role.
        changes: is notified after each event of the session, when a part has started or failed, and
            when ``problem`` changes.
        briefer: prepares the keeper process for stop orders.
        status: the state of the node as a whole.
        esp_socket: holds the socket of encrypted networks between two data planes.
        accepted: on the first run after init or join, resolved once a manager has accepted this
            node and networks and gossip run. Until then every failure is final.
        keeper: holds published ports between two runs.
        parts: the components that reach the host and other nodes.

    Attributes:
        sessions: number of sessions that managers have accepted.
    """

    def __init__(
        self,
        settings: Options,
        info: MemberInfo,
        credentials: Credentials,
        *,
        state_dir: StateDirectory,
        dns: DnsService,
        runtime: Runtime,
        plugins: Plugins,
        install: Callable[[Credentials], Awaitable[None]],
        changes: Changes,
        briefer: KeeperBriefer,
        status: NodeStatus,
        esp_socket: KeptSocket | None = None,
        accepted: asyncio.Future[None] | None = None,
        keeper: SocketKeeper | None = None,
        parts: MemberParts = MEMBER_PARTS,
    ) -> None:
        rng = random.SystemRandom()
        self._parts = parts
        self._settings = settings
        self._info = info
        self._state_dir = state_dir
        self._run_dir = RunDirectory(settings.run_dir)
        self._dns = dns
        self._keeper = keeper
        self._briefer = briefer
        self._esp_socket = esp_socket
        self._runtime = runtime
        self._plugins = plugins
        self._accepted = accepted
        self._changes = changes
        self._status = status
        self._routes = parts.routes_label(())
        self._engine = EngineWatcher(plugins.engine, self._state_dir)
        self._devices = DeviceWatcher(settings)
        saved = self._run_dir.load_session()
        self._node = saved.node
        self._former_nodes = self._run_dir.former_nodes(info.node_id)
        redirects = {info.addresses.manager: info.addresses.local_manager}
        self._dialer = parts.dialer(
            directory=settings.run_dir / "dial", credentials=credentials, redirects=redirects
        )
        self._nat = NatCheck(
            info.addresses, self._state_dir, self._dialer, self._other_managers, changes.notify
        )
        managers = info.others(state_dir.managers)
        if info.manager:
            managers += (Peer(node_id=info.node_id, addr=info.addresses.manager),)
        self._contact = LastContact(
            info.cluster_id,
            state_dir,
            silence=lambda: self.session.silence,
            has_session=lambda: self.session.phase is SessionPhase.ACTIVE,
        )
        self.session: Session = Session(
            SessionCore(
                node_id=info.node_id,
                role=NodeRole.MANAGER if info.manager else NodeRole.WORKER,
                managers=managers,
                root_pem=credentials.root_pem,
                rng=rng,
                session_id=saved.session_id,
                keys=saved.keys,
            ),
            dialer=self._dialer,
            describe=self._describe,
            on_event=self._on_event,
            problem=lambda: self.problem,
            keeper=lambda: briefer.contact(info),
            silence=self._contact.silence,
        )
        self._renewer = CertificateRenewer(
            credentials,
            dialer=self._dialer,
            managers=lambda: self.session.managers,
            load=lambda: parts.load_credentials(settings, b""),
            install=install,
            changed=self.session.update_description,
            rng=rng,
        )
        self._service: NetworkService | None = None
        self._networks = CurrentNetworks(changed=changes.notify, adopted=self._adopted)
        self.dataplane: Dataplane | None = None
        self._started_dataplane: Dataplane | None = None  # It may not accept calls yet.
        self.flows: FlowRecorder | None = None
        self._tasks: TaskRunner | None = None
        self._restore = parts.restore_watcher(
            info, lambda: self.credentials.root_pem, self.session.suggest
        )
        self.gossiping = Gossiping(settings, info, self.session, self._intercept, parts)
        self._runner: asyncio.Task[None] | None = None
        self._runner_failure = ""
        self._is_leaving = False
        self.sessions = 0

    def _describe(self) -> NodeDescription:
        return describe(
            self._settings.node_name,
            self._renewer.credentials,
            host_engine=self._plugins.engine,
            facts=self._engine.facts,
            routes=self._routes,
            offer=self._devices.labels,
            exhausted_key=self.dataplane.exhausted_key if self.dataplane else None,
            is_engine_lost=is_long_outage(self._plugins.engine, self.session),
        )

    @property
    def gossip(self) -> Gossip | None:
        return self.gossiping.gossip

    @property
    def networks(self) -> Networks | None:
        return self._networks.running

    @property
    def is_starting_networks(self) -> bool:
        return self._networks.is_starting

    def _adopted(self) -> int:
        return self._started_dataplane.adoption_steps if self._started_dataplane else 0

    @property
    def failure(self) -> str:
        """Why networks or tasks do not run after a failure; empty during their first start."""
        return self._networks.failure or self._runner_failure

    @property
    def _is_joining(self) -> bool:
        return self._accepted is not None and not self._accepted.done()

    @property
    def data_path_port(self) -> int:
        """UDP port of VXLAN in this cluster."""
        if self._node is None:
            return VXLAN_PORT
        return self._node.vxlan_udp_port or VXLAN_PORT

    @property
    def credentials(self) -> Credentials:
        """The current certificate and key of this node."""
        return self._renewer.credentials

    @property
    def should_manage(self) -> bool:
        """Whether an active session confirms that this node is, and should remain, a manager."""
        node = self._node
        if node is None or not self.sessions or self.session.last_error:
            return False
        return node.role is NodeRole.MANAGER and node.spec.desired_role is NodeRole.MANAGER

    @property
    def problem(self) -> str:
        """The reason why this node cannot run tasks, with a remedy. Empty if it can."""
        if self._is_leaving:
            return "this node is leaving the swarm"
        problem = (
            self._status.host_problem or self.failure or self.gossiping.error or self._nat.problem
        )
        # The data plane is the first to notice a lost address, but only the member knows whether
        # another one takes its place, and which option to change if not.
        dataplane = self._started_dataplane
        if not problem and dataplane is not None and not dataplane.lacks_address:
            problem = dataplane.problem
        return problem or self._networks.stalled_start

    @property
    def stalled_seconds(self) -> float:
        """How long the data plane has been stalled, even during its start, or 0 if it is not."""
        return self._started_dataplane.stalled_seconds if self._started_dataplane else 0.0

    @property
    def session_error(self) -> str:
        """The reason why there is no session, or an empty string if there is one."""
        error = self.session.last_error
        if not error:
            return ""
        # A manager issues a new certificate itself.
        expired = expiry_problem(self.credentials, datetime.now(UTC))
        if expired and not is_manager(self.credentials):
            return expired
        advice = self._restore.advice
        if not advice:
            return error
        return f"{error} {advice}" if error.endswith((".", "?")) else f"{error}. {advice}"

    async def run(self, *companions: Companion) -> None:
        """Start all components in order, and run them until cancelled or until one fails.

        Containers keep their networks afterwards.
        """

        async def run_networks() -> None:
            async with self._networks_group() as group:
                flows_file = FlowsFile(self._settings.state_dir, self._state_dir.disk)
                recorded = group.create_task(flows_file.load())
                dataplane = await self._start_dataplane(group)
                networks = await self._start_networks(group, dataplane, flows_file, recorded)
                self._accept_requests(group, networks, dataplane)
                try:
                    await self._run_gossip(networks, dataplane)
                finally:
                    await self._release_networks()

        async with asyncio.TaskGroup() as group:
            await self._start_session(group, companions)
            group.create_task(
                supervise(self._run_tasks, self._tasks_failed, Backoff(*NETWORKS_RETRY))
            )
            await self._wait_for_own_node()
            try:
                await supervise(run_networks, self._networks_failed, Backoff(*NETWORKS_RETRY))
            finally:
                self._networks.set_stopped()

    async def _start_session(
        self, group: asyncio.TaskGroup, companions: Sequence[Companion]
    ) -> None:
        """Start the session, and everything that reports through it."""
        group.create_task(self._dialer.run())
        if self._is_joining:
            await self._prepare_first_session()
        group.create_task(self.session.run())
        group.create_task(self._brief_keeper())
        for companion in companions:
            group.create_task(companion(self.session))
        group.create_task(self._renewer.run())
        changed = self.session.update_description
        group.create_task(
            SIDE_JOBS.run(SideJob.ENGINE_DESCRIPTION, lambda: self._engine.run(changed))
        )
        group.create_task(report_long_outages(self._plugins.engine, self.session))
        group.create_task(SIDE_JOBS.run(SideJob.DEVICES, lambda: self._devices.run(changed)))
        group.create_task(self._report_problems())
        if self._info.manager:
            group.create_task(self._notify_unseen_nodes())

    async def _wait_for_own_node(self) -> None:
        """Wait for the managers' description of this node, unless an earlier agent saved it."""
        if self._node is None:  # Notices of a restore arrive on the same port as stop orders.
            await self._briefer.stop_listening()
        with self._restore.listening(self.gossiping.host):
            await self._changes.until(lambda: self._node)

    def _intercept(self, data: bytes) -> bytes | None:
        """Handle a datagram about a restore, and return the reply. Return None for gossip."""
        reply = self._contact.receive(data)
        return b"" if reply is None and self._restore.receive(data) else reply

    async def _notify_unseen_nodes(self) -> None:
        await self.session.active()
        manager = self._parts.manager_client(self._settings.run_dir, status=None)
        await notify_unseen_nodes(manager, self._info.addresses.manager, lambda: self.credentials)

    async def _prepare_first_session(self) -> None:
        """Check for NAT and read the engine's labels, before a new node is assigned tasks."""
        await self._nat.check_before_gossip(self.gossiping.host)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_ENGINE_TIMEOUT):
                await self._engine.refresh()

    async def _report_problems(self) -> None:
        """Report to the managers whenever a problem on this node begins or ends."""
        known = ""
        async for problem in self._changes.values(lambda: self.problem):
            if problem != known:
                log.warning("node.problem" if problem else "node.recovered", reason=problem)
            known = problem
            self.session.update_description()

    def _other_managers(self) -> list[str]:
        return [peer.addr for peer in self._info.others(self.session.managers)]

    async def _brief_keeper(self) -> None:
        def container(task_id: str) -> Observed | None:
            return None if self._tasks is None else self._tasks.observed(task_id)

        def engine_root() -> Path:
            engine = self._plugins.engine.last
            return engine.root if engine else Path("/")

        node_id, host = self._info.node_id, self.gossiping.host
        await self._briefer.follow(self.session, node_id, host, container, engine_root)

    async def announce_restart(self) -> None:
        """Ask the managers for a lease, both directly and through the keeper process."""
        seconds, stays_up = self._settings.stop_lease, self._parts.host_stays_up
        await announce_restart(self.session, seconds, stays_up, self._briefer.ask_for_lease)

    async def stop_tasks(self) -> None:
        """Stop all tasks gracefully, and have the managers place their replacements elsewhere."""
        self._is_leaving = any(task.spec.attachment is None for task in self.session.tasks())
        self._changes.notify()
        if self._tasks is not None:
            await self._tasks.stop_all()

    def running_tasks(self) -> list[tuple[Task, str]]:
        """Return the tasks that count as running and should go on, with their containers' IDs."""
        return self._tasks.running() if self._tasks else []

    @property
    def leave_warning(self) -> Problem | None:
        """What :meth:`stop_tasks` is waiting for, if anything."""
        names = self._tasks.stopping if self._tasks else []
        if not names:
            return None
        shown = ", ".join(names[:MAX_NAMED_TASKS])
        if len(names) > MAX_NAMED_TASKS:
            shown += f" and {len(names) - MAX_NAMED_TASKS} more"
        return Problem(
            text=f"this node leaves the swarm when these tasks have stopped: {shown}",
            remedy="wait for their stop grace period, or kill their containers",
        )

    async def leave(self) -> None:
        """Delete tasks, detach everything and leave gossip; cancel ``run`` afterwards."""
        if self._tasks is not None:
            await self._tasks.leave()
        await self._plugins.withdraw()
        if self._service is not None:
            await self._service.leave(DETACH_TIMEOUT)
        await self.gossiping.leave(last_seed=self._info.manager and not self._other_managers())
        if self.dataplane is not None:
            await self.dataplane.destroy()

    # -- networks and tasks ------------------------------------------------------------------

    async def _run_tasks(self) -> None:
        """Run the tasks. If networks fail after their start, a new runner adopts the containers."""
        images = ImageFetcher(
            self._settings.state_dir,
            self._info.node_id,
            self._plugins.engine,
            self.session,
            self._dialer,
        )
        host = ImageHost(
            settings=self._settings,
            node_id=self._info.node_id,
            former_nodes=self._former_nodes,
            session=self.session,
            networks=self._networks,
            plugins=self._plugins,
            images=images,
            engine=self._plugins.engine,
        )
        self._runner_failure = ""
        self._changes.notify()
        async with asyncio.TaskGroup() as group:
            group.create_task(SIDE_JOBS.run(SideJob.IMAGE_CLEANUP, images.run))
            while True:
                await self.session.refresh_tasks()
                self._tasks = self._parts.task_runner(host, self._runtime)
                self._runner = group.create_task(self._tasks.run())
                await asyncio.wait([self._runner])
                await self._networks.stopped()

    def _tasks_failed(self, error: SwarmError) -> None:
        if self._is_joining:
            raise error
        self._runner_failure = str(error)
        self._changes.notify()

    @contextlib.asynccontextmanager
    async def _networks_group(self) -> AsyncIterator[asyncio.TaskGroup]:
        """Own the components of one attempt to run the networks, and forget them afterwards."""
        try:
            async with asyncio.TaskGroup() as group:
                yield group
        finally:
            self._service = self.dataplane = self._started_dataplane = self.flows = None

    async def _release_networks(self) -> None:
        """End the runner before its networks, or its tasks would fail with their errors."""
        try:
            await cancel(self._runner)
        finally:
            self._networks.set_stopped()
            self._networks.waiting_for("the previous data plane to stop")

    async def _run_gossip(self, networks: Networks, dataplane: Dataplane) -> None:
        """Run gossip once it has keys. If its port is in use, only gossip is retried."""
        await self._changes.until(self.gossiping.keys)
        await self._briefer.stop_listening()
        await supervise(
            lambda: self.gossiping.run(networks.local, dataplane, self._gossip_started),
            self._gossip_failed,
            Backoff(GOSSIP_RETRY, GOSSIP_RETRY),
        )

    def _networks_failed(self, error: SwarmError) -> None:
        if self._is_joining:
            raise error
        self._networks.set_failure(str(error))

    async def _gossip_started(self) -> None:
        self._changes.notify()
        async with asyncio.TaskGroup() as group:
            group.create_task(SIDE_JOBS.run(SideJob.NAT, self._nat.run))
            await self.session.active()
            if self._accepted is not None and self._is_joining:
                self._accepted.set_result(None)

    def _gossip_failed(self, error: SwarmError) -> None:
        if self._is_joining or not isinstance(error, HostError):
            raise error
        self.gossiping.error = f"gossip: {error}"
        self._changes.notify()

    async def _start_dataplane(self, group: asyncio.TaskGroup) -> Dataplane:
        """Start the data plane, and wait until it is ready and has its keys."""
        waiting_for = self._networks.waiting_for
        run_dir = self._settings.run_dir
        vtep = ipaddress.ip_address(self._info.addresses.data_path)
        nat = self._info.addresses.data_path_nat
        waiting_for("a new network namespace")
        await asyncio.to_thread(self._parts.require_namespaces)
        waiting_for("the host's firewall rules")
        settings = DataplaneSettings(
            vtep=vtep,
            local=ipaddress.ip_address(nat) if nat else None,
            port=self.data_path_port,
            run_dir=run_dir,
            state_dir=self._settings.state_dir,
            fast_path=self._settings.fast_path,
            esp_in_udp=await self._can_use_esp_in_udp(vtep.version),
        )
        settings = replace(
            settings,
            outbound_pool=self._settings.outbound_pool or settings.outbound_pool,
            outbound_pool6=self._settings.outbound_pool6 or settings.outbound_pool6,
        )
        dataplane = self._parts.dataplane(
            settings,
            gone=self._endpoints_gone,
            routes_changed=self._routes_changed,
            problem_changed=self._changes.notify,
            esp_socket=self._esp_socket,
        )
        self._started_dataplane = self._dns.dataplane = dataplane
        group.create_task(dataplane.run())
        waiting_for("the data plane")
        await dataplane.ready()
        waiting_for("the check of the kernel's features")
        for warning in await dataplane.preflight():
            log.warning("host.finding", text=str(warning))
        self.dataplane = dataplane
        self._changes.notify()
        # Install the keys first, because the security associations that an earlier agent left
        # behind belong to them.
        await self._install_ipsec_keys(dataplane)
        group.create_task(self._follow_ipsec_keys(dataplane))
        return dataplane

    async def _start_networks(
        self,
        group: asyncio.TaskGroup,
        dataplane: Dataplane,
        flows_file: FlowsFile,
        recorded: asyncio.Task[State],
    ) -> Networks:
        """Start the networks and the flow recorder, and wait until the saved state is loaded."""
        self._networks.waiting_for("the DNS server")
        await self._dns.ready.wait()
        # The recorder should read the old counters before the rules are written again.
        await asyncio.wait([recorded], timeout=DISK_TIMEOUT)
        service = NetworkService(
            vtep=ipaddress.ip_address(self._info.addresses.data_path),
            session=self.session,
            dataplane=dataplane,
            dns=self._dns,
            run_dir=self._settings.run_dir,
            node=self._node,
            watcher=self._plugins.engine.watcher,
            keeper=self._keeper,
        )
        networks = service.networks

        async def record_flows() -> None:
            self.flows = self._parts.flows(networks.local, dataplane, await recorded, flows_file)
            await SIDE_JOBS.run(SideJob.FLOWS, self.flows.run)

        group.create_task(record_flows())
        group.create_task(service.run(self._networks.waiting_for))
        await networks.until_restored()
        self._service = service
        networks.nodes_removed(self.session.removed)
        if self._node is not None:
            service.events.node_changed(self._node)
        if self.session.has_all_tasks:
            service.events.assignments_complete()
        return networks

    def _accept_requests(
        self, group: asyncio.TaskGroup, networks: Networks, dataplane: Dataplane
    ) -> None:
        """Offer the networks to the engines, the tasks and the local API."""
        group.create_task(self._plugins.connect(networks, self.session, dataplane))
        group.create_task(self._follow_local_subnets())
        self._networks.set_running(networks)
        loaded = self._plugins.driver_loaded
        group.create_task(self._networks.finish_start("Docker's network driver", loaded))

    async def _can_use_esp_in_udp(self, version: int) -> bool:
        if not self._settings.esp_in_udp:
            return False
        if not await asyncio.to_thread(privileges.can_rewrite_headers):
            text = f"encrypted networks keep Docker's format because {privileges.NO_REWRITING}"
            log.warning("host.finding", text=text)
            return False
        if rule := await asyncio.to_thread(hardened_port.find_rule, self.data_path_port, version):
            text = f"encrypted networks keep Docker's format because of the firewall rule '{rule}'"
            log.warning("host.finding", text=text)
        return not rule

    async def _follow_local_subnets(self) -> None:
        """Report the subnets of the engines' own networks that the managers could choose.

        Others are left out, because each report opens a new session.
        """
        subnets = self._plugins.subnets
        async for _ in subnets.changes.values(lambda: subnets.contested):
            self._routes_changed()

    async def report_subnets(self) -> None:
        """Wait until the managers know the current subnets of the engines' own networks."""
        await self._plugins.read_subnets()
        if self._plugins.subnets.contested:
            self._routes_changed()
            await self._changes.until(lambda: self._node and routes_of(self._node) == self._routes)

    async def reserve_subnets(self, network: Network) -> None:
        """Wait until this host's engines avoid the subnets of a new network."""
        await self._plugins.reserve_subnets(network)

    @property
    def overlaps(self) -> list[SubnetOverlap]:
        """The engines' own networks that overlap an overlay network."""
        return self._plugins.subnets.overlaps()

    def _routes_changed(self) -> None:
        with contextlib.suppress(HostError):  # the data plane reports this
            self._routes = self._parts.routes_label(self._plugins.subnets.contested)
            self.session.update_description()

    def _endpoints_gone(self, endpoint_ids: tuple[str, ...]) -> None:
        if self._service is not None:
            self._service.endpoints_gone(endpoint_ids)

    async def _follow_ipsec_keys(self, dataplane: Dataplane) -> None:
        async for _ in self._changes.values(lambda: self.session.keys):
            await self._install_ipsec_keys(dataplane)

    async def _install_ipsec_keys(self, dataplane: Dataplane) -> None:
        keys = [
            IpsecKey(lamport=key.lamport_time, key=key.key)
            for key in self.session.keys
            if key.subsystem == IPSEC_KEYS
        ]
        try:
            if keys:
                await dataplane.set_keys(keys)
        except HostError as error:
            # The old keys stay in use; encrypted traffic ends only with nodes that no longer accept
            # them.
            log.warning("ipsec.keys.refused", reason=str(error))

    # -- events of the session ---------------------------------------------------------------

    def _on_event(self, event: SessionEvent) -> None:
        self.gossiping.session_changed(event)
        self._restore.session_changed(event)
        self._changes.notify()
        match event:
            case SessionOpened():
                self.sessions += 1
                self._nat.session_opened(self.session.source)
                self._save_session()
            case NodeChanged():
                self._node = event.node
                self._save_session()
                if self._service is not None:
                    self._service.events.node_changed(event.node)
            case KeysChanged():
                self._save_session()
            case NodesRemoved() if self.networks is not None:
                self.networks.nodes_removed(event.addresses)
            case ManagersChanged():
                self._state_dir.learn_managers(event.peers)
            case RootOffered():
                self._renewer.offer_root(event.root_pem)
            case RenewalDemanded():
                self._renewer.demand(
                    Role.MANAGER if event.role is NodeRole.MANAGER else Role.WORKER
                )
            case TaskAssigned() if self._service is not None and event.task.spec.attachment:
                self._service.events.task_assigned(event.task)
            case TaskRemoved() if self._service is not None:
                self._service.events.task_removed(event.task_id)
            case AssignmentsComplete() if self._service is not None:
                self._service.events.assignments_complete()
            case _:
                pass

    def _save_session(self) -> None:
        """Save the session state, so that a restarted agent can run without a manager."""
        session = SavedSession(
            session_id=self.session.session_id, keys=self.session.keys, node=self._node
        )
        try:
            self._run_dir.save_session(session)
        except HostError as error:
            log.warning("session.unsaved", reason=str(error))
