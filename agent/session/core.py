"""The state machine of a node's session with the managers.

This module has no I/O, clock or randomness of its own.

Each registration attempt has a number, its ``epoch``. Input from earlier epochs is ignored.
:meth:`SessionCore.take_outputs` returns the calls to make and the events to report, in order.

Source: SwarmKit ``agent/agent.go``, ``agent/session.go``, ``api/dispatcher.proto``.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

from agent.session.assignments import Assignments, GapError
from agent.session.events import (
    AssignmentsUpdate,
    Connect,
    InputRejected,
    KeysChanged,
    ManagersChanged,
    NodeChanged,
    NodesRemoved,
    RenewalDemanded,
    RootOffered,
    SendHeartbeat,
    SendStatuses,
    SessionLost,
    SessionOpened,
    SessionOutput,
    SessionPhase,
    SessionUpdate,
    TaskRemoved,
)
from agent.session.managers import FAILURE, SUCCESS, ManagerList
from swarm.contract import KEY_SUBSYSTEMS, KEYS_PER_SUBSYSTEM
from swarm.errors import Denial
from swarm.model import (
    EncryptionKey,
    IssuanceState,
    Meta,
    Node,
    NodeRole,
    NodeStatus,
    Peer,
    TaskState,
    TaskStatus,
)
from swarm.presence import LiveTasks
from swarm.timing import (
    ANSWER_TIMEOUT,
    ASK_OTHERS_PERIODS,
    HEARTBEAT_PERIOD,
    MAX_ANSWER_TIMEOUT,
    MAX_RECONNECT_PAUSE,
    MISSED_HEARTBEATS,
    PROBE_PERIODS,
)

LATENCY_FACTOR = 4
"""A registration gets this many times as long as the slowest recent answer took."""

LATENCY_MEMORY = 0.5
"""The share of a slow answer's duration that still counts after the next answer."""

CONNECTED_TIMEOUT = 20.0
"""Minimum timeout of a registration whose manager has just accepted the connection, in seconds.

That manager is alive, and probably waiting for a slow leader.
"""

SLOW_AFTER = 3
"""Number of registrations that must time out before each further one gets twice as long.

The first attempts stay short, so that the node quickly gets past a manager that hangs.
"""

BACKOFF_BASE = 0.1
"""Seconds added to the reconnection backoff after each failure, in addition to doubling it."""

URGENT_BACKOFF = 0.5
"""Maximum reconnection backoff while a user is waiting for the session, in seconds."""

SLOW_ATTEMPT = 1.0
"""A failed connection attempt that took this many seconds resets the backoff.

Retrying promptly lets the node notice the end of a network partition.
"""

MAX_RETRY_AFTER = 60.0
"""Longest retry delay accepted from a busy manager, in seconds."""

STATUS_BATCH = 64
"""Maximum number of task statuses in one request."""

STATUS_DELAY = 0.5
"""Seconds that a status waits if many tasks are starting, or the next is about to follow.

Each request costs the managers a commit. The end of a task is always reported at once.
"""

MANY_STARTING = 4
"""Number of tasks that must be starting at once for their status updates to be batched."""

CANDIDATES_AFTER = 3
"""Number of failed attempts after which nodes not known to be managers are also tried."""

# Bounds on the heartbeat period that a manager may set, in seconds.
MIN_HEARTBEAT = 0.1
MAX_HEARTBEAT = 3600.0

NO_MANAGER = (
    "no manager is known: run 'swarm node reconnect MANAGER' with the address of one, "
    "or leave the swarm and join it again"
)

_CONNECTED = frozenset({SessionPhase.REGISTERING, SessionPhase.ACTIVE})
_STARTING = frozenset({TaskState.ACCEPTED, TaskState.PREPARING, TaskState.STARTING})


