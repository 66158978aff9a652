"""Serves the session and assignments streams of all nodes.

Streams have no queues. A change of the store wakes the streams of the nodes it concerns; they
compare the current state with what they have sent. A slow node therefore skips intermediate states.

Source: SwarmKit ``manager/dispatcher/dispatcher.go``.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NoReturn

import structlog

from manager.clock import Clock
from manager.cluster.changes import ChangeFeed, transact_in_batches
from manager.cluster.cluster import removed_addresses
from manager.cluster.network_keys import next_keys
from manager.cluster.nodes import (
    register_node,
    release_of,
    report_clones,
    runs_own_agent,
    set_presence,
)
from manager.cluster.requirements import why_refused
from manager.cluster.restore import refuse_node_of_live_swarm, unconfirmed_services
from manager.cluster.runtime_spec import FileReference
from manager.cluster.tasks import give_up_task, is_live
from manager.dispatcher.admission import Admission, TermEndedError, return_pause
from manager.dispatcher.assignments import (
    ADDRESS_DELAY,
    AssignmentFeed,
    Assignments,
    affects_assignments,
    is_assigned,
    load_balancers,
)
from manager.dispatcher.clones import Clones
from manager.dispatcher.keeper_client import AskKeeper
from manager.dispatcher.keepers import Keepers
from manager.dispatcher.mass_loss import is_drained, is_mass_loss
from manager.dispatcher.sessions import Sessions, heartbeat_period
from manager.dispatcher.stop_leases import StopLeases
from manager.dispatcher.task_status import after_report, as_stored
from manager.store import Change, Store, Transaction
from swarm.contract import REFUSED_PREFIX
from swarm.errors import (
    Denial,
    InvariantError,
    NotFoundError,
    PermissionDeniedError,
    PreconditionError,
    StaleError,
    SwarmError,
)
from swarm.model import (
    Cluster,
    Config,
    EncryptionKey,
    KeeperContact,
    ManagerStatus,
    Meta,
    Node,
    NodeDescription,
    NodeStatus,
    Peer,
    Secret,
    Service,
    Task,
    TaskStatus,
    WeightedPeer,
)
from swarm.net.pacer import Pacer
from swarm.net.sockets import split_target
from swarm.presence import (
    MASS_LOSS,
    MEANINGS,
    LiveTasks,
    Presence,
    Signal,
    meaning_of,
    presence_of,
    signal_of,
)
from swarm.release import require_compatible
from swarm.reports.stalls import Part
from swarm.status_messages import is_refusal
from swarm.timing import MISSED_HEARTBEATS
from swarm.util.durations import SECOND

MANAGER_WEIGHT: Final = 10
"""The weight advertised for every manager, so that nodes choose among them evenly."""

MAX_ASSIGNMENT_STREAMS: Final = 16
"""Maximum number of assignments streams opened in one session.

A Docker engine that has missed a message reopens the stream until it gets a new session.
"""

EXPIRY_SECONDS: Final = 1.0
"""How often the dispatcher looks for nodes that are down."""

MAX_DELAY: Final = 1.0
"""Event loop lag, in seconds, above which nodes get more time for their heartbeats.

The lag is summed over ``DELAY_SAMPLES`` checks, because a host that is short of CPU time is a
little late every time, and a heartbeat passes the event loop many times.
"""
DELAY_SAMPLES: Final = 4

OVERDUE_PERIODS: Final = 1.5
"""Number of silent heartbeat periods after which another host may take over a session."""

WOKEN_AT_ONCE: Final = 10
"""Number of sessions to wake before yielding to the event loop."""

HEARTBEAT_FAILURE: Final = "heartbeat failure"

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionMessage:
    """One message of the session stream.

    Every message is complete, because Docker engines discard any state that it omits.
    """

    session_id: str
    node: Node
    managers: tuple[WeightedPeer, ...]
    keys: tuple[EncryptionKey, ...]
    root: bytes
    removed_addresses: tuple[str, ...] = ()
    unconfirmed_services: tuple[str, ...] = ()
    live_tasks: LiveTasks = field(default_factory=LiveTasks)

    def relevant(self) -> SessionMessage:
        """Return a copy to compare, without the node's status, metadata and description."""
        node = replace(self.node, meta=Meta(), status=NodeStatus(), description=None)
        return replace(self, node=node)


