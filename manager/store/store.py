"""The cluster's object store, which reads from memory and writes through the replicated log."""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count
from typing import Any, Generic, TypeVar

from manager.replication import ReplicatedLog
from manager.store.limits import check_size
from manager.store.log_format import (
    BATCH_OBJECTS,
    BATCH_TRANSACTIONS,
    MAX_BATCH_BYTES,
    MAX_ID_BYTES,
    encode_entry,
)
from manager.store.machine import RepeatedError, StoreMachine
from manager.store.tables import StoreObject, TableId
from manager.store.transaction import Transaction, TransactionBatch, View
from manager.store.watch import Commit, CommitHistory, Topic, Watch
from swarm.errors import (
    ExhaustedError,
    InvalidArgumentError,
    InvariantError,
    SwarmError,
    UnavailableError,
)
from swarm.model import Version
from swarm.progress import Progress

T = TypeVar("T")

MAX_WAITING = 65536
"""Maximum number of queued writes. Further writes are rejected."""
MAX_REBUILDS = 3
"""Maximum number of retries for a transaction that is rejected when it is applied.

This happens after a leader change.
"""


@dataclass(slots=True, kw_only=True)
class _Write(Generic[T]):
    """A pending call to :meth:`Store.transact`."""

    build: Callable[[Transaction], T]
    request_id: str
    digest: bytes
    done: asyncio.Future[T]
    result: T | None = None
    error: Exception | None = None
    position: int | None = None
    """Index of the write's transaction in the log entry, or None if it changes nothing."""
    rebuilds: int = 0
    after_barrier: bool = False
    """Whether a read barrier has ensured that the write is built on up-to-date state."""

    def finish(self, error: Exception | None) -> None:
        """Resolve the write's future with ``error``, or with its result if there is no error."""
        if self.done.done():
            return
        if error is None:
            self.done.set_result(self.result)  # type: ignore[arg-type]  # set if there is no error
        else:
            self.done.set_exception(error)
            self.done.exception()  # Avoid asyncio's warning if the caller was cancelled.