class SessionCore:
    """This node's session with the managers, across all connections.

    Attributes:
        session_id: from the manager; sent again at every reconnect, empty before the first session.
        node: this node's object in the cluster, None before the first session.
        keys: network encryption keys.
        removed: the addresses of nodes that were recently removed from the cluster.
        unconfirmed_services: the services that count on a node that is absent since a restore.
        live_tasks: the leader's last list of the tasks on impaired and absent nodes.
        peer: the current or last manager.
        last_error: why the last session ended; empty while one is active.
    """

    def __init__(
        self,
        *,
        node_id: str,
        role: NodeRole,
        managers: Iterable[Peer],
        root_pem: bytes,
        rng: random.Random,
        session_id: str = "",
        keys: tuple[EncryptionKey, ...] = (),
    ) -> None:
        self._rng = rng
        self.node_id = node_id
        self._is_removed = False  # as a manager has said since the last session
        self._desired_role = role
        self._root_pem = root_pem
        self.removed: frozenset[str] = frozenset()
        self.live_tasks = LiveTasks()
        self.unconfirmed_services: frozenset[str] = frozenset()
        self.assignments = Assignments(node_id)
        self._statuses: dict[str, TaskStatus] = {}
        self._unsent: dict[str, None] = {}  # task ids with a status to send, in order
        self._sending: tuple[tuple[str, TaskStatus], ...] = ()
        self._starting: set[str] = set()
        self._report_at: float | None = None
        self._outputs: list[SessionOutput] = []
        self._backoff = 0.0
        self._failures = 0  # Failed attempts since the last session.
        self._timeouts = 0  # How many of those attempts timed out.
        self._register_timeout = ANSWER_TIMEOUT
        self._registering_since = 0.0
        self._is_connecting = False  # the current attempt has a new connection, not yet accepted
        self._latency = 0.0  # The duration of the slowest recent answer.
        self._is_urgent = False  # a user is waiting for the session
        self._is_told_to_wait = False  # a busy manager has sent a retry delay
        self._keeps_connection = False  # the next attempt reuses the connection
        self._candidates: tuple[Peer, ...] = ()
        self._suggested: Peer | None = None
        self._deadline: float | None = None  # end of a pause, or of the time to register
        self._heartbeat_at: float | None = None
        self._heard_at: float | None = None  # when the last answered heartbeat was sent
        self.managers = ManagerList(managers)
        self.epoch = 0
        self.phase = SessionPhase.IDLE
        self.session_id = session_id
        self.node: Node | None = None
        self.keys = keys
        self.peer: Peer | None = None
        self.last_error = ""
        self.heartbeat_period = HEARTBEAT_PERIOD

    def take_outputs(self) -> list[SessionOutput]:
        outputs = self._outputs
        self._outputs = []
        return outputs

    def deadline(self) -> float | None:
        """Return the time at which :meth:`tick` is next due, or None if nothing is scheduled."""
        times = (self._deadline, self._heartbeat_at, self._report_at)
        return min((when for when in times if when is not None), default=None)

    # -- control -----------------------------------------------------------------------------

    def start(self, now: float) -> None:
        if self.phase is SessionPhase.IDLE:
            self._connect(now)

    def restart(self, now: float, *, keep_connection: bool = False) -> None:
        """Register again at once, because this node's description changed.

        With ``keep_connection``, the other streams to the manager continue.
        """
        has_connection = self.phase in _CONNECTED or self._keeps_connection
        self._keeps_connection = keep_connection and has_connection
        if self.phase in _CONNECTED:
            self._connect(now)

    def close(self) -> None:
        """End the session permanently."""
        self.phase = SessionPhase.CLOSED
        self._deadline = self._heartbeat_at = None

    def set_candidates(self, peers: tuple[Peer, ...]) -> None:
        """Set nodes that may be managers, to be tried when the known managers do not answer."""
        self._candidates = peers

    def silence(self, now: float) -> float:
        """Return the seconds since the last request that a manager has answered, or infinity."""
        return math.inf if self._heard_at is None else now - self._heard_at

    def suggest(self, peer: Peer, now: float) -> None:
        """Try ``peer`` next and soon, because it is probably a manager that answers."""
        if self.phase is SessionPhase.ACTIVE:
            return
        self._suggested = peer
        self._backoff = 0.0
        if self.phase is SessionPhase.WAITING and not self._is_told_to_wait:
            soon = now + self._rng.random() * URGENT_BACKOFF
            self._deadline = min(self._deadline or now, soon)

    def set_urgent(self, urgent: bool, now: float) -> None:
        """Set whether a user is waiting for the session, which shortens the reconnection backoff.

        Retry delays from a busy manager still apply.
        """
        self._is_urgent = urgent
        if urgent and self.phase is SessionPhase.WAITING and not self._is_told_to_wait:
            self._deadline = min(self._deadline or now, now + URGENT_BACKOFF)

    def report(self, task_id: str, status: TaskStatus) -> None:
        """Queue a task's status for the manager, unless a later state was already reported."""
        known = self._statuses.get(task_id)
        if known is not None and status.state < known.state:
            return
        self._statuses[task_id] = status
        self._unsent[task_id] = None
        if status.state in _STARTING:
            self._starting.add(task_id)
        else:
            self._starting.discard(task_id)
        self._send_statuses()

    def refresh_tasks(self) -> None:
        """Give each assigned task the status that this node has last reported."""
        self.assignments.advance(self._statuses)

    def forget(self, task_id: str) -> None:
        """Stop reporting a task."""
        self._statuses.pop(task_id, None)
        self._starting.discard(task_id)
        self._unsent.pop(task_id, None)

    # -- input -------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Handle any expired deadlines. This must also be called after other inputs."""
        if self._deadline is not None and now >= self._deadline:
            if self.phase is SessionPhase.WAITING:
                self._connect(now)
            elif self.phase is SessionPhase.REGISTERING:
                self._registration_timed_out(now)
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._heartbeat_at = None  # until the manager has answered
            self._outputs.append(SendHeartbeat())
        if not self._can_send:
            self._report_at = None
        elif self._report_at is None:
            self._report_at = now + STATUS_DELAY
        elif now >= self._report_at:
            self._send_statuses(is_due=True)

    def on_answer(self, seconds: float) -> None:
        """Adapt the timeouts to how long a registration or a heartbeat took.

        A slow manager is then not taken for a dead one, which would only add to its work.
        """
        self._latency = max(seconds, LATENCY_MEMORY * self._latency)
        self._register_timeout = self.answer_timeout

    @property
    def answer_timeout(self) -> float:
        """How long to wait for the manager's answer, judging by the recent ones, in seconds."""
        return min(max(ANSWER_TIMEOUT, LATENCY_FACTOR * self._latency), MAX_ANSWER_TIMEOUT)

    def on_delay(self, seconds: float) -> None:
        """Give a registration more time, because this process ran ``seconds`` late.

        The answer may be waiting unread, and a new attempt would cost both sides a TLS handshake.
        """
        if self.phase is SessionPhase.REGISTERING and self._deadline is not None:
            latest = self._registering_since + MAX_ANSWER_TIMEOUT
            self._deadline = min(self._deadline + seconds, max(latest, self._deadline))

    def on_connected(self, epoch: int) -> None:
        """Give a registration more time, because the manager has accepted the new connection."""
        is_registering = epoch == self.epoch and self.phase is SessionPhase.REGISTERING
        if is_registering and self._is_connecting and self._deadline is not None:
            self._is_connecting = False
            self._deadline = max(self._deadline, self._registering_since + CONNECTED_TIMEOUT)

    def asking_delay(self, now: float) -> float:
        """Return how long a heartbeat sent now may wait before it also goes through other managers.

        That is soon enough for the leader's deadline, unless the deadline has passed anyway.
        """
        period = self.heartbeat_period
        delay = min(self.answer_timeout, ASK_OTHERS_PERIODS * period)
        if self._heard_at is None or now > self._heard_at + MISSED_HEARTBEATS * period:
            return delay
        latest = self._heard_at + (1 + ASK_OTHERS_PERIODS) * period
        return min(delay, max(latest - now, PROBE_PERIODS * period))

    def other_managers(self) -> list[Peer]:
        """Return the other known managers. Those that have failed recently come last."""
        others = [peer for peer in self.managers.peers if peer != self.peer]
        self._rng.shuffle(others)
        return sorted(others, key=self.managers.weight, reverse=True)

    def on_session(self, epoch: int, update: SessionUpdate, now: float) -> None:
        """Handle a message of the Session stream."""
        if self._is_stale(epoch):
            return
        if self.phase is SessionPhase.REGISTERING:
            self._registered(update, now)
        elif update.session_id != self.session_id:
            self.on_lost(epoch, "the manager changed the session id", now)
            return
        if not update.managers:
            # Docker engines forget all managers here, and can never reconnect.
            self._reject("the list of managers is empty")
        elif self.managers.replace(update.managers):
            self._outputs.append(ManagersChanged(peers=self.managers.peers))
        if update.root_ca and update.root_ca != self._root_pem:
            self._root_pem = update.root_ca
            self._outputs.append(RootOffered(root_pem=update.root_ca))
        self._update_keys(update.keys)
        self.unconfirmed_services = update.unconfirmed_services
        self.live_tasks = update.live_tasks
        removed = frozenset(update.removed_addresses)
        if removed != self.removed:
            self.removed = removed
            self._outputs.append(NodesRemoved(addresses=removed))
        if update.node is not None:
            self._update_node(update.node)

    def on_heartbeat(self, epoch: int, period: float, sent_at: float) -> None:
        """Handle the answer to a heartbeat.

        The next is due ``period`` seconds after this one was sent, because the leader's deadline
        has been running while the answer was on its way.
        """
        if self._is_stale(epoch):
            return
        period = min(max(period, MIN_HEARTBEAT), MAX_HEARTBEAT)
        self._heard_at = sent_at
        if self.phase is SessionPhase.ACTIVE:
            self._heartbeat_at = sent_at + period
        self.heartbeat_period = period

    def on_assignments(self, epoch: int, update: AssignmentsUpdate, now: float) -> None:
        """Handle a message of the Assignments stream; a gap ends the session."""
        if self._is_stale(epoch):
            return
        try:
            events = self.assignments.apply(update)
        except GapError as error:
            self.on_lost(epoch, str(error), now)
            return
        self._outputs += events
        for event in events:
            if isinstance(event, TaskRemoved):
                self.forget(event.task_id)

    def on_reported(self, epoch: int) -> None:
        """Handle a completed status request, and send any statuses that have changed since."""
        if self._is_stale(epoch):
            return
        for task_id, status in self._sending:
            if self._statuses.get(task_id) == status:
                self._unsent.pop(task_id, None)
        self._sending = ()
        self._send_statuses()

    def on_clone(self, epoch: int, now: float) -> None:
        """Give up all tasks, because another host has this node's session and runs them."""
        nothing = AssignmentsUpdate(complete=True, applies_to="", results_in="")
        self.on_assignments(epoch, nothing, now)

    def on_lost(
        self,
        epoch: int,
        reason: str,
        now: float,
        retry_after: float | None = None,
        *,
        is_cut_off: bool = False,
        was_accepted: bool = True,
        denial: Denial | None = None,
    ) -> None:
        """End the session after a call has failed, and schedule the next attempt.

        A busy manager supplies ``retry_after``, in seconds. The next attempt then reuses the
        connection, because a new one would cost the manager more than the session does.
        ``is_cut_off`` is true if no packet reached the manager, and ``was_accepted`` if it accepted
        the TCP connection.
        """
        if self._is_stale(epoch) or self.phase not in _CONNECTED:
            return
        if self.peer is not None and retry_after is None:
            self.managers.observe(self.peer, FAILURE)
        self._is_removed |= denial is Denial.REMOVED_NODE
        waited = now - self._registering_since if self._deadline else 0.0
        if is_cut_off and waited >= SLOW_ATTEMPT:
            self._backoff = 0.0  # No backoff: the attempt was slow, and reached no manager.
        self._pause(reason, now, retry_after, was_accepted=was_accepted, denial=denial)

    # -- transitions -------------------------------------------------------------------------

    def _is_stale(self, epoch: int) -> bool:
        if epoch == self.epoch and self.phase is not SessionPhase.CLOSED:
            return False
        self._reject(f"connection {epoch} has ended")
        return True

    def _connect(self, now: float) -> None:
        self._heartbeat_at = None
        self._sending = ()
        reuses = self._keeps_connection and not self._suggested
        self._keeps_connection = False
        if not reuses:
            self.peer = self._choose()
        if self.peer is None:
            self._pause(NO_MANAGER, now)
            return
        self.epoch += 1
        self.phase = SessionPhase.REGISTERING
        self._registering_since = now
        self._is_connecting = not reuses
        self._deadline = now + self._register_timeout
        self.assignments.stream_opened()
        self._outputs.append(Connect(epoch=self.epoch, peer=self.peer, reuses_connection=reuses))

    def _choose(self) -> Peer | None:
        """Return the next manager to try.

        After several failures, alternate between known managers and nodes that may be managers.
        A removed node seeks no others, because one that was restored from an older backup would
        admit it again.
        """
        suggested = self._suggested
        self._suggested = None
        if self._is_removed:
            return self.managers.choose(self._rng)
        if suggested is not None:
            return suggested
        if self._candidates and self._failures >= CANDIDATES_AFTER and self._failures % 2:
            return self._rng.choice(self._candidates)
        return self.managers.choose(self._rng)

    def _pause(
        self,
        reason: str,
        now: float,
        retry_after: float | None = None,
        *,
        was_accepted: bool = False,
        denial: Denial | None = None,
    ) -> None:
        self._is_told_to_wait = self._keeps_connection = retry_after is not None
        if retry_after is None:
            self._backoff = min(BACKOFF_BASE + 2 * self._backoff, MAX_RECONNECT_PAUSE)
            self._failures += 1
            # Trying a node that is no manager must not delay the next attempt at a manager.
            was_guess = self.peer in self._candidates and self.peer not in self.managers.peers
            longest = MAX_RECONNECT_PAUSE * self.heartbeat_period / HEARTBEAT_PERIOD
            if self._is_urgent or was_guess:
                longest = URGENT_BACKOFF
            retry_within = min(self._backoff, longest)
            self._deadline = now + self._rng.random() * retry_within
        else:
            retry_within = min(max(retry_after, BACKOFF_BASE), MAX_RETRY_AFTER)
            self._deadline = now + retry_within
        self._heartbeat_at = None
        self._sending = ()
        self.phase = SessionPhase.WAITING
        # Ignore errors from nodes that may not be managers.
        if self.peer is None or self.peer in self.managers.peers:
            self.last_error = reason
        self._outputs.append(
            SessionLost(
                peer=self.peer,
                reason=reason,
                retry_within=retry_within,
                keeps_connection=self._keeps_connection,
                was_accepted=was_accepted,
                is_removed=self._is_removed,
                is_unknown=denial is Denial.UNKNOWN_NODE,
            )
        )

    def _registration_timed_out(self, now: float) -> None:
        self.on_lost(self.epoch, "the manager did not answer the registration in time", now)
        self._timeouts += 1
        if self._timeouts >= SLOW_AFTER:
            self._register_timeout = min(2 * self._register_timeout, MAX_ANSWER_TIMEOUT)

    def _registered(self, update: SessionUpdate, now: float) -> None:
        assert self.peer is not None  # noqa: S101  # always set while REGISTERING
        self.phase = SessionPhase.ACTIVE
        self.session_id = update.session_id
        self.last_error = ""
        self._is_removed = False
        self._backoff = 0.0
        self._failures = 0
        self._timeouts = 0
        self.on_answer(now - self._registering_since)
        self._heard_at = self._registering_since  # the leader counts it like a heartbeat
        self._deadline = self._suggested = None
        self.managers.observe(self.peer, SUCCESS)
        self._outputs.append(SessionOpened(peer=self.peer, session_id=self.session_id))
        self._unsent = dict.fromkeys(self._statuses)
        self._send_statuses()
        self._outputs.append(SendHeartbeat())  # the manager counts the node as ready only after it

    # -- parts of a session message ----------------------------------------------------------

    def _update_keys(self, keys: tuple[EncryptionKey, ...]) -> None:
        new_times = {key.lamport_time for key in keys}
        old_times = {key.lamport_time for key in self.keys}
        if not keys or new_times == old_times:
            return
        problem = find_key_problem(keys)
        if problem is not None:
            self._reject(problem)
            return
        self.keys = keys
        self._outputs.append(KeysChanged(keys=keys))

    def _update_node(self, node: Node) -> None:
        old = self.node
        self.node = node
        role = node.spec.desired_role
        # A different CSR means that a second rotation was requested after the last renewal.
        demanded = node.certificate.status.state is IssuanceState.ROTATE and (
            old is None
            or old.certificate.status.state is not IssuanceState.ROTATE
            or old.certificate.csr != node.certificate.csr
        )
        if role != self._desired_role or demanded:
            self._desired_role = role
            self._outputs.append(RenewalDemanded(role=role))
        if old is None or _without_status(node) != _without_status(old):
            self._outputs.append(NodeChanged(node=node))

    @property
    def _can_send(self) -> bool:
        return self.phase is SessionPhase.ACTIVE and not self._sending and bool(self._unsent)

    def _statuses_can_wait(self) -> bool:
        if len(self._unsent) >= STATUS_BATCH:
            return False
        if len(self._starting) >= MANY_STARTING:
            return all(self._statuses[task].state <= TaskState.RUNNING for task in self._unsent)
        return all(map(self._is_transient, self._unsent))

    def _is_transient(self, task_id: str) -> bool:
        """Return whether a task's status is a step before its start that no manager waits for."""
        state = self._statuses[task_id].state
        if state is TaskState.READY:
            task = self.assignments.tasks.get(task_id)
            return task is not None and task.desired_state > TaskState.READY
        return state < TaskState.READY

    def _send_statuses(self, *, is_due: bool = False) -> None:
        if not self._can_send or (not is_due and self._statuses_can_wait()):
            return
        self._report_at = None
        batch = list(self._unsent)[:STATUS_BATCH]
        self._sending = tuple((task_id, self._statuses[task_id]) for task_id in batch)
        self._outputs.append(SendStatuses(statuses=self._sending))

    def _reject(self, reason: str) -> None:
        self._outputs.append(InputRejected(reason=reason))


def find_key_problem(keys: tuple[EncryptionKey, ...]) -> str | None:
    """Return why a list of network keys is invalid, or None if it is valid.

    Docker engines accept only three keys of 16 bytes for each subsystem. If we accepted other
    lists, gossip would split into nodes with the old keys and nodes with the new ones.
    """
    for key in keys:
        if key.subsystem not in KEY_SUBSYSTEMS:
            return f"unknown subsystem {key.subsystem[:40]!r}"
        if len(key.key) != 16:
            return f"a key of {len(key.key)} bytes"
    for subsystem, count in Counter(key.subsystem for key in keys).items():
        if count != KEYS_PER_SUBSYSTEM:
            return f"{count} keys of {subsystem} instead of {KEYS_PER_SUBSYSTEM}"
    if len({key.lamport_time for key in keys}) != len(keys):
        return "two keys with one lamport time"
    return None


def _without_status(node: Node) -> Node:
    """Return the node without the fields that change with every heartbeat."""
    return replace(node, status=NodeStatus(), meta=Meta())
