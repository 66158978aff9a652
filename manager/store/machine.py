"""The store's deterministic state machine.

The same entries produce the same state, snapshots and errors on every manager.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import Any

from manager.replication import DroppedError
from manager.store.log_format import (
    StoreAction,
    StoreChange,
    StoreOutcome,
    StorePool,
    StorePort,
    StoreReceipt,
    StoreRecord,
    StoreRef,
    StoreRest,
    StoreSnapshot,
    StoreTransaction,
    check_format,
    read_entry,
    read_object,
    unchanged_attributes,
    updated_node,
)
from manager.store.receipts import Receipts
from manager.store.state import StoreState
from manager.store.tables import StoreObject, TableId
from manager.store.undo import UndoLog
from manager.store.watch import Change
from swarm.api import codec
from swarm.errors import (
    ConflictError,
    InvariantError,
    NotFoundError,
    StaleError,
    SwarmError,
    WireError,
)
from swarm.model import Meta, Network, Version

MAX_OUTCOMES = 16384
"""Number of recent transaction outcomes that are kept so that retries are not applied twice."""

MAX_REMEMBERED_IDS = 64
"""Maximum number of created object IDs kept with a transaction's outcome.

Larger transactions keep none, to limit memory use. Their callers derive the IDs from the request.
"""


class RepeatedError(ConflictError):
    """A request with this ID was already applied, so this one had no effect.

    Attributes:
        index: version of the objects that it wrote.
        created: (noun, ID) of the objects that it created, so that a repeated request can return
            them; empty if there were more than ``MAX_REMEMBERED_IDS``.
        receipt: the request's digest and answer, if it had a digest and they are still known.
    """

    def __init__(
        self,
        request_id: str,
        index: int,
        created: tuple[tuple[str, str], ...],
        receipt: StoreReceipt | None = None,
    ) -> None:
        super().__init__(f"request {request_id} was already applied, at version {index}")
        self.index = index
        self.created = created
        self.receipt = receipt


@dataclass(frozen=True, slots=True, kw_only=True)
class EntryResult:
    """The result of applying one log entry to the store."""

    errors: tuple[SwarmError | None, ...]
    """For each transaction, why it was rejected, or None."""
    changes: tuple[Change, ...]
    time: int = 0


@dataclass(slots=True)
class _AppliedEntry:
    """The changes accumulated while a log entry is being applied."""

    index: int
    written: dict[tuple[TableId, str], int] = field(default_factory=dict)
    """Maps each object written so far to the 1-based number of the transaction that wrote it."""
    changes: list[Change] = field(default_factory=list)


class StoreMachine:
    """Applies log entries to the store's state, and keeps the outcomes of recent transactions.

    Attributes:
        state: the objects.
        index: index of the last applied entry, or 0.
        size: bytes of all encoded objects.
    """

    def __init__(self) -> None:
        self.state = StoreState()
        self.index = 0
        self.size = 0
        # Each object's encoding from the log, split into parts that objects can share. Encoding
        # 10,000 tasks again would add 0.35 s to each snapshot, during which the manager sends no
        # heartbeats.
        self._encoded: dict[tuple[int, str], tuple[bytes, ...]] = {}
        self._outcomes: deque[StoreOutcome] = deque()
        self._by_attempt: dict[bytes, StoreOutcome] = {}
        self._by_request: dict[str, StoreOutcome] = {}
        self._receipts = Receipts()

    def size_of(self, table: int, object_id: str) -> int:
        """Return the encoded size of an object in bytes, or 0 if it does not exist."""
        return sum(map(len, self._encoded.get((table, object_id), ())))

    def find_repeated(self, request_id: str) -> RepeatedError | None:
        """Return a RepeatedError if this request was already applied, otherwise None."""
        outcome = self._by_request.get(request_id) if request_id else None
        if outcome is None:
            return None
        created = tuple((reference.table.noun, reference.id) for reference in outcome.created)
        return RepeatedError(request_id, outcome.index, created, self._receipts.get(request_id))

    def apply(self, index: int, data: bytes) -> EntryResult:
        """Apply an entry. Each transaction succeeds or is rejected as a whole.

        Raises:
            WireError: the entry is malformed; nothing was applied.
            InvariantError: the index is not higher than the last one.
        """
        if index <= self.index:
            raise InvariantError(f"entry {index} arrives after entry {self.index}")
        if not self._is_log_closed():  # Otherwise, the next log will use this index again.
            self.index = index
        entry = _AppliedEntry(index)
        log_format, transactions = read_entry(data)
        self.state.format = max(self.state.format, log_format)
        errors = [
            self._apply_transaction(entry, number, transaction)
            for number, transaction in enumerate(transactions, 1)
        ]
        time = max((transaction.time for transaction in transactions), default=0)
        return EntryResult(errors=tuple(errors), changes=tuple(entry.changes), time=time)

    def _is_log_closed(self) -> bool:
        """Return whether the managers are moving to another log."""
        return any(cluster.log_move is not None for cluster in self.state.clusters.all())

    def _apply_transaction(
        self, entry: _AppliedEntry, number: int, transaction: StoreTransaction
    ) -> SwarmError | None:
        outcome = self._by_attempt.get(transaction.id)
        if outcome is not None:
            return StaleError(outcome.rejected) if outcome.rejected else None
        repeated = self.find_repeated(transaction.request_id)
        if repeated is not None:
            return repeated
        if self._is_log_closed():
            # Do not record this outcome, so that all managers take the same state to the next log.
            return DroppedError("The managers are moving to another log; try again.")
        undo = UndoLog()
        start = len(entry.changes)
        try:
            for change in transaction.changes:
                parts = tuple([transaction.parts[position] for position in change.parts])
                entry.changes += self._change(entry, transaction.time, change, parts, undo)
                undo.put(entry.written, (change.table, change.id), number)
        except SwarmError as error:
            undo.undo()
            del entry.changes[start:]
            self._remember(entry.index, transaction, rejected=str(error))
            return error
        if transaction.receipt is not None:
            self._receipts.add(transaction.receipt)
        self._remember(entry.index, transaction)
        return None

    def _change(
        self,
        entry: _AppliedEntry,
        time: int,
        change: StoreChange,
        parts: tuple[bytes, ...],
        undo: UndoLog,
    ) -> Iterator[Change]:
        old: StoreObject | None = self.state.tables[change.table].get(change.id)
        self._check_version(entry, change, old)
        new: StoreObject | None = None
        encoded: tuple[bytes, ...] | None = None
        if change.action is not StoreAction.DELETE:
            encoded = change.object, *parts
            unchanged: dict[str, Any] = {}
            if change.fields:
                before = self._encoded[change.table, change.id]
                encoded = (updated_node(b"".join(before), change),)
                unchanged = unchanged_attributes(old, change)
            created_at = time if old is None else old.meta.created_at
            meta = Meta(
                version=Version(index=entry.index),
                created_at=created_at,
                updated_at=time,
            )
            new = read_object(
                change.table, encoded[0], encoded[1:], meta, self.state.networks.get, unchanged
            )
            if new.id != change.id:
                raise WireError(f"a change of {change.id} carries {new.id}")
        # Nodes embed copies of their networks, so a network update also changes them.
        nodes = self.state.nodes.by_network(change.id) if isinstance(old, Network) else ()
        self.state.change(old, new, time, undo)
        undo.add(setattr, self, "size", self.size)
        self.size += sum(map(len, encoded or ())) - self.size_of(change.table, change.id)
        undo.put(self._encoded, (change.table, change.id), encoded)
        yield Change(kind=change.action, table=change.table, old=old, new=new)
        for node in nodes:
            changed = self.state.nodes.get(node.id)
            yield Change(kind=StoreAction.UPDATE, table=TableId.NODE, old=node, new=changed)

    @staticmethod
    def _check_version(entry: _AppliedEntry, change: StoreChange, old: StoreObject | None) -> None:
        noun = change.table.noun
        if change.action is StoreAction.CREATE:
            if old is not None:
                raise ConflictError(f"{noun} {change.id} already exists")
            return
        if old is None:
            raise NotFoundError(f"{noun} {change.id} not found")
        if change.seen_transaction:
            current = entry.written.get((change.table, change.id)) == change.seen_transaction
        else:
            current = old.meta.version.index == change.seen_index
        if not current:
            raise StaleError(f"update out of sequence: {noun} {change.id} was changed concurrently")

    def _remember(self, index: int, transaction: StoreTransaction, *, rejected: str = "") -> None:
        created = tuple(
            StoreRef(table=change.table, id=change.id)
            for change in transaction.changes
            if change.action is StoreAction.CREATE
        )
        remembered = () if rejected or len(created) > MAX_REMEMBERED_IDS else created
        self._keep_outcome(
            StoreOutcome(
                id=transaction.id,
                request_id=transaction.request_id,
                index=index,
                rejected=rejected,
                created=remembered,
            )
        )

    def _keep_outcome(self, outcome: StoreOutcome) -> None:
        self._outcomes.append(outcome)
        self._by_attempt[outcome.id] = outcome
        if outcome.request_id and not outcome.rejected:
            self._by_request[outcome.request_id] = outcome
        if len(self._outcomes) > MAX_OUTCOMES:
            oldest = self._outcomes.popleft()
            del self._by_attempt[oldest.id]
            if self._by_request.get(oldest.request_id) is oldest:
                del self._by_request[oldest.request_id]
                self._receipts.discard(oldest.request_id)

    # Snapshots ------------------------------------------------------------------------------------

    def snapshot(self) -> bytes:
        """Encode the complete state. All managers produce the same bytes at the same index."""
        return self.capture()()

    def capture(self) -> Callable[[], bytes]:
        """Capture the current state and return a function that encodes it.

        The function may run in another thread, even after later changes.
        """
        state = self.state
        objects = []
        for table in state.tables.values():
            objects += [
                (table.id, self._encoded[table.id, item.id], item.meta) for item in table.all()
            ]
        snapshot = StoreSnapshot(
            records=(),
            pools=tuple(self._capture_pools()),
            last_vni=state.last_vni,
            outcomes=tuple(self._outcomes),
            last_ports=tuple(
                StorePort(protocol=protocol, port=port)
                for protocol, port in sorted(state.last_ports.items())
            ),
            format=state.format,
            receipts=self._receipts.all(),
        )

        def encode() -> bytes:
            records = (
                StoreRecord(
                    table=table,
                    object=b"".join(parts),
                    version=meta.version.index,
                    created_at=meta.created_at or 0,
                    updated_at=meta.updated_at or 0,
                )
                for table, parts, meta in objects
            )
            # Encode record by record, because one large call would block the Raft thread.
            # Concatenated protobuf messages parse as one.
            empty = StoreSnapshot(records=(), pools=(), last_vni=0, outcomes=(), last_ports=())
            encoded = [codec.dumps(replace(empty, records=(record,))) for record in records]
            return b"".join([*encoded, codec.dumps(snapshot)])

        return encode

    def _capture_pools(self) -> Iterator[StorePool]:
        """Yield the allocation state of each address pool that has any."""
        for network_id, pools in sorted(self.state.pools.items()):
            for pool in pools:
                if pool.cursor is None and not pool.resting:
                    continue
                cursor = None if pool.cursor is None else _pack(pool.cursor)
                resting = tuple(
                    StoreRest(address=_pack(number), freed_at=freed_at)
                    for freed_at, number in pool.resting
                )
                yield StorePool(
                    network_id=network_id, subnet=str(pool.subnet), cursor=cursor, resting=resting
                )

    @classmethod
    def from_snapshot(cls, index: int, data: bytes) -> StoreMachine:
        """Return a machine with the state of a snapshot that was taken at ``index``.

        Raises:
            WireError: malformed, or its objects conflict with each other.
            InvariantError: a newer release wrote the snapshot.
        """
        snapshot = codec.loads(StoreSnapshot, data)
        check_format(snapshot.format)
        new = cls()
        new.index = index
        new.state.format = snapshot.format
        try:
            # Restore networks first, because other objects have addresses on them.
            for record in sorted(snapshot.records, key=lambda item: item.table != TableId.NETWORK):
                new._restore_record(record)
        except SwarmError as error:
            raise WireError(f"the snapshot is inconsistent: {error}") from error
        for saved in snapshot.pools:
            for pool in new.state.pools.get(saved.network_id, ()):
                if str(pool.subnet) == saved.subnet:
                    cursor = None if saved.cursor is None else _unpack(saved.cursor)
                    resting = [(rest.freed_at, _unpack(rest.address)) for rest in saved.resting]
                    pool.restore(cursor, resting)
        new.state.last_vni = snapshot.last_vni
        new.state.last_ports = {last.protocol: last.port for last in snapshot.last_ports}
        for receipt in snapshot.receipts:
            new._receipts.add(receipt)
        for outcome in snapshot.outcomes:
            new._keep_outcome(outcome)
        return new

    def _restore_record(self, record: StoreRecord) -> None:
        meta = Meta(
            version=Version(index=record.version),
            created_at=record.created_at,
            updated_at=record.updated_at,
        )
        item = read_object(record.table, record.object, (), meta, self.state.networks.get)
        self.state.change(None, item, 0, UndoLog())
        self._encoded[record.table, item.id] = (record.object,)
        self.size += len(record.object)


def _pack(number: int) -> bytes:
    return number.to_bytes(16, "big")


def _unpack(data: bytes) -> int:
    if len(data) != 16:
        raise WireError("an address in a store snapshot is not 16 bytes long")
    return int.from_bytes(data, "big")
