"""Drives the session's state machine, and makes its gRPC calls.

Each connection has its own tasks for the two streams, heartbeats and status calls. They put their
results into one queue, from which the loop passes them to the core.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Any, Final, TypeAlias

import grpc
import grpc.aio
import structlog

from agent.lifecycle.supervision import first_of
from agent.session import wire
from agent.session.core import SessionCore
from agent.session.events import (
    Connect,
    File,
    InputRejected,
    SendHeartbeat,
    SendStatuses,
    SessionEvent,
    SessionLost,
    SessionOpened,
    SessionOutput,
    SessionPhase,
    TaskAssigned,
    TaskRemoved,
)
from agent.session.heartbeat import SilentManagerError, send_heartbeat
from agent.watched import ChangedKeys, Changes
from swarm.api import codec
from swarm.api.docker.swarmkit import (
    dispatcher_pb2,
    dispatcher_pb2_grpc,
    resource_pb2,
    resource_pb2_grpc,
)
from swarm.errors import (
    Denial,
    SwarmError,
    UnavailableError,
    UnimplementedError,
    WireError,
    error_of,
)
from swarm.identity.certs import MANAGER_NAME, CertificateError
from swarm.model import (
    EncryptionKey,
    KeeperContact,
    NetworkAttachmentConfig,
    Node,
    NodeDescription,
    Peer,
    Task,
    TaskStatus,
)
from swarm.net.dialer import TlsDialer
from swarm.net.grpc_errors import explain
from swarm.net.tls import TlsFault
from swarm.presence import LiveTasks
from swarm.reports.session import explain_no_session
from swarm.timing import PROBE_PERIODS

DELAY_SAMPLE: Final = 0.25
"""How often the event loop's lag is measured during a registration, in seconds."""
STATUS_TIMEOUT: Final = 60.0
"""Timeout for task statuses, in seconds. It is long, because heartbeats detect a failed manager."""
ATTACH_TIMEOUT: Final = 20.0
"""Timeout for AttachNetwork and DetachNetwork, in seconds. Docker engines use the same."""
STREAM_PAUSE: Final = 1.0
"""Delay before reopening a failed stream within the same session, in seconds."""

_CUT_OFF: Final = frozenset({TlsFault.TIMEOUT, TlsFault.UNREACHABLE})
_UNREACHABLE: Final = frozenset(
    {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED, grpc.StatusCode.CANCELLED}
)

log = structlog.get_logger(component="session")


def manager_error(error: grpc.aio.AioRpcError, manager: str) -> SwarmError:
    """Convert a failed gRPC call into a SwarmError that keeps the manager's message."""
    text = explain(error, f"manager {manager}")
    if error.code() in _UNREACHABLE:
        return UnavailableError(f"manager {manager}: {explain(error, 'it')}")
    return error_of(error.code().name, text)


@dataclass(slots=True, kw_only=True, eq=False)
class _Connection:
    epoch: int
    peer: Peer
    channel: grpc.aio.Channel
    is_accepted: bool = False
    """Whether the manager has accepted a session on the channel, and has not ended it."""
    tasks: set[asyncio.Task[None]] = field(default_factory=set)


_Call: TypeAlias = Callable[[_Connection], Coroutine[Any, Any, None]]


