"""Read-only views of the store, and transactions that change it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeVar

from manager.store.addresses import IN_PROGRESS, AddressPool
from manager.store.claims import UniqueKey
from manager.store.log_format import (
    FORMAT,
    MAX_CHANGES,
    MAX_ID_BYTES,
    MAX_TRANSACTION_BYTES,
    StoreAction,
    TransactionWriter,
)
from manager.store.state import StoreState
from manager.store.tables import ObjectTable, StoredLease, StoreObject, TableId, name_of
from manager.store.undo import UndoLog
from swarm.api.overswarm.v1 import store_pb2
from swarm.errors import (
    ConflictError,
    InvalidArgumentError,
    InvariantError,
    NotFoundError,
    StaleError,
)
from swarm.model import (
    Cluster,
    Config,
    Meta,
    Network,
    Node,
    Secret,
    Service,
    Task,
    Version,
)

T = TypeVar("T", Cluster, Node, Network, Service, Task, Secret, Config, StoredLease)


class View:
    """Read-only access to the store's objects and the resources allocated to them.

    Attributes:
        clusters, nodes, networks, services, tasks, secrets, configs, scheduler_leases: the tables.
        subnets: the subnets of all networks.
    """

    def __init__(self, state: StoreState) -> None:
        self._state = state
        self.clusters = state.clusters
        self.nodes = state.nodes
        self.networks = state.networks
        self.services = state.services
        self.tasks = state.tasks
        self.secrets = state.secrets
        self.configs = state.configs
        self.scheduler_leases = state.scheduler_leases
        self.subnets = state.subnets

    def copy(self) -> View:
        """Return a view that later commits do not change, so another thread may read it."""
        return View(self._state.copy())

    @contextmanager
    def sandbox(self, now: int) -> Iterator[Transaction]:
        """Yield a transaction that is discarded at the end of the block, which must not await."""
        tx = Transaction(self._state, TransactionBatch(version=Version()), now)
        try:
            yield tx
        finally:
            tx.abandon()

    @property
    def last_vni(self) -> int:
        """The last sequentially allocated VNI, or 0 if there is none."""
        return self._state.last_vni

    @property
    def log_format(self) -> int:
        """The highest format that the log has had. See :meth:`Transaction.raise_format`."""
        return self._state.format

    def last_port(self, protocol: str) -> int:
        """Return the last sequentially allocated ``tcp``, ``udp`` or ``sctp`` port, or 0."""
        return self._state.last_ports.get(protocol, 0)

    def pools(self, network_id: str) -> tuple[AddressPool, ...]:
        """Return a network's address pools, one per allocated subnet."""
        return self._state.pools.get(network_id, ())

    def holder(self, key: UniqueKey) -> str | None:
        """Return the ID of the object that owns a name, VNI or port, or None if it is free."""
        return self._state.holder(key)

    def check(self, item: StoreObject) -> None:
        """Raise ConflictError if another object owns a name, VNI, port or subnet of ``item``."""
        self._state.check(item)


@dataclass(slots=True)
class TransactionBatch:
    """The state shared by the transactions of one log entry while they are built.

    Each of them sees the changes of the earlier ones. All changes are undone before the entry is
    committed.
    """

    version: Version
    """The provisional version of the written objects, used until the entry is committed."""
    undo: UndoLog = field(default_factory=UndoLog)
    written: dict[tuple[TableId, str], int] = field(default_factory=dict)
    """Maps each object written so far to the 1-based number of the transaction that wrote it."""
    transactions: list[store_pb2.StoreTransaction] = field(default_factory=list)
    """The batch's encoded transactions, in order."""
    format: int = FORMAT
    growth: int = 0
    """Number of bytes that the batch adds to the state."""


class _Draft(NamedTuple):
    """A change whose object is not encoded yet."""

    action: StoreAction
    table: TableId
    id: str
    seen_index: int
    seen_transaction: int
    old: StoreObject | None
    new: StoreObject | None


