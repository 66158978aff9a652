"""What the store writes into the replicated log and into snapshots.

The dataclasses correspond to the messages in ``store.proto``, and ``swarm.api.codec`` converts them.

The tasks of a service have the same spec, endpoint and so on, and each task contains complete copies,
because the agents need them. Here such parts are written once per transaction, read once, and shared in
memory; the networks of tasks and nodes are written as ids.

A change of a node contains only the changed fields. The others are 2 kB, mainly its certificate, and one
request may give an address to every node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from types import MappingProxyType
from typing import Any, Final, TypeAlias

from google.protobuf.message import DecodeError

from manager.store.tables import StoreObject, TableId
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
"""Length of object, request and transaction ids."""
MAX_CHANGES = 10_000
"""Changes in one transaction, such as one for each node."""
MAX_TRANSACTION_BYTES = 1024 * 1024
"""Size of one transaction."""
MAX_OBJECT_BYTES = 64 * 1024 * 1024
"""Size of all objects of one transaction, with their shared parts."""
MAX_BATCH_BYTES = 384 * 1024
"""Size above which an entry gets no further transaction. Entries therefore fit into the Raft log,
and into a request to etcd (1.5 MiB)."""
MAX_BATCH_TRANSACTIONS = 128
"""Transactions in one entry."""
BATCH_TRANSACTIONS = 32
"""Transactions after which an entry gets no further one. Each can take a millisecond to build, and Raft waits meanwhile."""
MAX_ENTRY_BYTES = 1600 * 1024
"""Size of one entry; less than the Raft log accepts (2 MiB)."""

FORMAT: Final = 0
"""Increase it with a change that would mislead older managers, one release after they can read it (:mod:`swarm.release`)."""

FEATURES_FORMAT: Final = 1
"""The same encoding, from the first use of a setting that release 0.1.0 would store and ignore (:mod:`swarm.features`).

All managers know such a setting when it is accepted. One that is downgraded later stops, so it can never lead.
"""

SCHEDULING_FORMAT: Final = 2
"""Likewise, from the first use of a setting whose fields release 0.2.0 would drop (``Feature.SCHEDULING``)."""

ALLOWLISTS_FORMAT: Final = 3
"""Likewise, from the first allowlist: under a leader of release 0.3.0, its port would be open."""

NetworkOf: TypeAlias = Callable[[str], Network | None]
"""Returns the stored network with an id."""


class StoreAction(IntEnum):
    """The kind of a change. The numbers are used in the log."""

    CREATE = 1
    UPDATE = 2
    DELETE = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreChange:
    """One changed object."""

    action: StoreAction
    table: TableId
    id: str
    object: bytes = b""
    """The new object; empty for DELETE."""
    parts: tuple[int, ...] = ()
    """Positions in the transaction's parts, which also belong to the object."""
    fields: tuple[int, ...] = ()
    """Numbers of the fields in ``object``, if an UPDATE of a node leaves the others as they are."""
    seen_index: int = 0
    """The version that was changed; 0 for CREATE."""
    seen_transaction: int = 0
    """If not 0, that version was written by this transaction of the same entry (the first is 1)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreTransaction:
    """Changes that are applied together or not at all."""

    id: bytes
    """Unique for each attempt to commit."""
    request_id: str = ""
    """The same for all attempts at one request."""
    time: int = 0
    """The proposer's clock, in nanoseconds since the epoch."""
    changes: tuple[StoreChange, ...] = ()
    parts: tuple[bytes, ...] = ()
    """Encoded fields that several objects share."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRef:
    """Names an object."""

    table: TableId
    id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreOutcome:
    """What happened to a transaction."""

    id: bytes
    request_id: str = ""
    index: int = 0
    rejected: str = ""
    """The reason; empty if the transaction was applied."""
    created: tuple[StoreRef, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRecord:
    """One object in a snapshot. Its version and times are here, not in ``object``."""

    table: TableId
    object: bytes = b""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreRest:
    """An address (16 bytes) that was freed recently."""

    address: bytes
    freed_at: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StorePool:
    """The state of an address pool that its holders do not determine."""

    network_id: str
    subnet: str
    cursor: bytes | None = None
    """The last address that was allocated in order (16 bytes)."""
    resting: tuple[StoreRest, ...] = ()
    """The oldest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorePort:
    """The last published port of a protocol that was allocated in order."""

    protocol: str
    port: int


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSnapshot:
    """The complete state."""

    records: tuple[StoreRecord, ...]
    pools: tuple[StorePool, ...]
    last_vni: int
    outcomes: tuple[StoreOutcome, ...]
    """The oldest first."""
    last_ports: tuple[StorePort, ...]
    format: int = 0


