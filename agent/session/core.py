"""The session as a state machine, without I/O, clock or randomness of its own.

Every attempt to register has a number, its ``epoch``. Input of an earlier one is ignored. What the core wants
done, and what it has to report, is returned by :meth:`SessionCore.take_outputs`, in order.

Source: SwarmKit ``agent/agent.go``, ``agent/session.go``, ``api/dispatcher.proto``.
"""

from __future__ import annotations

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

REGISTER_TIMEOUT = 5.0
"""Seconds until the first message of a session, as in Docker engines."""

BACKOFF_BASE, BACKOFF_MAX = 0.1, 8.0
"""After each failure, the backoff doubles and grows by the base; the pause is random below it."""

URGENT_BACKOFF = 0.5
"""Longest pause while a user waits for the session."""

SLOW_ATTEMPT = 1.0
"""Seconds. After waiting so long for a host in vain, the next attempt follows at once, to notice the end of a partition."""

MAX_RETRY_AFTER = 60.0
"""Longest pause that a busy manager may ask for."""

STATUS_BATCH = 64
"""Most task statuses in one call."""

STATUS_DELAY, MANY_STARTING = 0.5, 4
"""Seconds for which progress is collected while so many tasks start, because each call costs the
managers a commit. The end of a task never waits, nor do the last tasks that start."""

CANDIDATES_AFTER = 3
"""Failed attempts after which nodes that are not known as managers are tried, too."""