@dataclass(slots=True, kw_only=True, eq=False)
class _Streams:
    """The open streams of one session."""

    node_id: str
    session_id: str
    feed: AssignmentFeed
    session_changed: asyncio.Event = field(default_factory=asyncio.Event)
    assignments_changed: asyncio.Event = field(default_factory=asyncio.Event)
    assignment_streams: int = 0
    """How many assignments streams were opened; only the newest one continues."""
    keys: tuple[EncryptionKey, ...] = ()
    """The network keys last sent to a Docker engine. The next set may differ by only one key."""
    older_keys: tuple[EncryptionKey, ...] = ()
    """The network keys that had been sent before the last heartbeat."""
    closed: SwarmError | None = None
    """The error that ends the streams, or None while they are open."""
    lost_leadership: bool = False

    def wake(self) -> None:
        self.session_changed.set()
        self.assignments_changed.set()

    def close(self, reason: SwarmError) -> None:
        self.closed = self.closed or reason
        self.wake()

    def check_open(self) -> None:
        if self.closed is not None:
            raise self.closed


class Dispatcher:
    """Handles the nodes' sessions, heartbeats and tasks while this manager is the leader.

    ``ask_keeper`` reaches the keepers of nodes that have no daemon.
    """

    def __init__(
        self,
        store: Store,
        managers: Callable[[], Mapping[str, ManagerStatus]],
        clock: Clock,
        rng: random.Random,
        ask_keeper: AskKeeper | None = None,
    ) -> None:
        self._ask_keeper = ask_keeper
        self._store = store
        self._managers = managers
        self._now = clock.monotonic
        self._clock = clock
        self._rng = rng
        self._sessions = Sessions(rng)
        self._clones = Clones()
        self._keepers = Keepers(store, self._sessions, clock, rng)
        self._stop_leases = StopLeases(store, self._sessions, clock, self._keepers.is_silent)
        self._admission = Admission(clock.monotonic, rng)
        self._streams: dict[str, _Streams] = {}
        self._all_changed = asyncio.Event()
        self.pacer = Pacer()
        """Paces the work done for nodes, so that it never delays Raft."""
        self._expired: dict[str, Presence] = {}  # nodes whose new presence is not stored yet
        self._engine_keys: dict[str, tuple[EncryptionKey, ...]] = {}  # received by each engine
        self._unconfirmed_services: tuple[str, ...] = ()
        self._running = False
        self.ready = asyncio.Event()
        """Event that is set while the dispatcher is tracking the sessions of all nodes."""

    async def run(self) -> None:
        """Serve the nodes until cancelled, then close all their streams."""
        self._sessions = Sessions(self._rng)
        self._clones = Clones()
        self._keepers = Keepers(self._store, self._sessions, self._clock, self._rng)
        self._stop_leases = StopLeases(
            self._store, self._sessions, self._clock, self._keepers.is_silent
        )
        self._expired = {}
        self._engine_keys = {}  # another leader may have sent newer ones
        self._unconfirmed_services = unconfirmed_services(self._store.view)
        self._running = True
        changes = ChangeFeed(self._store, Cluster, Node, Service, Task)
        log.info("dispatcher.started")
        try:
            self._take_over()
            self.ready.set()
            async with asyncio.TaskGroup() as group:
                watch = partial(self._store.progress.watch, Part.DISPATCHER)
                group.create_task(watch(partial(self._follow, changes)))
                group.create_task(self._wake_all())
                group.create_task(watch(self._expire))
                if self._ask_keeper is not None:
                    group.create_task(self._keepers.run(self._ask_keeper, self._all_changed.set))
        finally:
            self._running = False
            self.ready.clear()
            open_streams = self._streams
            self._streams = {}
            for streams in open_streams.values():
                streams.lost_leadership = True
            async for streams in _paced(open_streams.values()):
                streams.close(self._stopped())
            log.info("dispatcher.stopped")

    # Requests from nodes

    async def session(
        self,
        node_id: str,
        session_id: str,
        description: NodeDescription,
        address: str,
        problem: str = "",
        lease: int = 0,
        keeper: KeeperContact | None = None,
        silence: int | None = None,
    ) -> AsyncGenerator[SessionMessage]:
        """Open or resume a node's session, and yield a message whenever its content changes.

        ``problem`` is the reason why the node cannot run tasks, or empty if it can. ``lease`` is
        the time that a stopping daemon asks for, in nanoseconds. ``keeper`` says how to reach the
        node while it has no daemon. ``silence`` is the time since it last heard from a manager.
        """
        self._check_running()
        node = self._store.view.nodes.get(node_id)
        if node is None:  # Compatibility with 0.13: its nodes look for exactly these words.
            raise NotFoundError(f"node {node_id} not found", denial=Denial.UNKNOWN_NODE)
        if silence is not None:
            refuse_node_of_live_swarm(node, self._clock.wall() - silence)
        manager = self._managers().get(node_id)
        if manager is not None:  # its agent may connect over loopback or the local socket
            address, _ = split_target(manager.addr)
        self._check_clone(node_id, session_id, address)
        if reason := _why_incompatible(node_id, description):
            await self._refuse(node_id, reason, keeps_tasks=self._runs_tasks(node_id))
        if reason := why_refused(self._store.view, node_id, description):
            await self._refuse(node_id, reason, keeps_tasks=False)
        if not session_id or runs_own_agent(description):
            self._engine_keys.pop(node_id, None)  # this node accepts any set of keys
        streams = await self._open_session(
            node_id, session_id, description, address, problem, lease, keeper
        )
        try:
            sent: SessionMessage | None = None
            while True:
                streams.session_changed.clear()
                if streams.lost_leadership and sent is not None:
                    yield self._session_message(streams)  # send the current managers first
                streams.check_open()
                if manager and self._managers().get(node_id, manager).addr != manager.addr:
                    # The next session stores the new address.
                    raise StaleError("the manager has a new address")
                message = self._session_message(streams)
                wake_at = None
                if sent is None or message.relevant() != sent.relevant():
                    wake_at = streams.feed.delay_node_until(message.node, self._now())
                    if wake_at is None:
                        yield message
                        if not runs_own_agent(description):
                            streams.keys = message.keys
                            self._engine_keys.setdefault(node_id, message.keys)
                        streams.feed.node_sent(message.node, self._now())
                        streams.assignments_changed.set()
                        sent = message
                        await self._pace_if_set(streams.session_changed)
                        continue  # an engine gets the next keys only after these
                await self._wait(streams.session_changed, wake_at)
        finally:
            self._end_session(streams)
            log.info("session.closed", node=node_id)

    async def _refuse(self, node_id: str, reason: str, *, keeps_tasks: bool) -> NoReturn:
        """Deny a node its session, and show the reason in its status.

        A node that ``keeps_tasks`` is not marked as down. It cannot be told to stop them, so their
        replacements would run beside them.
        """
        presence = Presence.IMPAIRED if keeps_tasks else Presence.DOWN
        error = PreconditionError(reason)
        if keeps_tasks:
            self._close(node_id, error)
            self._expired.pop(node_id, None)
            self._stop_leases.forget(node_id)
            self._sessions.refuse(node_id, self._now())
        await self._store.transact(lambda tx: set_presence(tx, node_id, presence, reason))
        raise error

    def _runs_tasks(self, node_id: str) -> bool:
        """Return whether a node has tasks that may run, and that the managers have not given up."""
        view = self._store.view
        has_tasks = any(map(is_live, view.tasks.by_node(node_id)))
        return has_tasks and not meaning_of(view.nodes.get(node_id)).loses_tasks

    async def _open_session(
        self,
        node_id: str,
        session_id: str,
        description: NodeDescription,
        address: str,
        problem: str,
        wanted_lease: int,
        keeper: KeeperContact | None,
    ) -> _Streams:
        """Wait until this node is admitted, then open its streams and store that it is ready."""
        signal = signal_of(problem, wanted_lease)
        lease = None

        def register(tx: Transaction) -> None:
            clones = self._clones.report(node_id)
            register_node(
                tx,
                node_id,
                description,
                address,
                problem,
                clones=clones,
                lease=lease,
                keeper=keeper,
            )

        async with self._admission.slot(int(self.pacer.delay * SECOND)):
            self._check_running()
            self._check_clone(node_id, session_id, address)  # A clone may have connected since.
            if self._clones.has_moved(node_id, address):
                session_id = ""  # a host left at the old address must not share the session
            streams = self._open_streams(node_id, session_id, description, signal)
            self._keepers.forget(node_id)
            self._stop_leases.forget(node_id)
            if signal is Signal.STOP:
                lease = self._stop_leases.grant(node_id, wanted_lease)
            self._clones.opened(node_id, address, streams.session_id, self._overdue_at())
            streams.keys = streams.older_keys = self._engine_keys.get(node_id, ())
            try:
                await self._store.transact(register)
            except BaseException:
                self._end_session(streams)
                raise
        log.info("session.opened", node=node_id, address=address)
        return streams

    def _check_clone(self, node_id: str, session_id: str, address: str) -> None:
        is_connected = node_id in self._streams
        self._clones.check(node_id, address, session_id, self._now(), is_connected=is_connected)

    def _overdue_at(self) -> int:
        return self._now() + int(OVERDUE_PERIODS * self._sessions.period)

    def _end_session(self, streams: _Streams) -> None:
        """End the streams of a session; the node remains ready until its heartbeats stop."""
        if self._streams.get(streams.node_id) is streams:
            del self._streams[streams.node_id]
        streams.close(StaleError("the session stream ended"))

    def heartbeat(self, node_id: str, session_id: str) -> int:
        """Record a heartbeat, and return the nanoseconds until the next one is due."""
        self._check_running()
        period = self._sessions.heartbeat(node_id, session_id, self._now())
        self._clones.heartbeat(node_id, self._overdue_at())
        streams = self._streams.get(node_id)
        if streams is not None and streams.older_keys:
            # Keys sent before the previous heartbeat have arrived by now. Sending an engine the
            # same keys twice is harmless.
            self._engine_keys[node_id] = streams.older_keys
        if streams is not None:
            streams.older_keys = streams.keys
        return period

    async def assignments(self, node_id: str, session_id: str) -> AsyncGenerator[Assignments]:
        """Yield a node's complete assignments, followed by incremental changes."""
        streams, number = self._open_assignments(node_id, session_id)
        while True:
            streams.assignments_changed.clear()
            self._check_assignments(streams, number)
            view = self._store.view
            now = self._now()
            node = view.nodes.get(node_id)
            addresses = load_balancers(node) if node is not None else {}
            if streams.feed.started:
                message = streams.feed.incremental(view.tasks.get, addresses, now)
            else:
                message = streams.feed.complete(view.tasks.by_node(node_id), addresses, now)
            if isinstance(message, Assignments):
                yield message
                if message.removals:
                    streams.session_changed.set()  # The node object follows the removals.
                await self._pace_if_set(streams.assignments_changed)
            else:
                await self._wait(streams.assignments_changed, message)

    async def tasks(self, node_id: str, session_id: str) -> AsyncGenerator[list[Task]]:
        """Yield all tasks of a node whenever one changes.

        This serves clients that do not support :meth:`assignments`.
        """
        streams, number = self._open_assignments(node_id, session_id)
        sent: list[Task] | None = None
        while True:
            streams.assignments_changed.clear()
            self._check_assignments(streams, number)
            tasks = self._store.view.tasks.by_node(node_id)
            assigned = [task for task in tasks if is_assigned(task, node_id)]
            if assigned != sent:
                yield assigned
                sent = assigned
            else:
                await self._wait(streams.assignments_changed, None)

    async def update_task_status(
        self, node_id: str, session_id: str, updates: Sequence[tuple[str, TaskStatus]]
    ) -> None:
        """Store the task statuses that a node reports. A task's state only advances."""
        self.check_session(node_id, session_id)
        tasks = self._store.view.tasks
        has_changes = False
        for task_id, status in updates:
            task = tasks.get(task_id)
            if task is None:
                continue
            if task.node_id != node_id:
                raise PermissionDeniedError(f"cannot update a task of another node: {task.id}")
            has_changes = has_changes or after_report(task, status) is not None
        if not has_changes:
            return  # Avoid writing a log entry.
        applied_by = ", ".join(sorted(self._managers()))

        def build(tx: Transaction, update: tuple[str, TaskStatus]) -> None:
            task_id, status = update
            task = tx.tasks.get(task_id)
            if task is not None and task.node_id == node_id and (new := after_report(task, status)):
                stored = as_stored(task, new, applied_by, tx.now)
                tx.update(replace(task, status=stored))

        await transact_in_batches(self._store, updates, build)

    def check_session(self, node_id: str, session_id: str) -> None:
        """Check that a session is the node's current one."""
        self._check_running()
        self._sessions.require(node_id, session_id)

    def postpone(self) -> None:
        """Extend all heartbeat deadlines, because too many nodes are connecting at once."""
        self._sessions.postpone(self._now())

    def return_pause(self) -> float | None:
        """Return a node's reconnection delay after a change of leader, in seconds.

        The result is None in a small swarm. This method also works on a follower.
        """
        return return_pause(len(self._store.view.nodes), self._rng)

    def hold(self, node_id: str) -> None:
        """Extend the heartbeat deadline of a node that is migrating from Docker to Overswarm."""
        self._check_running()
        self._sessions.hold(node_id, self._now())

    def managers_changed(self) -> None:
        """Send all nodes the new list of managers."""
        self._all_changed.set()

    # Streams

    def _check_running(self) -> None:
        if not self._running:
            raise self._stopped()

    def _stopped(self) -> TermEndedError:
        # Docker engines match this message.
        return TermEndedError("dispatcher is stopped", retry_after=self.return_pause())

    def _open_streams(
        self, node_id: str, session_id: str, description: NodeDescription, signal: Signal
    ) -> _Streams:
        session_id = self._sessions.open(node_id, session_id, self._now(), signal)
        self._expired.pop(node_id, None)
        if node_id in self._streams:
            self._streams[node_id].close(StaleError("the node opened another session"))
        delay = 0 if runs_own_agent(description) else ADDRESS_DELAY
        feed = AssignmentFeed(
            node_id, self._file_of, service_of=self._service_of, address_delay=delay
        )
        streams = self._streams[node_id] = _Streams(
            node_id=node_id, session_id=session_id, feed=feed
        )
        return streams

    def _file_of(self, reference: FileReference) -> Secret | Config | None:
        view = self._store.view
        if reference.kind == "secret":
            return view.secrets.get(reference.id)
        return view.configs.get(reference.id)

    def _open_assignments(self, node_id: str, session_id: str) -> tuple[_Streams, int]:
        self.check_session(node_id, session_id)
        streams = self._streams.get(node_id)
        if streams is None or streams.session_id != session_id:
            raise NotFoundError(f"node {node_id} has no open session stream")
        streams.assignment_streams += 1
        if streams.assignment_streams > MAX_ASSIGNMENT_STREAMS:
            streams.close(StaleError("the assignments stream was opened too often"))
        streams.feed.restart()
        streams.assignments_changed.set()  # ends the previous stream
        return streams, streams.assignment_streams

    @staticmethod
    def _check_assignments(streams: _Streams, number: int) -> None:
        streams.check_open()
        if streams.assignment_streams != number:
            raise StaleError("the node opened another assignments stream")

    def _session_message(self, streams: _Streams) -> SessionMessage:
        view = self._store.view
        node = view.nodes.get(streams.node_id)
        if node is None:
            raise _removed(streams.node_id)
        cluster = view.clusters.only()
        managers = []
        for manager_id, status in sorted(self._managers().items()):
            peer = Peer(node_id=manager_id, addr=status.addr)
            managers.append(WeightedPeer(peer=peer, weight=MANAGER_WEIGHT))
        is_ours = runs_own_agent(node.description)
        return SessionMessage(
            session_id=streams.session_id,
            node=node,
            managers=tuple(managers),
            keys=next_keys(streams.keys, cluster.network_bootstrap_keys),
            root=cluster.root_ca.ca_cert,
            removed_addresses=removed_addresses(view, self._clock.wall()),
            unconfirmed_services=self._unconfirmed_services,
            live_tasks=self._keepers.live_tasks if is_ours else LiveTasks(),
        )

    async def _wait(self, event: asyncio.Event, until: int | None) -> None:
        """Wait for ``event`` or the monotonic time ``until``, and then for the pacer."""
        seconds = None if until is None else max(until - self._now(), 0) / SECOND
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await event.wait()
        await self.pacer.next()

    async def _pace_if_set(self, changed: asyncio.Event) -> None:
        """Wait for the pacer if more has changed while a message was being sent.

        The sending of many nodes' messages can end in the same event loop iteration.
        """
        if changed.is_set():
            await self.pacer.next()

    # Changes of the store

    async def _follow(self, changes: ChangeFeed) -> None:
        while True:
            batch = await changes.next()
            if batch is None:
                await self._read_all()
            self._follow_restore()
            self._keepers.follow_removals(batch or ())
            nodes = 0
            for change in batch or ():
                self._handle(change)
                nodes += isinstance(change.item, Node)
                if nodes == WOKEN_AT_ONCE:  # One commit can change thousands of nodes.
                    nodes = 0
                    await asyncio.sleep(0)

    def _follow_restore(self) -> None:
        """Tell the nodes once a service no longer counts on a node from the backup."""
        if not self._unconfirmed_services:  # This set is empty except after a restore.
            return
        services = unconfirmed_services(self._store.view)
        if services != self._unconfirmed_services:
            self._unconfirmed_services = services
            self._all_changed.set()

    async def _wake_all(self) -> None:
        """Wake all sessions after a change that concerns them."""
        while True:
            await self._all_changed.wait()
            self._all_changed.clear()
            async for streams in _paced(self._streams.values()):
                streams.session_changed.set()

    async def _read_all(self) -> None:
        self._apply_heartbeat_period()
        async for streams in _paced(self._streams.values()):
            for task in self._store.view.tasks.by_node(streams.node_id):
                streams.feed.task_changed(task.id)
            for task_id in streams.feed.sent_tasks():
                streams.feed.task_changed(task_id)
            streams.wake()

    def _handle(self, change: Change) -> None:
        match change.item:
            case Task():
                for task in (change.old, change.new):
                    if isinstance(task, Task):
                        self._task_changed(task)
            case Service() as service if isinstance(change.old, Service):
                if affects_assignments(change.old, service):
                    for task in self._store.view.tasks.by_service(service.id):
                        self._task_changed(task)
            case Node(id=node_id) if change.new is None:
                self._apply_heartbeat_period()
                self._sessions.forget(node_id)
                self._stop_leases.forget(node_id)
                self._clones.forget(node_id)
                self._expired.pop(node_id, None)
                self._engine_keys.pop(node_id, None)
                self._close(node_id, _removed(node_id))
            case Node(id=node_id):
                if change.old is None:
                    self._apply_heartbeat_period()
                    self._sessions.expect_new(node_id, self._now())
                if node_id in self._streams:
                    self._streams[node_id].wake()
            case Cluster():
                self._apply_heartbeat_period()
                self.managers_changed()

    def _task_changed(self, task: Task) -> None:
        if streams := self._streams.get(task.node_id):
            streams.feed.task_changed(task.id)
            streams.assignments_changed.set()

    def _service_of(self, service_id: str) -> Service | None:
        return self._store.view.services.get(service_id)

    def _apply_heartbeat_period(self) -> None:
        view = self._store.view
        for cluster in view.clusters.all():
            configured = cluster.spec.dispatcher.heartbeat_period
            self._sessions.period = heartbeat_period(configured, len(view.nodes))

    def _close(self, node_id: str, reason: SwarmError) -> None:
        streams = self._streams.pop(node_id, None)
        if streams is not None:
            streams.close(reason)

    # Nodes that do not answer

    def _take_over(self) -> None:
        """Give all nodes time to connect to this manager."""
        self._apply_heartbeat_period()
        for node in self._store.view.nodes.all():
            presence = presence_of(node)
            self._sessions.expect(node.id, self._now(), presence)
            if presence is Presence.IMPAIRED and is_refusal(node.status.message):
                self._sessions.refuse(node.id, self._now())
            self._stop_leases.take_over(node)
            self._keepers.take_over(node)
            if MEANINGS[presence].runs_tasks:
                self._clones.restore(node.id, node.status.addr, node.status.message, self._now())

    async def _expire(self) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time()
        delays: deque[float] = deque(maxlen=DELAY_SAMPLES)
        while True:
            self._store.progress.step()
            # After a delay, heartbeats may have arrived that were not handled yet. A slow write
            # counts too, because no node can register meanwhile.
            delay = loop.time() - due
            due = loop.time() + EXPIRY_SECONDS
            if delay * SECOND > MISSED_HEARTBEATS * self._sessions.period:
                self._sessions.resume(self._now())
            delays.append(max(delay, self.pacer.delay))
            if self._admission.busy or sum(delays) > MAX_DELAY:
                self.postpone()
                delays.clear()
            self._expire_sessions()
            self._clones.expire(self._now())
            try:
                await self._store_expired()
                await self._stop_leases.review()
                await self._keepers.review()
                await self._store_clones()
            except InvariantError:
                raise
            except SwarmError as error:
                log.warning("dispatcher.expiry_failed", detail=str(error))
            await asyncio.sleep(max(due - loop.time(), 0))

    def _expire_sessions(self) -> None:
        wanted_lease = self._keepers.wanted_lease
        for node_id, presence in self._sessions.expire(
            self._now(), self._is_mass_loss, self._is_drained, lambda it: wanted_lease(it) > 0
        ):
            self._close(node_id, NotFoundError(f"node {node_id}: heartbeat failure"))
            if presence is Presence.STOPPED:
                elapsed = MISSED_HEARTBEATS * self._sessions.period
                self._stop_leases.grant(node_id, wanted_lease(node_id), elapsed)
            else:
                self._expired[node_id] = presence
            if not MEANINGS[presence].runs_tasks:
                self._clones.forget(node_id)

    def _is_drained(self, node_id: str) -> bool:
        return is_drained(self._store.view.nodes.get(node_id))

    async def _store_clones(self) -> None:
        """Store the clone reports that have changed."""
        for node_id in sorted(self._clones.changed):
            report = self._clones.report(node_id)
            await self._store.transact(partial(report_clones, node_id=node_id, clones=report))
            if self._clones.report(node_id) == report:
                self._clones.changed.discard(node_id)
            if report:
                log.warning("node.cloned", node=node_id, detail=report)

    def _is_mass_loss(self) -> bool:
        return is_mass_loss(self._store.view.nodes, self._sessions.silent(self._now()))

    async def _store_expired(self) -> None:
        """Store the new presence of silent nodes, and orphan the tasks of those that are gone."""

        def build(tx: Transaction, node_id: str) -> None:
            presence = self._expired.get(node_id)
            if presence is not None:  # otherwise, it has connected meanwhile
                message = self._status_message(node_id, presence)
                set_presence(tx, node_id, presence, message)
                self._keepers.store_reachability(tx, node_id)

        expired = dict(self._expired)
        silent = [node_id for node_id, state in expired.items() if state is not Presence.GONE]
        await transact_in_batches(self._store, silent, build)
        for node_id, presence in expired.items():
            if presence is Presence.GONE and node_id in self._expired:
                task_ids = [task.id for task in self._store.view.tasks.by_node(node_id)]
                await transact_in_batches(self._store, task_ids, give_up_task)
                log.warning("node.tasks_given_up", node=node_id)
            elif presence is not Presence.AWAITED:
                log.warning("node.down", node=node_id)
            if self._expired.pop(node_id, None) is Presence.DOWN:
                self._stop_leases.forget(node_id)

    def _status_message(self, node_id: str, presence: Presence) -> str:
        if presence is Presence.AWAITED:
            return "waiting for the node after a change of leader"
        if presence is Presence.CUT_OFF:
            return MASS_LOSS
        if reason := self._stop_leases.why_ended(node_id):
            return f"{HEARTBEAT_FAILURE}: its daemon is stopped or locked, and {reason}"
        return HEARTBEAT_FAILURE


async def _paced(streams: Iterable[_Streams]) -> AsyncIterator[_Streams]:
    """Iterate over sessions, yielding to the event loop after every few."""
    for number, session in enumerate(tuple(streams), 1):
        yield session
        if number % WOKEN_AT_ONCE == 0:
            await asyncio.sleep(0)


def _why_incompatible(node_id: str, description: NodeDescription) -> str:
    """Return why a node's release does not work with ours. Docker engines are exempt."""
    release = release_of(description)
    try:
        if release is not None:
            require_compatible(description.hostname or node_id, release)
    except PreconditionError as error:
        return f"{REFUSED_PREFIX}{error}"
    return ""


def _removed(node_id: str) -> NotFoundError:
    # Compatibility with 0.13: its nodes look for exactly these words.
    text = f"node {node_id} was removed from this cluster"
    return NotFoundError(text, denial=Denial.REMOVED_NODE)
