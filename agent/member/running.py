"""What runs while this node is in a cluster: session, certificate renewal, networks, tasks and gossip."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final, TypeAlias

import structlog

from agent.dataplane import Dataplane, DataplaneSettings, IpsecKey
from agent.dataplane.drivers.host_routes import routes_label
from agent.dns.service import DnsService
from agent.engines.plugins import Plugins
from agent.flows import FlowRecorder
from agent.gossip import Gossip, GossipConfig, GossipKey, MemberState, random_name
from agent.member.certificate import expiry_problem, is_manager, load_credentials
from agent.member.describe import describe
from agent.member.engine import EngineWatcher
from agent.member.manager_client import ManagerClient
from agent.member.nat import NatCheck
from agent.member.renewal import CertificateRenewer
from agent.member.settings import MemberSettings
from agent.member.state import MemberInfo, RunDirectory, SavedSession, StateDirectory
from agent.networks import Networks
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
    SessionConfig,
    SessionEvent,
    SessionLost,
    SessionOpened,
    SessionPhase,
    TaskAssigned,
    TaskRemoved,
)
from agent.session.service import Session, raise_if_cancelled
from agent.tasks import Images, TaskRunner
from swarm.backoff import Backoff
from swarm.contract import GOSSIP_KEYS, GOSSIP_PORT, IPSEC_KEYS, MANAGER_PORT, VXLAN_PORT
from swarm.errors import HostError, InvariantError, SwarmError, first_error
from swarm.identity.certs import Credentials, Role
from swarm.model import NodeRole, Peer
from swarm.net.dialer import TlsDialer
from swarm.net.sockets import join_address, split_target

REPORT_INTERVAL: Final = 1.0
"""Seconds between two checks for changes that the managers must know."""

FIRST_ENGINE_TIMEOUT: Final = 3.0
"""Seconds that a new node waits for its engine's labels before it registers."""

NETWORKS_RETRY: Final = (1.0, 30.0)
"""First and longest pause after networks or tasks have failed, in seconds."""

GOSSIP_RETRY: Final = 5.0
GOSSIP_LEAVE_TIMEOUT: Final = 3.0
DETACH_TIMEOUT: Final = 5.0
CONFIRM_AFTER: Final = 60.0
"""Seconds of gossip with other nodes after which restored entries that nobody repeated are dropped."""

SAVED_MEMBERS: Final = 4
"""Gossip members whose addresses are saved for the next start."""

SAVE_INTERVAL: Final = 5.0

MAX_NODE_SEEDS: Final = 32
"""Nodes that the only manager contacts if it knows no gossip members."""

MAX_CANDIDATES: Final = 8
"""Nodes that are tried when no known manager answers."""

Companion: TypeAlias = Callable[[Session], Coroutine[Any, Any, None]]
"""A part of the daemon that runs for as long as the node has this session object."""

log = structlog.get_logger(component="member")


