"""NetworkDB's records of other nodes and the networks that they are attached to."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum


class NodeRecordState(Enum):
    ACTIVE = "active"
    FAILED = "failed"  # its entries are hidden and its attachments remembered
    LEFT = "left"  # it left or was replaced at its address; nothing of it is kept


@dataclass(slots=True, kw_only=True)
class NodeAttachment:
    """A node's membership of a network. It is kept after a leave, to reject outdated joins.

    Attributes:
        encoded: the network event that announced the join or leave.
        dropped: the keys and Lamport times of the entries that a leave has last removed. They have
            no tombstones that would reject late copies.
    """

    time: int
    leaving: bool
    changed: float
    encoded: bytes
    dropped: frozenset[tuple[str, int]] = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """Result of the last bulk sync with a node.

    Attributes:
        at: the time of the comparison.
        entries: number of this node's entries.
        lacking: how many of them the other node did not have.
    """

    at: float
    entries: int
    lacking: int


@dataclass(slots=True, kw_only=True, eq=False)
class NodeRecord:
    """NetworkDB's record of a remote node: its address, state and networks.

    Attributes:
        time: Lamport time of its newest node event.
        changed: when ``state`` changed last.
        retry_at: when to try to reach the node again after a failure.
        retry_pause: the pause after that attempt.
    """

    name: str
    host: str
    port: int
    state: NodeRecordState = NodeRecordState.ACTIVE
    changed: float
    time: int = 0
    retry_at: float = 0.0
    retry_pause: float = 1.0
    comparison: Comparison | None = None
    attachments: dict[str, NodeAttachment] = field(default_factory=dict)

    def on_network(self, network: str) -> bool:
        attachment = self.attachments.get(network)
        return attachment is not None and not attachment.leaving

    def has_dropped(self, network: str, key: str, time: int) -> bool:
        """Return whether this version of an entry was removed when the node left the network."""
        attachment = self.attachments.get(network)
        return attachment is not None and (key, time) in attachment.dropped


class NodeRecords:
    """The records of all remote nodes, indexed by name, address and network.

    Attributes:
        inactive: nodes that failed or left, the longest inactive first.
    """

    def __init__(self) -> None:
        self.inactive: dict[str, NodeRecord] = {}
        self._by_name: dict[str, NodeRecord] = {}
        self._by_host: dict[str, dict[str, NodeRecord]] = {}
        self._active_on: dict[str, dict[str, NodeRecord]] = {}
        self._known: set[bytes] = set()

    def __iter__(self) -> Iterator[NodeRecord]:
        return iter(list(self._by_name.values()))

    def __len__(self) -> int:
        return len(self._by_name)

    @property
    def active_count(self) -> int:
        return len(self._by_name) - len(self.inactive)

    def get(self, name: str) -> NodeRecord | None:
        return self._by_name.get(name)

    def at_host(self, host: str) -> list[NodeRecord]:
        """Return the nodes last seen at an IP address."""
        return list(self._by_host.get(host, {}).values())

    def has_active(self, network: str) -> bool:
        return bool(self._active_on.get(network))

    def is_alone_on(self, network: str, name: str) -> bool:
        """Return whether a node is the only active one that is attached to a network."""
        active = self._active_on.get(network, {})
        return len(active) == 1 and name in active

    def active_on(self, network: str) -> list[NodeRecord]:
        """Return the active nodes attached to a network."""
        return list(self._active_on.get(network, {}).values())

    def add(self, record: NodeRecord) -> None:
        self._by_name[record.name] = record
        self._by_host.setdefault(record.host, {})[record.name] = record

    def remove(self, record: NodeRecord) -> None:
        self.detach_all(record)
        self.inactive.pop(record.name, None)
        del self._by_name[record.name]
        self._remove_host(record)

    def set_address(self, record: NodeRecord, host: str, port: int) -> None:
        self._remove_host(record)
        record.host = host
        record.port = port
        self._by_host.setdefault(host, {})[record.name] = record

    def _remove_host(self, record: NodeRecord) -> None:
        self._by_host[record.host].pop(record.name)
        if not self._by_host[record.host]:
            del self._by_host[record.host]

    def set_state(self, record: NodeRecord, state: NodeRecordState, now: float) -> None:
        record.state = state
        record.changed = now
        self.inactive.pop(record.name, None)
        if state is not NodeRecordState.ACTIVE:
            self.inactive[record.name] = record
        for network in record.attachments:
            self._index(record, network)

    def attach(self, record: NodeRecord, network: str, attachment: NodeAttachment) -> None:
        """Record that a node joined or left a network."""
        self._forget(record, network)
        record.attachments[network] = attachment
        self._known.add(attachment.encoded)
        self._index(record, network)

    def detach_all(self, record: NodeRecord) -> None:
        for network in list(record.attachments):
            self.detach(record, network)

    def detach(self, record: NodeRecord, network: str) -> None:
        """Delete the record of a node's membership of a network."""
        self._forget(record, network)
        self._index(record, network)

    def _forget(self, record: NodeRecord, network: str) -> None:
        attachment = record.attachments.pop(network, None)
        if attachment is not None:
            self._known.discard(attachment.encoded)

    def _index(self, record: NodeRecord, network: str) -> None:
        nodes = self._active_on.setdefault(network, {})
        if record.state is NodeRecordState.ACTIVE and record.on_network(network):
            nodes[record.name] = record
        else:
            nodes.pop(record.name, None)
            if not nodes:
                del self._active_on[network]

    def knows(self, event: bytes) -> bool:
        """Return whether an encoded network event is identical to one that is already stored."""
        return event in self._known

    def network_events(self, network: str, *, exclude: NodeRecord) -> list[bytes]:
        """Return the latest join or leave event of each node on a network, except ``exclude``."""
        return [
            record.attachments[network].encoded
            for record in self._by_name.values()
            if record is not exclude and network in record.attachments
        ]