class Transaction(View):
    """A writable view of the store, whose changes stay private until they are committed.

    Every change is checked at once against the committed state and the earlier transactions of the
    batch. To update an object, write a :func:`dataclasses.replace` of what this transaction read.

    Attributes:
        now: the time of this transaction, in nanoseconds since the epoch.
        fresh: the ``meta`` of objects that this transaction creates. Creating objects with it saves
            a copy of each.
        answer: the encoded answer for retries of the request. It is kept only if the request has a
            digest.
    """

    def __init__(self, state: StoreState, batch: TransactionBatch, now: int) -> None:
        super().__init__(state)
        self.now = now
        self.fresh = Meta(version=batch.version, created_at=now, updated_at=now)
        self.answer = b""
        self._batch = batch
        self._undo = batch.undo
        self._start = len(batch.undo)
        self._number = len(batch.transactions) + 1
        self._drafts: list[_Draft] = []
        self._items: list[StoreObject] = []
        """The object affected by each pending change. For a deletion, this is the old object."""
        self._taken: list[tuple[AddressPool, int]] = []
        self._open = True
        self._format = FORMAT

    def create(self, item: T) -> T:
        """Add an object and return it as stored.

        Raises:
            ConflictError: the ID, or something that the object claims, is taken.
            InvalidArgumentError: it has no ID, or is malformed.
            NotFoundError: it has an address on an unknown network.
        """
        if not item.id or len(item.id.encode()) > MAX_ID_BYTES:
            raise InvalidArgumentError(f"an object needs an id of 1-{MAX_ID_BYTES} bytes")
        table: ObjectTable[T] = self._state.table_of(item)
        if item.id in table:
            raise ConflictError(f"{table.id.noun} {item.id} already exists")
        stored = item if item.meta is self.fresh else replace(item, meta=self.fresh)
        self._change(StoreAction.CREATE, table.id, None, stored)
        return stored

    def update(self, item: T, *, expect: Version | None = None) -> T:
        """Replace an object and return it as stored. If it is unchanged, nothing is written.

        Args:
            item: the new object, with the ``meta`` of the one it replaces.
            expect: the version that a client has seen, if it sent one.

        Raises:
            StaleError: the object was changed since.
            NotFoundError: there is no such object, or it has an address on an unknown network.
            ConflictError: something that it claims is taken.
            PreconditionError: the subnets of a network change while it is in use.
            InvalidArgumentError: the input is malformed.
        """
        table: ObjectTable[T] = self._state.table_of(item)
        old = table.require(item.id)
        self._check_version(table.id, old, item.meta.version)
        self._check_version(table.id, old, expect)
        if replace(item, meta=old.meta) == old:
            return old
        meta = replace(old.meta, version=self.fresh.version, updated_at=self.now)
        stored = replace(item, meta=meta)
        self._change(StoreAction.UPDATE, table.id, old, stored)
        return stored

    def require_unchanged(self, item: T) -> None:
        """Make every manager reject this transaction if another one changes ``item`` first.

        This writes the object again, so it gets a new version.
        """
        meta = replace(item.meta, version=self.fresh.version, updated_at=self.now)
        table = self._state.table_of(item)
        self._change(StoreAction.UPDATE, table.id, item, replace(item, meta=meta))

    def delete(self, target: StoreObject | str, *, expect: Version | None = None) -> None:
        """Delete an object. ``target`` is the object or its ID.

        Raises:
            NotFoundError: there is no such object.
            StaleError: its version differs from ``expect``.
            PreconditionError: it is a network, and its addresses are in use.
        """
        if isinstance(target, str):
            tables = [table for table in self._state.tables.values() if target in table]
            if not tables:
                raise NotFoundError(f"object {target} not found")
            table = tables[0]
            old = table.require(target)
        else:
            table = self._state.table_of(target)
            old = table.require(target.id)
        self._check_version(table.id, old, expect)
        self._change(StoreAction.DELETE, table.id, old, None)

    def take_address(self, pool: AddressPool, number: int, *, in_order: bool) -> None:
        """Reserve a free address for an object that this transaction will write.

        Args:
            pool: the pool that contains the address.
            number: the address as an integer.
            in_order: whether the address was chosen automatically. If so, the next allocation
                continues after it.

        Raises:
            ConflictError: the address is in use.
        """
        self._check_open()
        holder = pool.holders.get(number)
        if holder is not None:
            raise ConflictError(f"address {pool.address(number)} is in use by {holder}")
        pool.take(number, IN_PROGRESS, self._undo, in_order=in_order)
        self._taken.append((pool, number))

    def raise_format(self, number: int) -> None:
        """Raise the log's format, so that managers that would misread this change stop."""
        self._format = max(self._format, number)

    @contextmanager
    def part(self) -> Iterator[None]:
        """Create a savepoint: if the block raises, only the block's own changes are undone."""
        undo_count = len(self._undo)
        draft_count = len(self._drafts)
        taken_count = len(self._taken)
        try:
            yield
        except BaseException:
            self._undo.undo(undo_count)
            del self._drafts[draft_count:]
            del self._items[draft_count:]
            del self._taken[taken_count:]
            raise

    @property
    def empty(self) -> bool:
        """Whether the transaction contains no changes."""
        return not self._drafts

    @property
    def size(self) -> int:
        """The number of changes in the transaction."""
        return len(self._drafts)

    def describe(self, limit: int) -> list[str]:
        """Describe the first ``limit`` changes with strings such as ``update service web``."""
        return [
            f"{draft.action.name.lower()} {draft.table.noun} {name_of(item) or item.id}"
            for draft, item in zip(self._drafts[:limit], self._items, strict=False)
        ]

    def close(
        self, transaction_id: bytes, request_id: str, digest: bytes = b""
    ) -> store_pb2.StoreTransaction:
        """End the transaction and return it as a protobuf message. Only the store calls this."""
        self._check_open()
        self._open = False
        self._batch.format = max(self._batch.format, self._format)
        for pool, number in self._taken:
            if pool.holders.get(number) == IN_PROGRESS:
                pool.release(number, self.now, self._undo)
        writer = TransactionWriter(transaction_id, request_id, self.now, self._state.networks.get)
        for draft in self._drafts:
            writer.add(*draft)
        message = writer.finish()
        if request_id and digest:
            receipt = store_pb2.StoreReceipt(
                request_id=request_id, digest=digest, answer=self.answer
            )
            message.receipt.CopyFrom(receipt)
            if message.ByteSize() > MAX_TRANSACTION_BYTES:
                message.ClearField("receipt")
        return message

    def discard(self) -> None:
        """Undo all changes, so that nothing is committed. The build function's result stands."""
        self._undo.undo(self._start)
        del self._drafts[:], self._items[:], self._taken[:]
        self._format = FORMAT

    def abandon(self) -> None:
        """Discard the transaction and end it. Only its creator calls this."""
        self.discard()
        self._open = False

    def _change(
        self,
        action: StoreAction,
        table: TableId,
        old: StoreObject | None,
        new: StoreObject | None,
    ) -> None:
        self._check_open()
        if len(self._drafts) >= MAX_CHANGES:
            raise InvalidArgumentError(
                f"a transaction may hold at most {MAX_CHANGES} changes; split it into several"
            )
        self._state.change(old, new, self.now, self._undo)
        item = new or old
        assert item is not None  # noqa: S101  # one of the two exists
        seen_index = seen_transaction = 0
        if old is not None:
            seen_transaction = self._batch.written.get((table, item.id), 0)
            seen_index = 0 if seen_transaction else old.meta.version.index
        self._undo.put(self._batch.written, (table, item.id), self._number)
        self._drafts.append(_Draft(action, table, item.id, seen_index, seen_transaction, old, new))
        self._items.append(item)

    @staticmethod
    def _check_version(table: TableId, old: StoreObject, seen: Version | None) -> None:
        if seen is not None and seen != old.meta.version:
            raise StaleError(
                f"update out of sequence: {table.noun} {name_of(old) or old.id} is at version"
                f" {old.meta.version.index}, not {seen.index}"
            )

    def _check_open(self) -> None:
        if not self._open:
            raise InvariantError("a transaction was used after its build function returned")