class Store:
    """Holds the cluster's objects in memory, as the state machine of the replicated log.

    Build functions run synchronously, one after another. Each sees the changes of the earlier ones
    in the same batch; nobody else sees them before they are committed. A build function may run
    several times, so it must only change its transaction.
    """

    def __init__(self, *, clock_ns: Callable[[], int]) -> None:
        self.progress = Progress()
        """The progress of the loops that work on this store, including its own."""
        self._clock_ns = clock_ns
        self._machine = StoreMachine()
        self._history = CommitHistory()
        self._queue: deque[_Write[Any]] = deque()
        self._requests: dict[tuple[str, bytes], _Write[Any]] = {}
        """The pending writes that have a request ID, keyed by that ID and their digest."""
        self._arrived = asyncio.Event()
        self._stopped = False
        self._id_prefix = secrets.token_bytes(8)
        """A random prefix that makes transaction IDs unique across managers and restarts."""
        self._id_numbers = count(1)
        self._generation = 0
        """A counter that is incremented whenever the committed state changes."""

    @property
    def view(self) -> View:
        """A read-only view of the committed state that this manager has applied."""
        return View(self._machine.state)

    @property
    def index(self) -> int:
        """Index of the last log entry that this manager applied."""
        return self._machine.index

    @property
    def object_count(self) -> int:
        """Roughly how many objects are in memory, including the old versions in the history."""
        return sum(map(len, self._machine.state.tables.values())) + self._history.changes

    def watch(self, *topics: Topic, since: int | None = None) -> Watch:
        """Return the stream of commits from now on, or after version ``since``.

        With ``topics``, it has only the commits that change one of these tables or objects.

        Raises:
            StaleError: the commits after ``since`` are no longer kept; read the view again.
        """
        history = self._history
        position = history.end if since is None else history.position_after(since)
        return Watch(history, position, topics)

    def history(self) -> Watch:
        """Return a stream of commits that starts with the oldest one in the history."""
        return Watch(self._history, self._history.start)

    def find_version(self, table: TableId, item_id: str, index: int) -> StoreObject | None:
        """Return version ``index`` of an object, if it is current or was replaced recently."""
        item: StoreObject | None = self._machine.state.tables[table].get(item_id)
        if item is not None and item.meta.version.index == index:
            return item
        return self._history.find_replaced(table, item_id, index)

    def find_repeated(self, request_id: str) -> RepeatedError | None:
        """Return the error that a retry of a request would get, or None if it is not remembered."""
        return self._machine.find_repeated(request_id)

    async def transact(
        self, build: Callable[[Transaction], T], *, request_id: str = "", digest: bytes = b""
    ) -> T:
        """Run ``build`` in a transaction, commit the changes, and return its result.

        Objects in the result have a provisional version; the view has the real one. If the caller
        is cancelled or gets QuorumLostError, the transaction may still be committed. It is safe to
        repeat it with the same ``request_id``.

        Args:
            build: a function that reads and writes through the transaction. It may run several
                times.
            request_id: an idempotency key of at most MAX_ID_BYTES bytes, shared by all attempts at
                one request.
            digest: a hash of the request's content. A later request with the same ID finds it in
                the receipt of its RepeatedError, together with the transaction's ``answer``.

        Raises:
            RepeatedError: the request was already carried out.
            ExhaustedError: too many writes are waiting, or the state would be too large.
            TooLargeError: the transaction is too large.
            UnavailableError: :meth:`run` has stopped.
            Exception: whatever ``build`` raises, conflicts that appear only when the transaction is
                applied, and the errors of :meth:`manager.replication.ReplicatedLog.propose`.
        """
        if self._stopped:
            raise UnavailableError("this manager is not accepting writes")
        if len(self._queue) >= MAX_WAITING:
            raise ExhaustedError(f"{MAX_WAITING} writes are already waiting; try again later")
        if len(request_id.encode()) > MAX_ID_BYTES:
            raise InvalidArgumentError(f"a request id may have at most {MAX_ID_BYTES} bytes")
        key = request_id, digest
        write: _Write[T] | None = self._requests.get(key)
        if write is None:
            done: asyncio.Future[T] = asyncio.get_running_loop().create_future()
            write = _Write(build=build, request_id=request_id, digest=digest, done=done)
            self._queue.append(write)
            self._arrived.set()
            if not request_id:
                with self.progress.waiting():
                    return await done
            self._requests[key] = write
            done.add_done_callback(lambda _: self._requests.pop(key, None))
        with self.progress.waiting():
            # Others may wait for the same request, so it must outlast this caller. On Python
            # 3.14, asyncio.shield would report its failure as an unhandled error.
            await asyncio.wait((write.done,))
        return write.done.result()

    async def run(self, log: ReplicatedLog) -> None:
        """Commit queued writes to the log until cancelled.

        Writes that arrive while one entry is being committed are batched into the next.

        A write that fails or changes nothing is not logged, so its result only depends on the state
        that it has read. On a leader that was replaced without knowing it, this state is old. Such
        a write is therefore built again after a read barrier before its caller gets the result.
        """
        self._stopped = False
        writes: list[_Write[Any]] = []
        try:
            while True:
                with self.progress.waiting():
                    await self._arrived.wait()
                await log.settled()
                batch = TransactionBatch(version=Version(index=self._machine.index + 1))
                writes = self._build(batch)
                if batch.transactions:
                    await self._commit(log, batch, writes)
                else:
                    await self._confirm(log, writes)
                if not self._queue:
                    self._arrived.clear()
        finally:
            self._stopped = True
            for write in (*writes, *self._queue):
                write.finish(UnavailableError("this manager stopped accepting writes"))
            self._queue.clear()

    def _build(self, batch: TransactionBatch) -> list[_Write[Any]]:
        """Build a batch of transactions from queued writes, and return those writes.

        Their changes are undone afterwards, so that they stay invisible until they are committed.
        """
        writes = []
        size = 0
        try:
            while (
                self._queue
                and size < MAX_BATCH_BYTES
                and len(batch.transactions) < BATCH_TRANSACTIONS
                and len(batch.written) < BATCH_OBJECTS
            ):
                write = self._queue.popleft()
                if not write.done.done():
                    writes.append(write)
                    size += self._build_one(write, batch)
        finally:
            batch.undo.undo()
        return writes

    def _build_one(self, write: _Write[Any], batch: TransactionBatch) -> int:
        """Run one write's build function, and return the size of its transaction in bytes."""
        write.position = write.result = None
        write.error = self._machine.find_repeated(write.request_id)
        if write.error is None:
            transaction = Transaction(self._machine.state, batch, self._clock_ns())
            try:
                write.result = write.build(transaction)
                transaction_id = self._id_prefix + next(self._id_numbers).to_bytes(8, "big")
                message = transaction.close(transaction_id, write.request_id, write.digest)
                machine = self._machine
                batch.growth += check_size(message, machine.size + batch.growth, machine.size_of)
            except Exception as error:  # noqa: BLE001  # the caller gets it
                transaction.abandon()
                write.error = error
            else:
                if not transaction.empty:
                    write.position = len(batch.transactions)
                    batch.transactions.append(message)
                    return message.ByteSize()
        if write.after_barrier and not batch.transactions:
            write.finish(write.error)  # The write has read only committed state.
        return 0

    async def _commit(
        self, log: ReplicatedLog, batch: TransactionBatch, writes: list[_Write[Any]]
    ) -> None:
        """Propose a batch and finish its writes, or queue them again."""
        generation = self._generation
        try:
            errors: tuple[SwarmError | None, ...] = await log.propose(
                encode_entry(batch.transactions, batch.format)
            )
        except SwarmError as error:
            for write in writes:
                write.finish(error)
            return
        if len(errors) != len(batch.transactions):
            raise InvariantError(f"{len(batch.transactions)} transactions, {len(errors)} results")
        # If no other entry came in between, the batch was built on the latest state.
        latest = not any(errors) and self._generation == generation + 1
        again = []
        for write in writes:
            if write.position is None:
                if latest:
                    write.finish(write.error)
                else:
                    again.append(write)
            elif errors[write.position] is not None and write.rebuilds < MAX_REBUILDS:
                write.rebuilds += 1
                again.append(write)
            else:
                write.finish(errors[write.position])
        self._queue.extendleft(reversed(again))

    async def _confirm(self, log: ReplicatedLog, writes: list[_Write[Any]]) -> None:
        """Wait for a read barrier, then requeue no-op writes, which may have read stale data."""
        waiting = [write for write in writes if not write.done.done()]
        if not waiting:
            return
        try:
            await log.read_barrier()
        except SwarmError as error:
            for write in waiting:
                write.finish(error)
            return
        for write in waiting:
            write.after_barrier = True
        self._queue.extendleft(reversed(waiting))

    # The state machine ----------------------------------------------------------------------------

    def apply(self, index: int, data: bytes) -> tuple[SwarmError | None, ...]:
        """Apply a log entry, and return each transaction's error, or None if it succeeded.

        Raises:
            WireError: the entry is malformed; nothing was applied.
        """
        result = self._machine.apply(index, data)
        self._generation += 1
        if result.changes:
            self._history.record(
                Commit(index=index, changes=result.changes, time=result.time, size=len(data))
            )
        return result.errors

    def snapshot(self) -> bytes:
        """Encode the complete state. All managers produce the same bytes at the same index."""
        return self.capture()()

    def capture(self) -> Callable[[], bytes]:
        """Capture the current state and return a function that encodes it.

        The function may run in another thread, even after later changes.
        """
        return self._machine.capture()

    def restore(self, index: int, data: bytes) -> None:
        """Replace the state with a snapshot. Every watch gets StaleError.

        Raises:
            WireError: not a snapshot; nothing has changed.
        """
        self._machine = StoreMachine.from_snapshot(index, data)
        self._generation += 1
        self._history.reset(index)