# Entries ------------------------------------------------------------------------------------------


def encode_entry(transactions: Iterable[store_pb2.StoreTransaction], number: int = FORMAT) -> bytes:
    """Return an entry that contains encoded transactions, in the format with a number."""
    entry = store_pb2.StoreEntry(transactions=transactions, format=number)
    return entry.SerializeToString(deterministic=True)


def read_entry(data: bytes) -> tuple[int, tuple[StoreTransaction, ...]]:
    """Return the format and the transactions of an entry.

    Raises:
        WireError: malformed or too large.
        InvariantError: of a newer release.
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
    transactions = tuple([codec.decode(StoreTransaction, each) for each in entry.transactions])
    for each in transactions:
        _check(each)
    return entry.format, transactions


def check_format(number: int) -> None:
    """Raise InvariantError for the format of a newer release.

    This manager must stop then: if it skipped what it cannot read, its state would differ from the others'.
    """
    if number > ALLOWLISTS_FORMAT:
        raise InvariantError(
            f"a newer release has written the managers' log (format {number}), which Overswarm {version()} cannot"
            " read: install the other managers' release on this node"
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
        if any(place >= len(sizes) for place in change.parts):
            raise WireError("a change refers to a part that is not there")
        total += sum([sizes[place] for place in change.parts])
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
"""Fields that many tasks have in common."""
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
        network_of: finds the networks that need no copy.
    """

    def __init__(
        self, transaction_id: bytes, request_id: str, time: int, network_of: NetworkOf
    ) -> None:
        self._message = store_pb2.StoreTransaction(
            id=transaction_id, request_id=request_id, time=time
        )
        self._network_of = network_of
        self._parts: dict[bytes, int] = {}
        # Position of the part for a value. The value is kept, so that no other gets the same id().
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
        """Add a change from one object to another; see :class:`StoreChange`."""
        data, parts, fields = b"", tuple[int, ...](), tuple[int, ...]()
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
        """Return the transaction."""
        self._message.parts.extend(self._parts)
        return self._message

    def _encode(self, item: StoreObject) -> tuple[bytes, tuple[int, ...]]:
        """Return an object's own bytes, and the positions of its parts."""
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
            place = self._parts.setdefault(data, len(self._parts))
            known = self._known[name, id(value)] = value, place
        return known[1]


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
    """Return an encoded object.

    Args:
        table: the table it belongs to.
        data: its bytes, which contain all parts if it comes from a snapshot.
        parts: its parts otherwise.
        meta: its version and times.
        network_of: finds the networks that are written as ids.
        unchanged: attributes of a node that need not be read again.

    Raises:
        WireError: malformed.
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
        case TableId.TASK:
            return _read_task(data, parts, meta, network_of)
    raise WireError(f"{table} is not a table")


def unchanged_attributes(node: StoreObject | None, change: StoreChange) -> dict[str, Any]:
    """Return what a change that contains only some fields leaves as it is."""
    kept = (name for name, number in _NODE_FIELDS.items() if number not in change.fields)
    return {name: getattr(node, name) for name in kept}


def updated_node(old: bytes, change: StoreChange) -> bytes:
    """Return the bytes of a node after a change that contains only some fields.

    Raises:
        WireError: malformed.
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
    for each in parts:
        shared.update(_read_part(each))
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
        if network is None:  # a predefined one
            network = _read_network(message.network.SerializeToString(deterministic=True))
        attachments.append(codec.decode(NetworkAttachment, message, network=network))
    return tuple(attachments)


@bytes_cache(maxsize=1024)
def _read_network(data: bytes) -> Network:
    return codec.loads(Network, data)
