"""The store's encoding of log entries and snapshots.

The dataclasses correspond to the messages in ``store.proto``, and ``swarm.api.codec`` converts
them.

The tasks of a service have the same spec, endpoint and so on, and each task contains complete
copies, because the agents need them. Here such parts are written once per transaction, read once,
and shared in memory; the networks of tasks and nodes are written as IDs.

A change of a node contains only the changed fields. The others are 2 kB, mainly its certificate,
and one request may give an address to every node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError

from manager.store.tables import StoredLease, StoreObject, TableId
from swarm.api import codec
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.v1 import store_pb2
from swarm.errors import InvariantError, WireError
from swarm.model import (
    Annotations,
    Cluster,
    Config,
    Driver,
    Endpoint,
    Meta,
    Network,
    NetworkAttachment,
    Node,
    Secret,
    Service,
    SlotState,
    Task,
    TaskSpec,
    TaskStatus,
)
from swarm.release import version
from swarm.util.caching import bytes_cache

MAX_ID_BYTES = 128
"""Maximum length of an object, request or transaction ID, in bytes."""
MAX_CHANGES = 10_000
"""Maximum number of changes in one transaction. Some transactions change every node."""
MAX_TRANSACTION_BYTES = 1024 * 1024
"""Maximum size of an encoded transaction, in bytes."""
MAX_OBJECT_BYTES = 64 * 1024 * 1024
"""Maximum total size of a transaction's objects with their shared parts expanded, in bytes."""
MAX_BATCH_BYTES = 384 * 1024
"""Size in bytes at which no more transactions are added to a log entry.

This keeps entries within the limits of the Raft log and of an etcd request (1.5 MiB).
"""
MAX_BATCH_TRANSACTIONS = 128
"""Maximum number of transactions accepted when a log entry is read."""
BATCH_TRANSACTIONS = 32
"""Maximum number of transactions written to one log entry.

Each can take a millisecond to build, during which Raft waits.
"""
BATCH_OBJECTS = 50
"""Number of changed objects at which no more transactions are added to a log entry.

The event loop does nothing else while an entry is built or applied.
"""
MAX_ENTRY_BYTES = 1600 * 1024
"""Maximum size of a log entry, in bytes. It is below the Raft log's limit of 2 MiB."""

FORMAT: Final = 6
"""The format number of log entries and snapshots, unless a transaction raises it.

Stored data: formats 0 to 5 have the same encoding. Their numbers only say which settings were used.
"""

MAX_FORMAT: Final = 6
"""The highest format number that this release reads.

A change that the previous release would misread gets the next number. The transaction that makes it
checks that all managers report its feature (:mod:`swarm.features`), and calls ``raise_format``. A
manager that is downgraded afterwards then stops, instead of leading and ignoring the change.
"""

NetworkOf: TypeAlias = Callable[[str], Network | None]
"""A function that looks up a stored network by its ID."""


