"""Runs a Raft member by connecting the core to the disk, the network, a clock and callers."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, TypeVar

import structlog

from manager.raft.config import MAX_INDEX, RaftNodeConfig
from manager.raft.core import RaftCore
from manager.raft.errors import ConfChangeRejectedError, ConfChangeRejection, StateLostError
from manager.raft.events import (
    LogTruncated,
    MessageRejected,
    RaftEvent,
    RaftRejectReason,
    RaftRole,
    RoleChanged,
    StateLost,
    StateOutdated,
    TransferAborted,
)
from manager.raft.membership import ConfChange, ConfChangeType
from manager.raft.messages import EntryKind, RaftEntry, RaftMessage
from manager.raft.patience import MAX_DELAY, Patience
from manager.raft.ready import Ready, WriteBatch
from manager.raft.storage import RaftStorage
from manager.raft.transport import RaftTransport
from manager.replication import (
    DroppedError,
    LogStatus,
    QuorumLostError,
    RemovedError,
    StateMachine,
    first_exception,
)
from swarm.errors import InvariantError, SwarmError, UnavailableError
from swarm.util.threads import finish

T = TypeVar("T")

log = structlog.get_logger("manager.raft")

REMOVED_TICKS = 3
"""Ticks that a removed member keeps running, to send its last messages and responses."""

DELAY_REPORT_SECONDS = 60.0

_NORMAL_REJECTIONS = frozenset(
    {
        RaftRejectReason.STALE_REPLY,
        RaftRejectReason.UNEXPECTED,
        RaftRejectReason.OLDER_TERM,
        RaftRejectReason.LOG_GAP,
        RaftRejectReason.LEASE,
        RaftRejectReason.VOTED,
        RaftRejectReason.BEHIND,
    }
)
"""Rejection reasons that also occur in a healthy group, and are logged only at debug level."""


NO_LEADER = (
    "The swarm does not have a leader. It's possible that too few managers are online. "
    "Make sure more than half of the managers are online."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftStatus(LogStatus):
    """A Raft member's view of its own role and of the group.

    On the leader, ``active`` contains itself and the members that answer and whose disks keep
    up. On the others, it is empty.
    """

    role: RaftRole
    settled: bool
    """False while this member is a new leader that has yet to apply entries from earlier terms."""
    outage: str = NO_LEADER

    @property
    def is_sole_writer(self) -> bool:
        return self.role is RaftRole.LEADER and self.settled and self.members.keys() == {self.id}


class RaftNode:
    """A running Raft member. Its other methods work only while :meth:`run` is running."""

    def __init__(
        self,
        *,
        config: RaftNodeConfig,
        storage: RaftStorage,
        machine: StateMachine,
        transport: RaftTransport,
        rng: random.Random,
        snapshot_entries: Callable[[], int] | None = None,
        create_core: type[RaftCore] = RaftCore,
    ) -> None:
        """Create a Raft member that is not running yet.

        ``snapshot_entries`` overrides ``config.snapshot_entries`` with a value that may change.
        """
        self._snapshot_entries = snapshot_entries or (lambda: config.snapshot_entries)
        self._create_core = create_core
        self._config = config
        self._storage = storage
        self._machine = machine
        self._transport = transport
        self._rng = rng
        self._core: RaftCore | None = None
        self._stopped: BaseException | None = None
        self._disk: ThreadPoolExecutor | None = None
        self._batches: asyncio.Queue[WriteBatch] = asyncio.Queue(1)
        self._writing_since: float | None = None
        self._wake = asyncio.Event()
        """An event that is set when the Raft core may have pending work."""
        self._progressed = asyncio.Event()
        """An event that is briefly set after each processing round, to wake waiting callers."""
        self._replay_to = 0
        """The commit index at startup, up to which the log must be replayed."""
        self._proposals: dict[int, tuple[int, asyncio.Future[Any]]] = {}
        """Maps the index of each pending proposal to its term and its caller's future."""
        self._reads: dict[int, asyncio.Future[int]] = {}
        """Maps the ID (context) of each pending read to its caller's future."""
        self._applied_bytes = 0
        """Size of the entries applied since the last snapshot."""
        self._snapshot_due = asyncio.Event()
        self._aborted_transfers = 0
        self._longest_delay = 0.0, MAX_DELAY
        """The time and the duration of the last tick delay that was logged."""
        self._rejections: Counter[RaftRejectReason] = Counter()
        self._callbacks: dict[Callable[[RaftStatus], None], None] = {}
        self._reported: RaftStatus | None = None

    # Running ------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Load the stored state and take part in the Raft group until cancelled.

        Raises:
            StorageError: the disk failed, or its data is damaged.
            RemovedError: this manager was removed from the group.
            StateLostError: the disk is an old copy.
            InvariantError: a bug; the process should end.
        """
        with ThreadPoolExecutor(1, thread_name_prefix="raft-disk") as disk:
            self._disk = disk
            try:
                await self._take_part(disk)
            finally:
                # A cancelled write still runs on the thread; close the files after it.
                await finish(disk.submit(self._storage.close))

    async def _take_part(self, disk: ThreadPoolExecutor) -> None:
        loop = asyncio.get_running_loop()
        try:
            stored = await loop.run_in_executor(disk, self._storage.load)
            core = self._core = self._create_core(self._config, stored, self._rng)
            self._replay_to = core.log.commit
            self._transport.update_members(core.log.membership.members)
            self._run_round(core)
            if core.is_only_voter:
                core.campaign()
            self._wake.set()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._drive(core))
                tasks.create_task(self._write(core, disk))
                tasks.create_task(self._tick(core))
                tasks.create_task(self._compact(core))
                tasks.create_task(
                    self._transport.run(
                        partial(self._deliver, core),
                        core.report_unreachable,
                        core.report_disconnected,
                    )
                )
        except BaseExceptionGroup as group:
            self._stopped = first_exception(group)
            raise self._stopped from group
        except BaseException as cause:
            self._stopped = cause
            raise
        finally:
            self._release_callers()

    @property
    def failure(self) -> Exception | None:
        """The error with which ``run`` has ended, if any."""
        return self._stopped if isinstance(self._stopped, Exception) else None

    def _release_callers(self) -> None:
        """Fail all pending proposals and reads after the node has stopped."""
        self._fail_proposals(_outcome_unknown)
        for read in self._reads.values():
            _resolve(read, error=QuorumLostError("The manager stopped before the read."))
        self._wake_waiting()

    async def ready(self) -> None:
        """Wait until this member has replayed the entries that were committed at startup.

        A sole voter also waits until it leads and has applied the first entry of its term.

        Raises:
            UnavailableError: the node stopped.
        """
        while self._stopped is None and not self._is_ready():
            await self._progressed.wait()
        self._running()

    def _is_ready(self) -> bool:
        core = self._core
        if core is None or core.log.applied < self._replay_to:
            return False
        return not core.is_only_voter or (core.leader is not None and _settled(core))

    async def stop_gracefully(self) -> None:
        """Transfer leadership if this member has it. After that, ``run`` may be cancelled."""
        core = self._core
        if core is None or self._stopped or core.leader is None or core.is_only_voter:
            return
        with contextlib.suppress(SwarmError):
            await self.transfer_leadership()

    async def _drive(self, core: RaftCore) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if self._run_round(core):
                # There may be more to apply; let other tasks run in between.
                self._wake.set()
                await asyncio.sleep(0)

    async def _write(self, core: RaftCore, disk: ThreadPoolExecutor) -> None:
        loop = asyncio.get_running_loop()
        while True:
            batch = await self._batches.get()
            self._writing_since = loop.time()
            await loop.run_in_executor(disk, self._storage.save, batch)
            self._writing_since = None
            core.advance()
            self._wake.set()

    async def _tick(self, core: RaftCore) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time()
        remaining = REMOVED_TICKS
        patience = Patience()
        while True:
            due += self._config.tick_seconds
            delay = due - loop.time()
            if delay < 0:
                # The process or the machine was suspended. Do not catch up on missed ticks: the
                # leader's messages could not arrive between them, so they would end in an election.
                due = loop.time()
            before = time.process_time()
            await asyncio.sleep(max(delay, 0))
            now = loop.time()
            self._report_delay(now, now - due, time.process_time() - before)
            extra_seconds = patience.after_tick(now, now - due)
            if core.leader is not None and core.log.membership.members.keys() == {core.id}:
                await self._progressed.wait()  # a single manager needs no ticks
                due = loop.time()
                continue
            tick = self._config.tick_seconds
            core.tick(int(extra_seconds / tick), skipped=int((now - due) / tick))
            if _is_stalled_follower(core):  # the callers can retry at the new leader
                self._fail_proposals(_outcome_unknown, first=core.log.saved + 1)
            self._wake.set()
            if core.removed:
                remaining -= 1
            if remaining == 0:
                raise RemovedError("This manager was removed from the group of managers.")

    def _report_delay(self, now: float, seconds: float, busy: float) -> None:
        """Warn about a late Raft tick, at most once a minute unless the delay grows.

        ``busy`` is the CPU time that this process has used since the last tick. If it is much less
        than the delay, other programs had the CPU.
        """
        reported, longest = self._longest_delay
        if now - reported > DELAY_REPORT_SECONDS:
            longest = MAX_DELAY
        if seconds > longest:
            self._longest_delay = now, seconds
            log.warning("raft.late", seconds=round(seconds, 3), busy=round(min(busy, seconds), 3))

    def _deliver(self, core: RaftCore, message: RaftMessage) -> None:
        core.step(message)
        self._wake.set()

    # One round ----------------------------------------------------------------------------------

    def _run_round(self, core: RaftCore) -> bool:
        """Process the core's pending work. Return True if more may be left to apply."""
        ready = core.ready()
        if ready.batch is not None:
            self._batches.put_nowait(ready.batch)
        if ready.messages:
            self._transport.send(ready.messages)
        if ready.restore is not None:
            self._machine.restore(ready.restore.index, ready.restore.data)
            self._applied_bytes = 0
            self._fail_proposals(_outcome_unknown, last=ready.restore.index)
        for entry in ready.committed:
            self._apply(entry)
        self._answer_reads(ready)
        for event in ready.events:
            self._handle_event(core, event)
        if self._is_snapshot_due(core):
            self._snapshot_due.set()
        self._report_status()
        self._wake_waiting()
        return bool(ready.committed or ready.restore)

    def _apply(self, entry: RaftEntry) -> None:
        result: Any = None
        error: SwarmError | None = None
        if entry.kind is EntryKind.COMMAND:
            try:
                result = self._machine.apply(entry.index, entry.data)
            except InvariantError:
                raise
            except SwarmError as raised:
                error = raised
        self._applied_bytes += entry.size
        term, caller = self._proposals.pop(entry.index, (0, None))
        if caller is not None:
            failure = error if term == entry.term else _dropped()
            _resolve(caller, result, failure)

    def _answer_reads(self, ready: Ready) -> None:
        for read in ready.reads:
            caller = self._reads.pop(read.context, None)
            if caller is None:
                continue
            if read.index is None:
                _resolve(
                    caller,
                    error=QuorumLostError("No majority of managers confirmed the read; try again."),
                )
            else:
                _resolve(caller, read.index)

    def _handle_event(self, core: RaftCore, event: RaftEvent) -> None:
        self._log_event(event)
        if isinstance(event, LogTruncated):
            self._fail_proposals(_dropped, first=event.index)
        elif isinstance(event, RoleChanged) and event.role is not RaftRole.LEADER:
            self._fail_proposals(_outcome_unknown, first=core.log.commit + 1)
        elif isinstance(event, TransferAborted):
            self._aborted_transfers += 1
        elif isinstance(event, StateLost):
            raise _old_copy(
                f"it once confirmed entry {event.confirmed}, but its log ends at {event.last_index}"
            )
        elif isinstance(event, StateOutdated):
            raise _old_copy(
                f"its start count is {event.incarnation}, but other managers have seen {event.seen}"
            )

    def _log_event(self, event: RaftEvent) -> None:
        fields = asdict(event)
        for key, value in fields.items():
            if isinstance(value, RaftRole | RaftRejectReason):
                fields[key] = value.value
        # RoleChanged is logged as "role.changed", and so on.
        name = re.sub(r"\B([A-Z])", r".\1", type(event).__name__).lower()
        if not isinstance(event, MessageRejected):
            log.info(name, **fields)
            return
        self._rejections[event.reason] += 1
        count = self._rejections[event.reason]
        # Warn about the 1st, 10th and 100th occurrence, and so on.
        warn = event.reason not in _NORMAL_REJECTIONS and str(count).strip("0") == "1"
        fields["sender"] = f"{event.sender:x}"
        report = log.warning if warn else log.debug
        report(name, **fields, count=count)

    def _is_snapshot_due(self, core: RaftCore) -> bool:
        """Return whether enough entries have been applied to justify a new snapshot.

        The aim is that replaying the log at startup takes little longer than loading a snapshot.
        """
        size = max(self._config.snapshot_bytes, len(core.log.snapshot.data))
        entries = core.log.applied - core.log.snapshot.index
        return entries >= self._snapshot_entries() or self._applied_bytes >= size

    async def _compact(self, core: RaftCore) -> None:
        """Compact the log whenever a snapshot is due, encoding the snapshot in another thread."""
        loop = asyncio.get_running_loop()
        while True:
            await self._snapshot_due.wait()
            index = core.log.applied
            encode = self._machine.capture()
            self._applied_bytes = 0
            core.compact(index, await loop.run_in_executor(None, encode))
            self._snapshot_due.clear()
            self._wake.set()

    def _report_status(self) -> None:
        status = self.status
        if status == self._reported:
            return
        if self._reported is None or self._reported.members != status.members:
            self._transport.update_members(status.members)
        self._reported = status
        for callback in tuple(self._callbacks):
            callback(status)

    # Calls --------------------------------------------------------------------------------------

    async def propose(self, data: bytes) -> Any:
        """Replicate a command and return the result of applying it.

        See :meth:`manager.replication.ReplicatedLog.propose`.

        Raises:
            InvalidArgumentError: the command is too large.
        """
        index, term = self._running().propose(data)
        return await self._applied(index, term)

    async def read_barrier(self) -> int:
        """Wait until all previously committed entries are applied, and return the read index."""
        core = self._running()
        context = core.request_read()
        self._wake.set()
        caller = self._reads[context] = asyncio.get_running_loop().create_future()
        try:
            index = int(await caller)
        finally:
            self._reads.pop(context, None)
        while core.log.applied < index:
            if _is_stalled_follower(core):
                raise DroppedError("This manager's disk is stalled; use another manager.")
            await self._next_round()
        return index

    async def settled(self) -> None:
        """If this member leads, wait until it has applied all entries from earlier terms."""
        while (core := self._core) is not None and self._stopped is None and not _settled(core):
            await self._progressed.wait()

    async def add_member(self, *, raft_id: int, node_id: str, addr: str) -> None:
        """Add a learner, which receives the log but has no vote yet.

        Raises:
            ConfChangeRejectedError: the change is invalid or currently unsafe. The other membership
                changes also raise this.
            NotLeaderError, QuorumLostError, DroppedError: as for ``propose``.
        """
        await self._change_membership(
            ConfChange(kind=ConfChangeType.ADD_LEARNER, raft_id=raft_id, node_id=node_id, addr=addr)
        )

    async def promote(self, raft_id: int) -> None:
        """Promote a learner to a voter once it has caught up. The caller must set a timeout."""
        temporary = {
            ConfChangeRejection.NOT_CAUGHT_UP,
            ConfChangeRejection.PENDING,
            ConfChangeRejection.TERM_NOT_STARTED,
        }
        while True:
            try:
                return await self._change_membership(
                    ConfChange(kind=ConfChangeType.PROMOTE, raft_id=raft_id)
                )
            except ConfChangeRejectedError as error:
                if error.reason not in temporary:
                    raise
            await self._next_round()

    async def update_member(self, *, raft_id: int, addr: str) -> None:
        """Change a member's address."""
        await self._change_membership(
            ConfChange(kind=ConfChangeType.UPDATE, raft_id=raft_id, addr=addr)
        )

    async def remove(self, raft_id: int) -> None:
        """Remove a member. Its Raft ID can never be used again.

        It first waits until each voter has either stored the latest change or turned out to be
        inactive, so that the check of the remaining quorum rests on fresh evidence.
        """
        core = self._running()
        index = core.log.commit
        while core.leader is not None and core.leader.is_awaiting(index):
            await self._next_round()
        await self._change_membership(ConfChange(kind=ConfChangeType.REMOVE, raft_id=raft_id))

    async def transfer_leadership(self, to: int | None = None) -> int:
        """Transfer leadership, and return the ID of the new leader.

        Args:
            to: the Raft ID of a voter. The default is the one with the most complete log.

        Raises:
            NotLeaderError: this member is not the leader.
            ConfChangeRejectedError: there is no such voter, or another transfer is in progress.
            QuorumLostError: the other member did not become leader in time.
        """
        core = self._running()
        core.transfer_leadership(to)
        self._wake.set()
        aborted = self._aborted_transfers
        deadline = core.ticks + 3 * self._config.election_ticks + 2 * core.writes.two_writes
        while core.leader_id in {core.id, None}:
            if self._aborted_transfers != aborted or core.ticks > deadline:
                raise QuorumLostError("The other manager did not take over in time; try again.")
            await self._next_round()
        return core.leader_id

    async def lock(self, old: bytes | None, new: bytes | None) -> None:
        """Change the unlock key. See :meth:`manager.replication.Log.lock`."""
        await self.between_writes(partial(self._storage.lock, old, new))

    async def between_writes(self, call: Callable[[], T]) -> T:
        """Run a blocking function on the disk thread, between two write batches.

        This lets the storage's owner change it while the node runs, for example its data key.
        """
        self._running()
        return await asyncio.get_running_loop().run_in_executor(self._disk, call)

    @property
    def status(self) -> RaftStatus:
        """This member's current role, term, leader and membership."""
        core = self._running()
        active = core.leader.active_members() if core.leader else ()
        return RaftStatus(
            id=core.id,
            term=core.term,
            role=core.role,
            leader_id=core.leader_id,
            settled=_settled(core),
            members=core.log.membership.members,
            active=frozenset(active),
        )

    @property
    def write_seconds(self) -> float:
        """The age of the current write, or 0. Another thread's event loop may read this too."""
        since = self._writing_since
        return 0.0 if since is None else asyncio.get_running_loop().time() - since

    def on_status(self, callback: Callable[[RaftStatus], None]) -> Callable[[], None]:
        """Register a callback for status changes, and return a function that unregisters it."""
        self._callbacks[callback] = None

        def unsubscribe() -> None:
            self._callbacks.pop(callback, None)

        return unsubscribe

    # Waiting ------------------------------------------------------------------------------------

    def _running(self) -> RaftCore:
        if self._core is None or self._stopped is not None:
            raise UnavailableError("Raft is not running.") from self._stopped
        return self._core

    async def _change_membership(self, change: ConfChange) -> None:
        index, term = self._running().change_membership(change)
        await self._applied(index, term)

    async def _applied(self, index: int, term: int) -> Any:
        """Wait until a proposed entry is applied, and return its result."""
        self._wake.set()
        caller = asyncio.get_running_loop().create_future()
        self._proposals[index] = term, caller
        return await caller

    def _fail_proposals(
        self, error: Callable[[], SwarmError], *, first: int = 1, last: int = MAX_INDEX
    ) -> None:
        for index in list(self._proposals):
            if first <= index <= last:
                _, caller = self._proposals.pop(index)
                _resolve(caller, error=error())

    async def _next_round(self) -> None:
        """Wait for the next processing round, which follows the next tick at the latest."""
        self._running()
        await self._progressed.wait()
        self._running()

    def _wake_waiting(self) -> None:
        self._progressed.set()
        self._progressed.clear()


def _settled(core: RaftCore) -> bool:
    return core.leader is None or core.log.term_of(core.log.applied) == core.term


def _is_stalled_follower(core: RaftCore) -> bool:
    return core.leader is None and core.writes.is_overdue


def _resolve(
    caller: asyncio.Future[Any], result: Any = None, error: SwarmError | None = None
) -> None:
    if caller.done():
        return  # cancelled
    if error is None:
        caller.set_result(result)
    else:
        caller.set_exception(error)


def _dropped() -> DroppedError:
    return DroppedError("Another leader's entry took this one's place; try again.")


def _outcome_unknown() -> QuorumLostError:
    return QuorumLostError("Leadership was lost; whether the change takes effect is unknown.")


def _old_copy(why: str) -> StateLostError:
    return StateLostError(
        f"This manager's raft state was restored from an old copy ({why}). It is not used, because "
        "it lacks entries that this manager has acknowledged. Remove it and join again."
    )