class Session:
    """This node's session with the managers.

    Args:
        core: the state machine, used only by this object.
        dialer: connects to managers.
        describe: returns this node's description for the next registration.
        on_event: called on the event loop for each event, in order; must not block.
        problem: returns why this node cannot run tasks, for the next registration; empty if it can.
        keeper: returns how managers can reach this node's keeper, for the next registration.
        silence: returns the seconds since a manager was last heard, or infinity.

    Attributes:
        changes: notified whenever the session's state may have changed.
        changed_tasks: the IDs of the tasks that were assigned, changed, removed or reported. Read
            it after ``changes``.
    """

    def __init__(
        self,
        core: SessionCore,
        *,
        dialer: TlsDialer,
        describe: Callable[[], NodeDescription],
        on_event: Callable[[SessionEvent], None],
        problem: Callable[[], str],
        keeper: Callable[[], KeeperContact | None],
        silence: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self._core = core
        self._dialer = dialer
        self._describe = describe
        self._on_event = on_event
        self._problem = problem
        self._keeper = keeper
        self._silence = silence
        self._reported_problem = ""
        self._lease = 0
        self._inputs: asyncio.Queue[Callable[[float], None]] = asyncio.Queue()
        self._connection: _Connection | None = None
        self.changes = Changes()
        self.changed_tasks = ChangedKeys()
        self._users_waiting = 0
        self._description: NodeDescription | None = None  # The last one sent.

    # -- state of the core -------------------------------------------------------------------

    @property
    def phase(self) -> SessionPhase:
        return self._core.phase

    @property
    def session_id(self) -> str:
        return self._core.session_id

    @property
    def keys(self) -> tuple[EncryptionKey, ...]:
        return self._core.keys

    @property
    def managers(self) -> tuple[Peer, ...]:
        return self._core.managers.peers

    @property
    def last_error(self) -> str:
        """The reason why there is no session, or an empty string while there is one."""
        return self._core.last_error

    @property
    def silence(self) -> float:
        """The seconds since the last request that a manager has answered, or infinity."""
        return self._core.silence(asyncio.get_running_loop().time())

    @property
    def heartbeat_period(self) -> float:
        return self._core.heartbeat_period

    @property
    def removed(self) -> frozenset[str]:
        return self._core.removed

    @property
    def unconfirmed_services(self) -> frozenset[str]:
        return self._core.unconfirmed_services

    @property
    def live_tasks(self) -> LiveTasks:
        """The leader's list. It is empty without a session, because it would miss new tasks."""
        return self._core.live_tasks if self.phase is SessionPhase.ACTIVE else LiveTasks()

    @property
    def node(self) -> Node | None:
        """This node's object in the cluster, or None before the first session."""
        return self._core.node

    @property
    def source(self) -> str:
        """This node's IP address as the manager recorded it. Empty before the first session."""
        return "" if self._core.node is None else self._core.node.status.addr

    def task(self, task_id: str) -> Task | None:
        return self._core.assignments.tasks.get(task_id)

    def tasks(self) -> tuple[Task, ...]:
        return tuple(self._core.assignments.tasks.values())

    @property
    def has_all_tasks(self) -> bool:
        """Whether this node has received its complete task list since the agent started."""
        return self._core.assignments.is_complete

    def file(self, kind: str, file_id: str) -> File | None:
        """Return a secret or config that a task of this node needs."""
        return self._core.assignments.files.get((kind, file_id))

    async def active(self, *, urgent: bool = False) -> None:
        """Wait until a manager has accepted the session.

        Set ``urgent`` if a user is waiting. It shortens the reconnection backoff.
        """
        if self.phase is not SessionPhase.ACTIVE:
            with self.urgently() if urgent else contextlib.nullcontext():
                await self.changes.until(lambda: self.phase is SessionPhase.ACTIVE)

    @contextlib.contextmanager
    def urgently(self) -> Iterator[None]:
        """Shorten the reconnection backoff for the duration of the ``with`` block."""
        self._users_waiting += 1
        self._inputs.put_nowait(partial(self._core.set_urgent, True))
        try:
            yield
        finally:
            self._users_waiting -= 1
            if not self._users_waiting:
                self._inputs.put_nowait(partial(self._core.set_urgent, False))

    # -- requests ----------------------------------------------------------------------------

    def report(self, task_id: str, status: TaskStatus) -> None:
        """Send a task's status, now or as soon as there is a session."""
        self.changed_tasks.add(task_id)
        self._inputs.put_nowait(lambda _: self._core.report(task_id, status))

    async def refresh_tasks(self) -> None:
        """Wait until the assigned tasks have the statuses that this node has reported so far.

        Managers do not send a task again when only its status changes. This needs no manager.
        """
        is_done = asyncio.Event()
        self._inputs.put_nowait(lambda _: self._core.refresh_tasks())
        self._inputs.put_nowait(lambda _: is_done.set())
        await is_done.wait()

    def set_candidates(self, peers: tuple[Peer, ...]) -> None:
        """Set nodes that may be managers, to be tried when the known managers do not answer."""
        self._inputs.put_nowait(lambda _: self._core.set_candidates(peers))

    def suggest(self, peer: Peer) -> None:
        """Try ``peer`` as the next manager, unless a session is already active."""
        self._inputs.put_nowait(partial(self._core.suggest, peer))

    def forget(self, task_id: str) -> None:
        """Stop reporting a task."""
        self._inputs.put_nowait(lambda _: self._core.forget(task_id))

    def update_description(self) -> None:
        """Register again if this node's description or reported problem has changed."""
        if self._description is None:
            return
        # Describing the node fails if its certificate has expired. The next registration reports
        # that error.
        with contextlib.suppress(CertificateError):
            description = self._describe()
            if self._problem() != self._reported_problem or description != self._description:
                # A connection that was authenticated under an old root CA must not outlive it.
                has_same_ca = description.tls_info == self._description.tls_info
                self._inputs.put_nowait(partial(self._core.restart, keep_connection=has_same_ca))

    def request_lease(self, problem: str, seconds: float) -> None:
        """Ask for a lease in every registration from now on, and report only ``problem``."""
        self._lease = round(seconds * 1e9)
        self._problem = lambda: problem
        self.update_description()

    async def attach_network(
        self, target: str, container_id: str, addresses: tuple[str, ...] = ()
    ) -> str:
        """Request the attachment of a container to a network, and return its task ID.

        Raises the manager's error, or UnavailableError if no manager can be reached.
        """
        request = resource_pb2.AttachNetworkRequest(container_id=container_id)
        config = NetworkAttachmentConfig(target=target, addresses=addresses)
        request.config.MergeFromString(codec.dumps(config))
        with self.channel() as channel:
            stub = resource_pb2_grpc.ResourceAllocatorStub(channel)
            answer = await stub.AttachNetwork(request, timeout=ATTACH_TIMEOUT)
        attachment_id: str = answer.attachment_id
        if not 0 < len(attachment_id) <= wire.MAX_ID:
            raise WireError("the manager returned an invalid attachment id")
        return attachment_id

    async def detach_network(self, attachment_id: str) -> None:
        """Release a container's network attachment.

        Raises the same errors as :meth:`attach_network`.
        """
        request = resource_pb2.DetachNetworkRequest(attachment_id=attachment_id)
        with self.channel() as channel:
            stub = resource_pb2_grpc.ResourceAllocatorStub(channel)
            await stub.DetachNetwork(request, timeout=ATTACH_TIMEOUT)

    async def follow(
        self,
        read: Callable[[grpc.aio.Channel], Awaitable[None]],
        ended: Callable[[SwarmError], None] = lambda _: None,
    ) -> None:
        """Read a stream from the managers until cancelled, reopening it whenever it ends.

        Args:
            read: opens the stream and handles its messages.
            ended: called with the reason whenever the stream ends. After an UnimplementedError, the
                stream is not retried until the next session, because upgrading or replacing a
                manager ends the session.
        """
        while True:
            await self.active()
            epoch = self._core.epoch
            reason: SwarmError = UnavailableError("the manager closed the stream")
            try:
                with self.channel() as channel:
                    await read(channel)
            except SwarmError as error:
                reason = error
            log.debug("stream.ended", stream=read.__qualname__, reason=str(reason))
            ended(reason)
            pause = None if isinstance(reason, UnimplementedError) else STREAM_PAUSE
            await self.changes.until(lambda: self._core.epoch != epoch, pause)  # noqa: B023  # awaited here

    @contextlib.contextmanager
    def channel(self) -> Iterator[grpc.aio.Channel]:
        """Yield the gRPC channel to the manager, and convert errors in the block to SwarmError.

        Raises:
            UnavailableError: there is no session, or it ends.
        """
        connection = self._connection
        if connection is None or not connection.is_accepted:
            raise UnavailableError(explain_no_session(self.last_error))
        try:
            yield connection.channel
        except grpc.aio.AioRpcError as error:
            raise manager_error(error, connection.peer.addr) from error
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            # gRPC cancels the calls of a connection that is closed.
            raise UnavailableError(f"manager {connection.peer.addr}: the session ended") from error

    # -- the loop ----------------------------------------------------------------------------

    async def run(self) -> None:
        """Maintain a session with the managers until cancelled."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.TaskGroup() as group:
                self._core.start(loop.time())
                while True:
                    for output in self._core.take_outputs():
                        self._perform(output, group)
                    self.changes.notify()
                    await self._handle_next_input()
                    # Handle all queued input before the timers, so that a queued reply is not
                    # mistaken for a timeout. Always tick, so that input cannot delay a heartbeat.
                    while not self._inputs.empty():
                        handle = self._inputs.get_nowait()
                        handle(loop.time())
                    self._core.tick(loop.time())
        finally:
            self._core.close()
            if self._connection is not None:
                self._connection.is_accepted = False
                await self._connection.channel.close()
                self._connection = None

    async def _handle_next_input(self) -> None:
        """Wait for one input, but no longer than until the core's next deadline."""
        now = asyncio.get_running_loop().time
        deadline = self._core.deadline()
        if self.phase is SessionPhase.REGISTERING and deadline is not None:
            deadline = min(deadline, now() + DELAY_SAMPLE)
        try:
            async with asyncio.timeout_at(deadline):
                handle = await self._inputs.get()
        except TimeoutError:
            self._core.on_delay(max(0.0, now() - (deadline or 0.0)))
            connection = self._connection
            if connection and connection.channel.get_state() is grpc.ChannelConnectivity.READY:
                self._core.on_connected(connection.epoch)
        else:
            handle(now())

    def _perform(self, output: SessionOutput, group: asyncio.TaskGroup) -> None:
        match output:
            case Connect():
                self._disconnect(group, keep_channel=output.reuses_connection)
                self._connect(output, group)
            case SendHeartbeat():
                self._spawn(group, self._send_heartbeat)
            case SendStatuses():
                self._spawn(group, partial(self._send_statuses, output))
            case SessionOpened():
                if self._connection is not None:
                    self._connection.is_accepted = True
                self._spawn(group, self._receive_assignments)
                log.info("session.opened", manager=output.peer.addr, session=output.session_id)
                self._on_event(output)
            case SessionLost():
                if self._connection is not None:
                    self._connection.is_accepted = False
                self._disconnect(group, keep_channel=output.keeps_connection)
                log.warning(
                    "session.lost",
                    manager=output.peer and output.peer.addr,
                    reason=output.reason,
                    retry_within=round(output.retry_within, 2),
                )
                self._on_event(output)
            case TaskAssigned(task=Task(id=task_id)) | TaskRemoved(task_id=task_id):
                self.changed_tasks.add(task_id)
                self._on_event(output)
            case InputRejected():
                log.debug("session.input.rejected", reason=output.reason)
            case _:
                self._on_event(output)

    def _connect(self, output: Connect, group: asyncio.TaskGroup) -> None:
        if self._connection is not None:
            self._connection = replace(self._connection, epoch=output.epoch, tasks=set())
        else:
            try:
                channel = self._dialer.channel(output.peer.addr, server_name=MANAGER_NAME)
            except SwarmError as error:
                self._inputs.put_nowait(partial(self._core.on_lost, output.epoch, str(error)))
                return
            self._connection = _Connection(epoch=output.epoch, peer=output.peer, channel=channel)
        self._spawn(group, self._receive_session)
        self._spawn(group, self._watch_registration)

    def _disconnect(self, group: asyncio.TaskGroup, *, keep_channel: bool) -> None:
        connection = self._connection
        if connection is None:
            return
        for task in connection.tasks:
            task.cancel()
        if not keep_channel:
            self._connection = None
            group.create_task(connection.channel.close())

    def _spawn(self, group: asyncio.TaskGroup, call: _Call) -> None:
        connection = self._connection
        if connection is not None:
            task = group.create_task(self._guard(connection, call))
            connection.tasks.add(task)
            task.add_done_callback(connection.tasks.discard)

    async def _guard(self, connection: _Connection, call: _Call) -> None:
        """Make a gRPC call, and end the session if it fails."""
        manager = connection.peer.addr
        retry_after: float | None = None
        denial: Denial | None = None
        is_cut_off = False
        was_accepted = True
        alternative: Peer | None = None
        try:
            await call(connection)
        except grpc.aio.AioRpcError as error:
            trailers = tuple(error.trailing_metadata() or ())
            denial = wire.denial_untrusted(trailers, error.details() or "", self._core.node_id)
            if denial is Denial.CLONE:
                self._inputs.put_nowait(partial(self._core.on_clone, connection.epoch))
            retry_after = wire.retry_after_untrusted(trailers)
            reason = f"manager {manager}: {explain(error, 'it')}"
            if error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
                dial_error = self._dialer.last_error(manager)
                reason = str(dial_error or reason)
                is_cut_off = dial_error is not None and dial_error.fault in _CUT_OFF
                was_accepted = dial_error is None or dial_error.was_accepted
        except SilentManagerError as error:
            reason, alternative = str(error), error.alternative
            if alternative is not None:
                log.info("heartbeat.overtaken", manager=manager, through=alternative.addr)
        except WireError as error:
            reason = str(error)
        else:
            return
        self._inputs.put_nowait(
            lambda now: self._core.on_lost(
                connection.epoch,
                reason,
                now,
                retry_after,
                is_cut_off=is_cut_off,
                was_accepted=was_accepted,
                denial=denial,
            )
        )
        if alternative is not None:
            self.suggest(alternative)

    # -- calls of a connection ---------------------------------------------------------------

    async def _receive_session(self, connection: _Connection) -> None:
        self._description = self._describe()
        self._reported_problem = self._problem()
        request = dispatcher_pb2.SessionRequest(
            session_id=self.session_id, problem=self._reported_problem, lease=self._lease
        )
        request.description.MergeFromString(codec.dumps(self._description))
        if contact := self._keeper():
            codec.fill(request.keeper, contact)
        if math.isfinite(silence := self._silence()):
            request.silence.FromTimedelta(timedelta(seconds=silence))
        stub = dispatcher_pb2_grpc.DispatcherStub(connection.channel)
        async for message in stub.Session(request):
            update = wire.session_untrusted(message)
            self._inputs.put_nowait(partial(self._core.on_session, connection.epoch, update))
        raise WireError("the manager ended the session")

    async def _receive_assignments(self, connection: _Connection) -> None:
        request = dispatcher_pb2.AssignmentsRequest(session_id=self.session_id)
        stub = dispatcher_pb2_grpc.DispatcherStub(connection.channel)
        async for message in stub.Assignments(request):
            update = wire.assignments_untrusted(message)
            self._inputs.put_nowait(partial(self._core.on_assignments, connection.epoch, update))
        raise WireError("the manager closed the assignments stream")

    async def _watch_registration(self, connection: _Connection) -> None:
        """Send heartbeats while a registration is unanswered.

        They keep the previous session alive, and reveal a manager that hangs.
        """
        await asyncio.sleep(PROBE_PERIODS * self.heartbeat_period)
        while self.phase is SessionPhase.REGISTERING:
            with contextlib.suppress(grpc.aio.AioRpcError):  # the registration reports failures
                await first_of(self._exchange_heartbeat(connection), self.active())
            await asyncio.sleep(self.heartbeat_period)

    async def _send_heartbeat(self, connection: _Connection) -> None:
        await self._exchange_heartbeat(connection)
        # The registration may have reported a brief problem whose end triggered no update.
        self.update_description()

    async def _exchange_heartbeat(self, connection: _Connection) -> None:
        now = asyncio.get_running_loop().time
        sent_at = now()
        period = await send_heartbeat(
            connection.channel,
            self.session_id,
            manager=connection.peer,
            others=self._core.other_managers(),
            dialer=self._dialer,
            ask_after=self._core.asking_delay(sent_at),
            period=self.heartbeat_period,
            watches_host=connection.is_accepted,  # the dialer reports a connection that fails
        )
        seconds = now() - sent_at
        self._inputs.put_nowait(lambda _: self._core.on_answer(seconds))
        self._inputs.put_nowait(
            lambda _: self._core.on_heartbeat(connection.epoch, period, sent_at)
        )

    async def _send_statuses(self, output: SendStatuses, connection: _Connection) -> None:
        request = dispatcher_pb2.UpdateTaskStatusRequest(session_id=self.session_id)
        for task_id, status in output.statuses:
            update = request.updates.add(task_id=task_id)
            update.status.MergeFromString(codec.dumps(status))
        stub = dispatcher_pb2_grpc.DispatcherStub(connection.channel)
        try:
            await stub.UpdateTaskStatus(request, timeout=STATUS_TIMEOUT)
        except grpc.aio.AioRpcError as error:
            # If the manager no longer knows this node, the heartbeat fails too.
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise
        self._inputs.put_nowait(lambda _: self._core.on_reported(connection.epoch))