DEFAULT_HEARTBEAT, MIN_HEARTBEAT, MAX_HEARTBEAT = 5.0, 0.1, 3600.0
"""Seconds until a manager has named the period, and the bounds of what it may ask for."""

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
        self._desired_role = role
        self._root_pem = root_pem
        self.removed: frozenset[str] = frozenset()
        self.assignments = Assignments(node_id)
        self._statuses: dict[str, TaskStatus] = {}
        self._unsent: dict[str, None] = {}  # task ids with a status to send, in order
        self._sending: tuple[tuple[str, TaskStatus], ...] = ()
        self._starting: set[str] = set()
        self._report_at: float | None = None
        self._outputs: list[SessionOutput] = []
        self._backoff = 0.0
        self._failures = 0  # attempts since the last session
        self._is_urgent = False  # a user waits
        self._is_told_to_wait = False  # by a busy manager
        self._keeps_connection = False  # to that manager, for the next attempt
        self._candidates: tuple[Peer, ...] = ()
        self._suggested: Peer | None = None
        self._deadline: float | None = None  # end of a pause, or of the time to register
        self._heartbeat_at: float | None = None
        self.managers = ManagerList(managers)
        self.epoch = 0
        self.phase = SessionPhase.IDLE
        self.session_id = session_id
        self.node: Node | None = None
        self.keys = keys
        self.peer: Peer | None = None
        self.last_error = ""
        self.heartbeat_period = DEFAULT_HEARTBEAT

    def take_outputs(self) -> list[SessionOutput]:
        outputs, self._outputs = self._outputs, []
        return outputs

    def deadline(self) -> float | None:
        """Return when :meth:`tick` is due, None for never."""
        times = (self._deadline, self._heartbeat_at, self._report_at)
        return min((when for when in times if when is not None), default=None)

    # -- control -----------------------------------------------------------------------------

    def start(self, now: float) -> None:
        if self.phase is SessionPhase.IDLE:
            self._connect(now)

    def restart(self, now: float) -> None:
        """Register again at once, because this node's description changed."""
        self._keeps_connection = False  # it may have an old certificate
        if self.phase in _CONNECTED:
            self._connect(now)

    def close(self) -> None:
        """End the session for good."""
        self.phase = SessionPhase.CLOSED
        self._deadline = self._heartbeat_at = None

    def set_candidates(self, peers: tuple[Peer, ...]) -> None:
        """Set nodes that may be managers, to be tried when the known managers do not answer."""
        self._candidates = peers

    def suggest(self, peer: Peer, now: float) -> None:
        """Try a node next, and soon, because it is likely a manager at a new address."""
        if self.phase is SessionPhase.ACTIVE:
            return
        self._suggested, self._backoff = peer, 0.0
        if self.phase is SessionPhase.WAITING and not self._is_told_to_wait:
            soon = now + self._rng.random() * URGENT_BACKOFF
            self._deadline = min(self._deadline or now, soon)

    def set_urgent(self, urgent: bool, now: float) -> None:
        """Set whether a user waits for a session. Then pauses are short, except those that a busy manager asks for."""
        self._is_urgent = urgent
        if urgent and self.phase is SessionPhase.WAITING and not self._is_told_to_wait:
            self._deadline = min(self._deadline or now, now + URGENT_BACKOFF)

    def report(self, task_id: str, status: TaskStatus) -> None:
        """Send a task's status to the manager; one with an earlier state than the last is ignored."""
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

    def forget(self, task_id: str) -> None:
        """Stop reporting a task."""
        self._statuses.pop(task_id, None)
        self._starting.discard(task_id)
        self._unsent.pop(task_id, None)

    # -- input -------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Handle a deadline that has passed. Also call it after other inputs."""
        if self._deadline is not None and now >= self._deadline:
            if self.phase is SessionPhase.WAITING:
                self._connect(now)
            elif self.phase is SessionPhase.REGISTERING:
                self.on_lost(self.epoch, "the manager did not answer the registration in time", now)
        if self._heartbeat_at is not None and now >= self._heartbeat_at:
            self._heartbeat_at = None  # until the manager has answered
            self._outputs.append(SendHeartbeat())
        if not self._can_send:
            self._report_at = None
        elif self._report_at is None:
            self._report_at = now + STATUS_DELAY
        elif now >= self._report_at:
            self._send_statuses(is_due=True)

    def on_session(self, epoch: int, update: SessionUpdate, now: float) -> None:
        """Handle a message of the Session stream."""
        if self._is_stale(epoch):
            return
        if self.phase is SessionPhase.REGISTERING:
            self._registered(update)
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
        if (removed := frozenset(update.removed_addresses)) != self.removed:
            self.removed = removed
            self._outputs.append(NodesRemoved(addresses=removed))
        if update.node is not None:
            self._update_node(update.node)

    def on_heartbeat(self, epoch: int, period: float, now: float) -> None:
        """Handle the answer to a heartbeat; the next is due in ``period`` seconds."""
        if self._is_stale(epoch) or self.phase is not SessionPhase.ACTIVE:
            return
        period = min(max(period, MIN_HEARTBEAT), MAX_HEARTBEAT)
        self._heartbeat_at, self.heartbeat_period = now + period, period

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
        """Handle the end of a status call; send what has changed since."""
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
    ) -> None:
        """Handle the end of any call: the whole session ends, and starts again after a pause.

        A manager that is only busy says when to try again, in seconds. That attempt uses the same connection, because
        a new one would cost the manager more than the session does. ``is_cut_off``: no packet reached the manager.
        """
        if self._is_stale(epoch) or self.phase not in _CONNECTED:
            return
        if self.peer is not None and retry_after is None:
            self.managers.observe(self.peer, FAILURE)
        waited = now + REGISTER_TIMEOUT - (self._deadline or now + REGISTER_TIMEOUT)
        if is_cut_off and waited >= SLOW_ATTEMPT:
            self._backoff = 0.0  # it was a pause in itself, and no load for the manager
        self._pause(reason, now, retry_after)

    # -- transitions -------------------------------------------------------------------------

    def _is_stale(self, epoch: int) -> bool:
        if epoch == self.epoch and self.phase is not SessionPhase.CLOSED:
            return False
        self._reject(f"connection {epoch} has ended")
        return True

    def _connect(self, now: float) -> None:
        self._heartbeat_at = None
        self._sending = ()
        reuses, self._keeps_connection = self._keeps_connection and not self._suggested, False
        if not reuses:
            self.peer = self._choose()
        if self.peer is None:
            self._pause(NO_MANAGER, now)
            return
        self.epoch += 1
        self.phase = SessionPhase.REGISTERING
        self._deadline = now + REGISTER_TIMEOUT
        self.assignments.stream_opened()
        self._outputs.append(Connect(epoch=self.epoch, peer=self.peer, reuses_connection=reuses))

    def _choose(self) -> Peer | None:
        """Return the next manager to try; after several failures, every second time a candidate."""
        suggested, self._suggested = self._suggested, None
        if suggested is not None:
            return suggested
        if self._candidates and self._failures >= CANDIDATES_AFTER and self._failures % 2:
            return self._rng.choice(self._candidates)
        return self.managers.choose(self._rng)

    def _pause(self, reason: str, now: float, retry_after: float | None = None) -> None:
        self._is_told_to_wait = self._keeps_connection = retry_after is not None
        if retry_after is None:
            self._backoff = min(BACKOFF_BASE + 2 * self._backoff, BACKOFF_MAX)
            self._failures += 1
            longest = URGENT_BACKOFF if self._is_urgent else BACKOFF_MAX
            retry_within = min(self._backoff, longest)
            self._deadline = now + self._rng.random() * retry_within
        else:
            retry_within = min(max(retry_after, BACKOFF_BASE), MAX_RETRY_AFTER)
            self._deadline = now + retry_within
        self._heartbeat_at = None
        self._sending = ()
        self.phase = SessionPhase.WAITING
        if self.peer is None or self.peer in self.managers.peers:  # not what a candidate says
            self.last_error = reason
        self._outputs.append(
            SessionLost(
                peer=self.peer,
                reason=reason,
                retry_within=retry_within,
                keeps_connection=self._keeps_connection,
            )
        )

    def _registered(self, update: SessionUpdate) -> None:
        assert self.peer is not None  # noqa: S101  # always set while REGISTERING
        self.phase = SessionPhase.ACTIVE
        self.session_id = update.session_id
        self.last_error = ""
        self._backoff = 0.0
        self._failures = 0
        self._deadline = self._suggested = None
        self.managers.observe(self.peer, SUCCESS)
        self._outputs.append(SessionOpened(peer=self.peer, session_id=self.session_id))
        self._unsent = dict.fromkeys(self._statuses)
        self._send_statuses()
        self._outputs.append(SendHeartbeat())  # the manager counts the node as ready only after it

    # -- parts of a session message ----------------------------------------------------------

    def _update_keys(self, keys: tuple[EncryptionKey, ...]) -> None:
        if not keys or {key.lamport_time for key in keys} == {
            key.lamport_time for key in self.keys
        }:
            return
        if (problem := find_key_problem(keys)) is not None:
            self._reject(problem)
            return
        self.keys = keys
        self._outputs.append(KeysChanged(keys=keys))

    def _update_node(self, node: Node) -> None:
        old, self.node = self.node, node
        role = node.spec.desired_role
        # With another CSR, the certificate was renewed since and has to be renewed again.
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
        return (
            len(self._starting) >= MANY_STARTING
            and len(self._unsent) < STATUS_BATCH
            and all(self._statuses[task].state <= TaskState.RUNNING for task in self._unsent)
        )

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
    """Return what is wrong with a list of keys, None if nothing is.

    Docker engines accept only three keys of 16 bytes for each subsystem. If we accepted other lists, gossip
    would split into nodes with the old keys and nodes with the new ones.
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