class StoreAction(IntEnum):
    """The kind of change to an object. The numbers are stored in the log."""

    CREATE = 1
    UPDATE = 2
    DELETE = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreChange:
    """The creation, update or deletion of one object, as stored in the log."""

    action: StoreAction
    table: TableId
    id: str
    object: bytes = b""
    """The encoded new object, or empty for a deletion."""
    parts: tuple[int, ...] = ()
    """Indexes of the transaction's shared parts that complete this object."""
    fields: tuple[int, ...] = ()
    """For a partial update of a node, the protobuf numbers of the fields that it replaces."""
    seen_index: int = 0
    """The object version on which the change is based, or 0 for CREATE."""
    seen_transaction: int = 0
    """The 1-based number of the transaction in the same entry that last wrote the object, or 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreReceipt:
    """The digest of a request's content and the encoded answer, which are kept for retries."""

    request_id: str = ""
    digest: bytes = b""
    answer: bytes = b""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreTransaction:
    """Changes that are applied together or not at all."""

    id: bytes
    """The transaction ID, which is unique to each commit attempt."""
    request_id: str = ""
    """The idempotency key, which all attempts at one request share."""
    time: int = 0
    """The proposer's clock, in nanoseconds since the epoch."""
    changes: tuple[StoreChange, ...] = ()
    parts: tuple[bytes, ...] = ()
    """Encoded fields that several objects share."""
    receipt: StoreReceipt | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRef:
    """A reference to an object by table and ID."""

    table: TableId
    id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreOutcome:
    """A record of whether a transaction was applied or rejected, kept to recognize retries."""

    id: bytes
    request_id: str = ""
    index: int = 0
    rejected: str = ""
    """The reason for rejecting the transaction, or empty if it was applied."""
    created: tuple[StoreRef, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRecord:
    """An encoded object in a snapshot, with its version and timestamps stored separately."""

    table: TableId
    object: bytes = b""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRest:
    """A recently freed address (16 bytes), with the time at which it was freed."""

    address: bytes
    freed_at: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StorePool:
    """The part of an address pool's state that cannot be rebuilt from the stored objects."""

    network_id: str
    subnet: str
    cursor: bytes | None = None
    """The last sequentially allocated address, as 16 bytes."""
    resting: tuple[StoreRest, ...] = ()
    """The recently freed addresses, oldest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorePort:
    """The last sequentially allocated published port for one protocol."""

    protocol: str
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSnapshot:
    """A snapshot of the store's complete state."""

    records: tuple[StoreRecord, ...]
    pools: tuple[StorePool, ...]
    last_vni: int
    outcomes: tuple[StoreOutcome, ...]
    """The outcomes of recent transactions, oldest first."""
    last_ports: tuple[StorePort, ...]
    format: int = 0
    receipts: tuple[StoreReceipt, ...] = ()


# Entries ------------------------------------------------------------------------------------------


def encode_entry(transactions: Iterable[store_pb2.StoreTransaction], number: int = FORMAT) -> bytes:
    """Serialize transactions as one log entry with the given format number."""
    entry = store_pb2.StoreEntry(transactions=transactions, format=number)
    return entry.SerializeToString(deterministic=True)


def read_entry(data: bytes) -> tuple[int, tuple[StoreTransaction, ...]]:
    """Decode a log entry, and return its format number and transactions.

    Raises:
        WireError: malformed or too large.
        InvariantError: a newer release wrote the entry.
    """
    if len(data) > MAX_ENTRY_BYTES:
        raise WireError(f"a store entry of {len(data)} bytes exceeds {MAX_ENTRY_BYTES}")
    entry = store_pb2.StoreEntry()
    try:
        entry.ParseFromString(data)
    except DecodeError as error:
        raise WireError(f"not a store entry: {error}") from error
    check_format(entry.format)
    if len(entry.transactions) > MAX_BATCH_TRANSACTIONS:
        raise WireError(f"a store entry holds {len(entry.transactions)} transactions")
    for transaction in entry.transactions:
        if len(transaction.changes) > MAX_CHANGES:
            raise WireError(f"a transaction holds {len(transaction.changes)} changes")
    transactions = tuple(
        [codec.decode(StoreTransaction, message) for message in entry.transactions]
    )
    for decoded in transactions:
        _check(decoded)
    return entry.format, transactions


def check_format(number: int) -> None:
    """Raise InvariantError if a log format number is too new for this release.

    The manager must then stop. If it skipped unreadable entries, its state would diverge.
    """
    if number > MAX_FORMAT:
        raise InvariantError(
            f"a newer release has written the managers' log (format {number}), which Overswarm "
            f"{version()} cannot read: install the other managers' release on this node"
        )


def _check(transaction: StoreTransaction) -> None:
    if not 0 < len(transaction.id) <= MAX_ID_BYTES or len(transaction.request_id) > MAX_ID_BYTES:
        raise WireError("a transaction has no usable id")
    sizes = [len(part) for part in transaction.parts]
    total = 0
    for change in transaction.changes:
        if not 0 < len(change.id) <= MAX_ID_BYTES:
            raise WireError("a change has no usable object id")
        if not change.action or not change.table:
            raise WireError("a change has no action or no table")
        if any(position >= len(sizes) for position in change.parts):
            raise WireError("a change refers to a part that is not there")
        total += sum([sizes[position] for position in change.parts])
    if total > MAX_OBJECT_BYTES:
        raise WireError(f"the objects of a transaction exceed {MAX_OBJECT_BYTES} bytes")


# Objects ------------------------------------------------------------------------------------------

_SHARED: Final[dict[str, type[Any]]] = {
    "spec": TaskSpec,
    "service_annotations": Annotations,
    "status": TaskStatus,
    "endpoint": Endpoint,
    "log_driver": Driver,
    "slot_state": SlotState,
}
"""The task fields that are encoded once per transaction, because many tasks share them."""
_NOT_IN_TASK: Final = frozenset({*_SHARED, "meta", "networks"})

_NODE_FIELDS: Final = {
    name: field.number
    for name, field in objects_pb2.Node.DESCRIPTOR.fields_by_name.items()
    if name in Node.__slots__ and name != "meta"
}


class TransactionWriter:
    """Encodes a transaction.

    Args:
        transaction_id: unique for each attempt to commit.
        request_id: the same for all attempts at one request.
        time: the proposer's clock.
        network_of: looks up stored networks, which are encoded by ID rather than copied.
    """

    def __init__(
        self, transaction_id: bytes, request_id: str, time: int, network_of: NetworkOf
    ) -> None:
        self._message = store_pb2.StoreTransaction(
            id=transaction_id, request_id=request_id, time=time
        )
        self._network_of = network_of
        self._parts: dict[bytes, int] = {}
        # Caches the position of each value's part. Holding the value keeps its id() from being
        # reused.
        self._known: dict[tuple[str, int], tuple[object, int]] = {}

    def add(
        self,
        action: StoreAction,
        table: TableId,
        object_id: str,
        seen_index: int,
        seen_transaction: int,
        old: StoreObject | None,
        new: StoreObject | None,
    ) -> None:
        """Append a change that replaces ``old`` with ``new``. See :class:`StoreChange`."""
        data = b""
        parts: tuple[int, ...] = ()
        fields: tuple[int, ...] = ()
        if isinstance(old, Node) and isinstance(new, Node):
            same = {
                name for name in _NODE_FIELDS if _is_same(getattr(old, name), getattr(new, name))
            }
            data = self._encode_node(new, skip=same)
            fields = tuple([_NODE_FIELDS[name] for name in _NODE_FIELDS if name not in same])
        elif new is not None:
            data, parts = self._encode(new)
        self._message.changes.add(
            action=int(action),
            table=int(table),
            id=object_id,
            object=data,
            parts=parts,
            seen_index=seen_index,
            seen_transaction=seen_transaction,
            fields=fields,
        )

    def finish(self) -> store_pb2.StoreTransaction:
        """Return the completed transaction message."""
        self._message.parts.extend(self._parts)
        return self._message

    def _encode(self, item: StoreObject) -> tuple[bytes, tuple[int, ...]]:
        """Encode an object, and return its unshared bytes and the indexes of its shared parts."""
        parts: tuple[int, ...] = ()
        message: Any
        if isinstance(item, Task):
            message = codec.encode(item, skip=_NOT_IN_TASK)
            if item.networks:
                self._encode_attachments(item.networks, message.networks)
            shared = [(name, getattr(item, name)) for name in _SHARED]
            parts = tuple([self._part(name, value) for name, value in shared if value is not None])
        elif isinstance(item, Node):
            return self._encode_node(item), ()
        else:
            message = codec.encode(item, skip=("meta",))
        return message.SerializeToString(deterministic=True), parts

    def _encode_node(self, node: Node, skip: Collection[str] = ()) -> bytes:
        message = codec.encode(node, skip=("meta", "attachments", *skip))
        if "attachments" not in skip:
            self._encode_attachments(node.attachments, message.attachments)
        if "status" not in skip and node.status.keeper is not None:
            codec.fill(message.status.keeper, node.status.keeper)  # No API may show this.
        data: bytes = message.SerializeToString(deterministic=True)
        return data

    def _encode_attachments(self, attachments: Iterable[NetworkAttachment], messages: Any) -> None:
        for attachment in attachments:
            message = messages.add()
            codec.fill(message, attachment, skip=("network",))
            network = attachment.network
            if self._network_of(network.id) is not None:
                message.network.id = network.id
            else:
                codec.fill(message.network, network)

    def _part(self, name: str, value: object) -> int:
        known = self._known.get((name, id(value)))
        if known is None:
            part = objects_pb2.Task(**{name: codec.encode(value)})
            data = part.SerializeToString(deterministic=True)
            position = self._parts.setdefault(data, len(self._parts))
            known = self._known[name, id(value)] = value, position
        _, position = known
        return position


def _is_same(one: object, other: object) -> bool:
    return one is other or one == other


def read_object(
    table: TableId,
    data: bytes,
    parts: tuple[bytes, ...],
    meta: Meta,
    network_of: NetworkOf,
    unchanged: Mapping[str, Any] = MappingProxyType({}),
) -> StoreObject:
    """Decode an object from a log entry or a snapshot.

    Args:
        table: the table it belongs to.
        data: its bytes, which contain all parts if it comes from a snapshot.
        parts: its shared parts, if it comes from a log entry.
        meta: its version and times.
        network_of: finds the networks that are written as IDs.
        unchanged: attributes of a node that need not be read again.

    Raises:
        WireError: the input is malformed.
    """
    match table:
        case TableId.CLUSTER:
            return codec.decode(Cluster, _parse(objects_pb2.Cluster(), data), meta=meta)
        case TableId.NETWORK:
            return codec.decode(Network, _parse(objects_pb2.Network(), data), meta=meta)
        case TableId.SERVICE:
            return codec.decode(Service, _parse(objects_pb2.Service(), data), meta=meta)
        case TableId.NODE:
            node = _parse(objects_pb2.Node(), data)
            known = dict(unchanged)
            if "attachments" not in known:
                known["attachments"] = _read_attachments(node.attachments, network_of)
            return codec.decode(Node, node, meta=meta, **known)
        case TableId.SECRET:
            return codec.decode(Secret, _parse(objects_pb2.Secret(), data), meta=meta)
        case TableId.CONFIG:
            return codec.decode(Config, _parse(objects_pb2.Config(), data), meta=meta)
        case TableId.LEASE:
            return codec.decode(StoredLease, _parse(store_pb2.StoredLease(), data), meta=meta)
        case TableId.TASK:
            return _read_task(data, parts, meta, network_of)
    raise WireError(f"{table} is not a table")


def unchanged_attributes(node: StoreObject | None, change: StoreChange) -> dict[str, Any]:
    """Return the attributes of a node that a partial update leaves unchanged."""
    kept = (name for name, number in _NODE_FIELDS.items() if number not in change.fields)
    return {name: getattr(node, name) for name in kept}


def updated_node(old: bytes, change: StoreChange) -> bytes:
    """Apply a partial update to an encoded node, and return the new encoding.

    Raises:
        WireError: the input is malformed.
    """
    node = _parse(objects_pb2.Node(), old)
    for number in change.fields:
        field = objects_pb2.Node.DESCRIPTOR.fields_by_number.get(number)
        if field is None or change.table is not TableId.NODE:
            raise WireError(f"{change.table} has no field {number} that can be changed")
        node.ClearField(field.name)
    try:
        node.MergeFromString(change.object)
    except DecodeError as error:
        raise WireError(f"not a part of a node: {error}") from error
    data: bytes = node.SerializeToString(deterministic=True)
    return data


def _read_task(data: bytes, parts: tuple[bytes, ...], meta: Meta, network_of: NetworkOf) -> Task:
    task = _parse(objects_pb2.Task(), data)
    shared: dict[str, Any] = {}
    for name in _SHARED:
        if task.HasField(name):
            part = objects_pb2.Task(**{name: getattr(task, name)})
            parts += (part.SerializeToString(deterministic=True),)
    for encoded_part in parts:
        shared.update(_read_part(encoded_part))
    networks = _read_attachments(task.networks, network_of)
    return codec.decode(Task, task, meta=meta, networks=networks, **shared)


def _parse(message: Any, data: bytes) -> Any:
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise WireError(f"not a {type(message).__name__} message: {error}") from error
    return message


@bytes_cache(maxsize=1024)
def _read_part(data: bytes) -> dict[str, Any]:
    task = _parse(objects_pb2.Task(), data)
    return {
        name: codec.decode(kind, getattr(task, name))
        for name, kind in _SHARED.items()
        if task.HasField(name)
    }


def _read_attachments(
    messages: Iterable[Any], network_of: NetworkOf
) -> tuple[NetworkAttachment, ...]:
    attachments = []
    for message in messages:
        network = network_of(message.network.id)
        if network is None:  # Predefined networks are encoded in full.
            network = _read_network(message.network.SerializeToString(deterministic=True))
        attachments.append(codec.decode(NetworkAttachment, message, network=network))
    return tuple(attachments)


@bytes_cache(maxsize=1024)
def _read_network(data: bytes) -> Network:
    return codec.loads(Network, data)