class RunningMember:
    """One run of this node in its cluster. If it fails, :class:`agent.member.member.Member` starts a new one.

    The session starts first. Networks and tasks start once the manager has sent its description of this
    node, and gossip once it has sent the keys. A restarted agent has both on disk and waits for no manager.
    If they fail, the session stays, so that the managers learn why.

    Args:
        settings: the daemon's settings.
        info: identity, role and addresses of this node.
        credentials: certificate of this node.
        dns: name server of the containers.
        runtime: containers of the daemon.
        plugins: connect container engines to the networks.
        install: stores a renewed certificate and follows a change of role.
        address_problem: returns which of its addresses the host has lost, if any.
        accepted: on the first run after init or join, resolved once a manager has accepted this node and
            networks and gossip run. Until then every failure is final.

    Attributes:
        failure: why networks and tasks do not run after a failure; empty if they run or start for the first time.
        sessions: number of sessions that managers have accepted.
    """

    def __init__(
        self,
        settings: MemberSettings,
        info: MemberInfo,
        credentials: Credentials,
        *,
        dns: DnsService,
        runtime: Runtime,
        plugins: Plugins,
        install: Callable[[Credentials], Awaitable[None]],
        address_problem: Callable[[], str] = str,
        accepted: asyncio.Future[None] | None = None,
    ) -> None:
        rng = random.SystemRandom()
        self._settings = settings
        self._info = info
        self._state_dir = StateDirectory(settings.state_dir)
        self._run_dir = RunDirectory(settings.run_dir)
        self._dns = dns
        self._runtime = runtime
        self._plugins = plugins
        self._accepted = accepted
        self._address_problem = address_problem
        self._routes = routes_label()
        self._engine = EngineWatcher(plugins.engine, self._state_dir)
        saved = self._run_dir.load_session()
        self._node = saved.node
        self._dialer = TlsDialer(
            directory=settings.run_dir / "dial",
            credentials=credentials,
            redirects={info.addresses.manager: info.addresses.local_manager}
            if info.addresses.advertise_nat
            else None,
        )
        self._nat = NatCheck(info.addresses, self._state_dir, self._dialer, self._other_managers)
        managers = info.others(self._state_dir.load_managers())
        if info.manager:
            managers += (Peer(node_id=info.node_id, addr=info.addresses.manager),)
        self.session = Session(
            SessionCore(
                SessionConfig(),
                node_id=info.node_id,
                role=NodeRole.MANAGER if info.manager else NodeRole.WORKER,
                managers=managers,
                root_pem=credentials.root_pem,
                rng=rng,
                session_id=saved.session_id,
                keys=saved.keys,
            ),
            dialer=self._dialer,
            describe=lambda: describe(
                settings.hostname,
                self._renewer.credentials,
                host_engine=plugins.engine,
                facts=self._engine.facts,
                routes=self._routes,
            ),
            on_event=self._on_event,
            problem=lambda: self.problem,
        )
        self._renewer = CertificateRenewer(
            credentials,
            dialer=self._dialer,
            managers=lambda: self.session.managers,
            load=lambda: load_credentials(settings),
            install=install,
            changed=self.session.update_description,
            rng=rng,
        )
        self.networks: Networks | None = None
        self.dataplane: Dataplane | None = None
        self.flows: FlowRecorder | None = None
        self._tasks: TaskRunner | None = None
        self.gossip: Gossip | None = None
        self.failure = ""
        self._gossip_error = ""
        self.sessions = 0
        self._node_known = asyncio.Event()
        self._keys_known = asyncio.Event()
        self._keys_changed = asyncio.Event()
        if saved.node is not None:
            self._node_known.set()
        if saved.keys:
            self._keys_known.set()
        self._assignments_complete = False
        self._members_complete = False
        self._suggested = ""  # the gossip member that was last taken for a manager that has moved
        self._last_members: tuple[tuple[str, int], ...] = ()
        self._removed: frozenset[str] = frozenset()  # addresses of nodes that were removed lately

    @property
    def data_path_port(self) -> int:
        """UDP port of VXLAN in this cluster."""
        return (self._node and self._node.vxlan_udp_port) or VXLAN_PORT

    @property
    def credentials(self) -> Credentials:
        """The current certificate and key of this node."""
        return self._renewer.credentials

    @property
    def should_manage(self) -> bool:
        """Whether there is a session, and it says that this node is a manager and is to stay one."""
        node = self._node
        if node is None or not self.sessions or self.session.last_error:
            return False
        return node.role is node.spec.desired_role is NodeRole.MANAGER

    @property
    def problem(self) -> str:
        """Why this node cannot run tasks, and what to do; empty if it can."""
        found = self._address_problem() or self.failure or self._gossip_error or self._nat.problem
        # The data plane is the first to notice a lost address, but only the member knows whether
        # another one takes its place, and which option to change if not.
        if found or self.dataplane is None or self.dataplane.lacks_address:
            return found
        return self.dataplane.problem

    @property
    def session_error(self) -> str:
        """Why there is no session; empty if there is one."""
        error = self.session.last_error
        if error and not is_manager(self.credentials):  # a manager issues a new certificate itself
            return expiry_problem(self.credentials, datetime.now(UTC)) or error
        return error

    async def run(self, *companions: Companion) -> None:
        """Take part in the cluster until cancelled or until a part fails; containers keep their networks."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._dialer.run())
            if self._accepted is not None and not self._accepted.done():
                await self._prepare_first_session()
            group.create_task(self.session.run())
            for companion in companions:
                group.create_task(companion(self.session))
            group.create_task(self._renewer.run())
            group.create_task(self._engine.run())
            group.create_task(self._report_changes())
            await self._node_known.wait()
            await self._keep_networks()

    async def _prepare_first_session(self) -> None:
        """Find out what the managers must know before they assign tasks to a new node."""
        await self._nat.check_before_gossip(self._gossip_host)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FIRST_ENGINE_TIMEOUT):
                await self._engine.refresh()

    async def _report_changes(self) -> None:
        """Tell the managers when this node's engine changes, or a problem begins or ends."""
        engine, known = self._plugins.engine, None
        while True:
            current = (self.problem, engine.can_run, self._engine.facts)
            if current != known:
                if current[0] != (known[0] if known else ""):
                    log.warning(
                        "node.problem" if current[0] else "node.recovered", reason=current[0]
                    )
                known = current
                self.session.update_description()
            await engine.state.changed(REPORT_INTERVAL)

    def _other_managers(self) -> list[str]:
        return [peer.addr for peer in self._info.others(self.session.managers)]

    async def leave(self) -> None:
        """Stop tasks, detach everything and leave gossip; cancel ``run`` afterwards."""
        if self._tasks is not None:
            await self._tasks.leave()
        await self._plugins.withdraw()
        if self.networks is not None:
            await self.networks.leave(DETACH_TIMEOUT)
        await self.leave_gossip(last_seed=self._info.manager and not self._other_managers())
        if self.dataplane is not None:
            await self.dataplane.destroy()

    # -- networks and tasks ------------------------------------------------------------------

    async def _keep_networks(self) -> None:
        """Run networks, tasks and gossip; after a failure try again, unless this node just joined."""
        backoff = Backoff(*NETWORKS_RETRY)
        while True:
            try:
                async with asyncio.TaskGroup() as group:
                    networks = await self._start_networks(group)
                    self.failure = ""
                    await self._keys_known.wait()
                    await self._run_gossip(networks)
            except* InvariantError:
                raise
            except* SwarmError as failed:
                if self._accepted is not None and not self._accepted.done():
                    raise
                self.failure = str(first_error(failed) or failed)
                log.warning("member.failed", reason=self.failure, retry_in=backoff.pause)
            finally:
                self.networks = self.dataplane = self.flows = self._tasks = None
            raise_if_cancelled()
            await asyncio.sleep(backoff.failed())

    async def _start_networks(self, group: asyncio.TaskGroup) -> Networks:
        """Start the data plane, networks and tasks, and wait until they are ready."""
        run_dir = self._settings.run_dir
        vtep = ipaddress.ip_address(self._info.addresses.data_path)
        nat = self._info.addresses.data_path_nat
        settings = DataplaneSettings(
            vtep=vtep,
            local=ipaddress.ip_address(nat) if nat else None,
            port=self.data_path_port,
            run_dir=run_dir,
            fast_path=self._settings.fast_path,
        )
        settings = replace(
            settings,
            outbound_pool=self._settings.outbound_pool or settings.outbound_pool,
            outbound_pool6=self._settings.outbound_pool6 or settings.outbound_pool6,
        )
        dataplane = Dataplane(
            settings, gone=self._endpoints_gone, routes_changed=self._routes_changed
        )
        self._dns.dataplane = dataplane
        group.create_task(dataplane.run())
        await dataplane.ready()
        for finding in await dataplane.preflight():
            if finding.level == "warning":
                log.warning("host.finding", name=finding.name, text=finding.text)
        self.dataplane = dataplane
        # First of all: the IPsec associations that an earlier agent left belong to these keys.
        await self._install_ipsec_keys(dataplane)
        group.create_task(self._follow_ipsec_keys(dataplane))
        await self._dns.ready.wait()
        networks = Networks(
            vtep=vtep,
            session=self.session,
            dataplane=dataplane,
            dns=self._dns,
            run_dir=run_dir,
            node=self._node,
        )
        self.flows = FlowRecorder(networks, dataplane, self._settings.state_dir)
        group.create_task(self.flows.run())
        group.create_task(networks.run())
        await networks.ready()
        self.networks = networks
        networks.exchange.nodes_removed(self._removed)
        if self._node is not None:
            networks.node_changed(self._node)
        group.create_task(self._plugins.connect(networks, self.session))
        images = Images(
            run_dir=run_dir,
            state_dir=self._settings.state_dir,
            node_id=self._info.node_id,
            hostname=self._settings.hostname,
            session=self.session,
            networks=networks,
            plugins=self._plugins,
            engine=self._plugins.engine,
        )
        tasks = TaskRunner(
            session=self.session, networks=networks, runtime=self._runtime, images=images
        )
        group.create_task(tasks.run())
        await tasks.ready()
        self._tasks = tasks
        if self._assignments_complete:
            networks.assignments_complete()
            tasks.assignments_complete()
        return networks

    def _routes_changed(self) -> None:
        with contextlib.suppress(HostError):  # the data plane reports this
            self._routes = routes_label()
            self.session.update_description()

    def _endpoints_gone(self, endpoint_ids: tuple[str, ...]) -> None:
        if self.networks is not None:
            self.networks.endpoints_gone(endpoint_ids)

    async def _follow_ipsec_keys(self, dataplane: Dataplane) -> None:
        while True:
            await self._keys_changed.wait()
            self._keys_changed.clear()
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
            # The old keys stay in use; encrypted traffic ends only with nodes that no longer accept them.
            log.warning("ipsec.keys.refused", reason=str(error))

    # -- gossip ------------------------------------------------------------------------------

    @property
    def _gossip_host(self) -> str:
        addresses = self._info.addresses
        return addresses.listen_host or ("::" if ":" in addresses.advertise else "0.0.0.0")

    async def leave_gossip(self, *, last_seed: bool = False) -> None:
        """Tell the other nodes that this one is no longer at its address; cancel ``run`` afterwards."""
        if self.gossip is not None:
            await self.gossip.leave(GOSSIP_LEAVE_TIMEOUT, last_seed=last_seed)

    async def _run_gossip(self, networks: Networks) -> None:
        """Run gossip until cancelled; try again while its port is taken, unless this node just joined."""
        while True:
            try:
                await self._run_gossip_once(networks)
            except* HostError as failed:
                if self._accepted is not None and not self._accepted.done():
                    raise
                self._gossip_error = f"gossip: {failed.exceptions[0]}"
                log.warning("gossip.failed", reason=self._gossip_error)
            raise_if_cancelled()
            await asyncio.sleep(GOSSIP_RETRY)

    async def _run_gossip_once(self, networks: Networks) -> None:
        addresses = self._info.addresses
        gossip = Gossip(
            GossipConfig(
                advertise_host=addresses.advertise,
                advertise_port=GOSSIP_PORT,
                bind_host=self._gossip_host,
                bind_port=GOSSIP_PORT,
                node_name=self._run_dir.gossip_name(random_name(random.SystemRandom())),
                # Higher than any of an earlier run, which grew by far less than one a second.
                incarnation=int(time.time()) & 0xFFFFFFFF,
                timing=self._settings.timing,
            ),
            keys=self._gossip_keys(),
            rng=random.SystemRandom(),
            on_change=networks.exchange.entry_changed,
        )
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(gossip.run())
                await gossip.ready()
                self.gossip = gossip
                self._gossip_error = ""
                networks.set_gossip(gossip)  # before any exchange, or our old entries look stale
                self._last_members = self._run_dir.load_members()
                self._update_seeds()
                group.create_task(self._save_members(gossip))
                group.create_task(self._confirm_entries(gossip, networks))
                group.create_task(self._follow_members(gossip))
                group.create_task(self._nat.run())
                await self.session.active()
                if self._accepted is not None and not self._accepted.done():
                    self._accepted.set_result(None)
                await self._seed_with_nodes(gossip)
        finally:
            self.gossip = None
            networks.set_gossip(None)

    async def _seed_with_nodes(self, gossip: Gossip) -> None:
        """Let the only manager contact the other nodes after a reboot: they may not know its new address."""
        if (
            not self._info.manager
            or self._other_managers()
            or self._last_members
            or _others(gossip)
        ):
            return
        with contextlib.suppress(SwarmError):
            nodes = set(await ManagerClient(self._settings.run_dir).node_addresses())
            nodes.discard(self._info.addresses.advertise)
            chosen = random.sample(sorted(nodes), min(len(nodes), MAX_NODE_SEEDS))
            self._last_members = tuple((address, GOSSIP_PORT) for address in chosen)
            self._update_seeds()

    async def _save_members(self, gossip: Gossip) -> None:
        """Save some members as seeds for the next start of this agent.

        The only manager has no other manager to contact. Without these seeds it would have to wait, up to
        a minute, until another node contacts it.
        """
        saved = self._last_members
        while True:
            await asyncio.sleep(SAVE_INTERVAL)
            members = tuple(_others(gossip).values())[:SAVED_MEMBERS]
            if not members:
                continue
            if self._last_members:
                self._last_members = ()
                self._update_seeds()
            if members != saved:
                saved = members
                try:
                    self._run_dir.save_members(members)
                except HostError as error:  # only the next start is slower
                    log.warning("members.unsaved", reason=str(error))

    async def _confirm_entries(self, gossip: Gossip, networks: Networks) -> None:
        """Drop entries restored from disk that no node repeats within a minute of gossip."""
        elapsed = 0.0
        synced: set[str] = set()
        while elapsed < CONFIRM_AFTER:
            await asyncio.sleep(CONFIRM_AFTER / 12)
            others = _others(gossip)
            elapsed = elapsed + CONFIRM_AFTER / 12 if others else 0.0
            # These networks were synchronised an interval ago, and these nodes would have sent their entries.
            for network_id in synced:
                networks.exchange.drop_unconfirmed(network_id, others)
            synced = {network.id for network in gossip.networks() if network.syncs}
        networks.exchange.drop_unconfirmed()
        self._members_complete = True
        gossip.members_changed.set()

    async def _follow_members(self, gossip: Gossip) -> None:
        """Let the data plane accept packets from the members of the cluster."""
        self._members_complete = False
        while self.dataplane is not None:
            await gossip.members_changed.wait()
            gossip.members_changed.clear()
            if self.session.phase is not SessionPhase.ACTIVE:
                self._search_manager()
            try:
                await self.dataplane.set_members(
                    gossip.addresses(), complete=self._members_complete
                )
            except HostError as error:  # the data plane's next check tries again
                log.warning("members.unaccepted", reason=str(error))

    def _gossip_keys(self) -> list[GossipKey]:
        return [
            GossipKey(lamport=key.lamport_time, key=key.key)
            for key in self.session.keys
            if key.subsystem == GOSSIP_KEYS
        ]

    def _update_seeds(self) -> None:
        """Contact the other managers, or if there are none, members of the last run."""
        if self.gossip is None:
            return
        seeds: list[tuple[str, int]] = []
        for peer in self.session.managers:
            with contextlib.suppress(SwarmError, ValueError):  # a name instead of an IP address
                host, _ = split_target(peer.addr)
                ipaddress.ip_address(host)
                if peer.node_id != self._info.node_id:
                    seeds.append((host, GOSSIP_PORT))
        self.gossip.set_seeds(seeds or self._last_members)

    def _search_manager(self) -> None:
        """Let the session try other nodes, in case the manager has a new address or was restored on a new host.

        They are the nodes that started last. Only a manager of this cluster has a certificate that the session accepts.
        """
        if self.gossip is None:
            return
        known = dict(split_target(peer.addr) for peer in self.session.managers)
        port = next(iter(known.values()), MANAGER_PORT)
        own = self._info.addresses.advertise
        living = [
            each
            for each in self.gossip.members()
            if each.state is MemberState.ALIVE and each.host != own
        ]
        are_gone = known.keys().isdisjoint([own, *(each.host for each in living)])
        living.sort(key=lambda member: member.incarnation, reverse=True)
        living = living[:MAX_CANDIDATES]
        peers = tuple(Peer(addr=join_address(each.host, port)) for each in living)
        self.session.set_candidates(peers)
        if are_gone and living and living[0].name != self._suggested:
            self._suggested = living[0].name
            self.session.suggest(peers[0])

    # -- events of the session ---------------------------------------------------------------

    def _on_event(self, event: SessionEvent) -> None:
        match event:
            case SessionOpened():
                self.sessions += 1
                self._suggested = ""
                self._nat.session_opened(self.session.source)
                self._save_session()
                self._update_seeds()  # the manager may have been away, and Docker engines only wait
            case SessionLost():
                self._search_manager()
            case NodeChanged():
                self._node = event.node
                self._save_session()
                self._node_known.set()
                if self.networks is not None:
                    self.networks.node_changed(event.node)
            case KeysChanged():
                self._save_session()
                self._keys_changed.set()
                if self._gossip_keys():
                    self._keys_known.set()
                    if self.gossip is not None:
                        self.gossip.set_keys(self._gossip_keys())
            case NodesRemoved():
                self._removed = event.addresses
                if self.networks is not None:
                    self.networks.exchange.nodes_removed(event.addresses)
            case ManagersChanged():
                self._state_dir.save_managers(event.peers)
                self._update_seeds()
            case RootOffered():
                self._renewer.offer_root(event.root_pem)
            case RenewalDemanded():
                self._renewer.demand(
                    Role.MANAGER if event.role is NodeRole.MANAGER else Role.WORKER
                )
            case TaskAssigned() if self.networks is not None:
                if event.task.spec.attachment is not None:
                    self.networks.task_assigned(event.task)
                elif self._tasks is not None:
                    self._tasks.assigned(event.task)
            case TaskRemoved() if self.networks is not None:
                self.networks.task_removed(event.task_id)
                if self._tasks is not None:
                    self._tasks.removed(event.task_id)
            case AssignmentsComplete():
                self._assignments_complete = True
                if self.networks is not None:
                    self.networks.assignments_complete()
                if self._tasks is not None:
                    self._tasks.assignments_complete()
            case _:
                pass

    def _save_session(self) -> None:
        """Save what a restarted agent needs while no manager answers."""
        session = SavedSession(
            session_id=self.session.session_id, keys=self.session.keys, node=self._node
        )
        try:
            self._run_dir.save_session(session)
        except HostError as error:
            log.warning("session.unsaved", reason=str(error))


def _others(gossip: Gossip) -> dict[str, tuple[str, int]]:
    """Return the addresses of the other live members by name."""
    return {
        member.name: (member.host, member.port)
        for member in sorted(gossip.members(), key=lambda member: (member.host, member.port))
        if member.state is MemberState.ALIVE and member.name != gossip.node_name
    }
