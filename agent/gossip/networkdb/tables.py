"""Stores gossip table entries, including tombstones and the hidden entries of failed nodes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from agent.gossip.networkdb.wire import TableAction, TableEvent, encode
from agent.gossip.records import is_draining


class ChangeKind(Enum):
    CREATE = "create"
    UPDATE = "update"
    DELETE = "delete"


@dataclass(frozen=True, slots=True, kw_only=True)
class TableChange:
    """A notification that a visible table entry, local or remote, has changed.

    Attributes:
        owner: name of the node that wrote the value.
        value: the new value; for a deletion, the last one.
        has_returned: the entry is visible again because its failed owner is back.
    """

    kind: ChangeKind
    table: str
    network: str
    key: str
    owner: str
    value: bytes
    has_returned: bool = False


class TableKey(NamedTuple):
    """Identifies an entry within a network."""

    table: str
    key: str

    def __str__(self) -> str:
        return f"{self.table}/{self.key}"


@dataclass(slots=True, kw_only=True, eq=False)
class TableEntry:
    """The latest known version of an entry in a gossip table.

    Attributes:
        time: Lamport time at which the owner wrote it.
        deleted: whether the entry is a tombstone. If so, ``value`` is its last value.
        hidden: whether the entry is hidden from readers because its owner has failed. It is still
            kept and synchronized.
        reap_at: when a tombstone or hidden entry is forgotten.
        encoded: the event that a bulk sync carries, kept while the entry is visible.
    """

    owner: str
    time: int
    value: bytes
    deleted: bool = False
    hidden: bool = False
    reap_at: float | None = None
    encoded: bytes | None = None

    @property
    def visible(self) -> bool:
        return not self.deleted and not self.hidden


class TableStore:
    """Stores gossip table entries by network, table and key.

    Attributes:
        size: number of entries, including tombstones and hidden ones.
    """

    def __init__(self, node: str) -> None:
        self.size = 0
        self._node = node
        self._networks: dict[str, dict[TableKey, TableEntry]] = {}
        self._owned: dict[str, set[tuple[str, TableKey]]] = {}
        self._temporary: set[tuple[str, TableKey]] = set()  # Entries that have an expiry time.
        self._changes: list[TableChange] = []
        self._known: set[bytes] = set()

    def get(self, network: str, key: TableKey) -> TableEntry | None:
        return self._networks.get(network, {}).get(key)

    def network(self, network: str) -> dict[TableKey, TableEntry]:
        """Return the entries of a network, which the caller must not change."""
        return self._networks.get(network, {})

    def items(self) -> Iterator[tuple[str, TableKey, TableEntry]]:
        """Iterate over a snapshot of the entries, so that the caller may modify the store."""
        for network, entries in list(self._networks.items()):
            for key, entry in list(entries.items()):
                yield network, key, entry

    def owned_by(self, node: str) -> list[tuple[str, TableKey, TableEntry]]:
        """Return the entries of one node."""
        entry_ids = self._owned.get(node, ())
        return [(network, key, self._networks[network][key]) for network, key in entry_ids]

    def reap(self, now: float) -> None:
        """Remove expired tombstones and hidden entries."""
        for network, key in tuple(self._temporary):
            reap_at = self._networks[network][key].reap_at
            if reap_at is not None and reap_at <= now:
                self.remove(network, key)

    def set(self, network: str, key: TableKey, entry: TableEntry) -> None:
        entries = self._networks.setdefault(network, {})
        before = entries.get(key)
        entries[key] = entry
        if before is None:
            self.size += 1
        self._replaced(network, key, before, entry)

    def remove(self, network: str, key: TableKey) -> None:
        """Remove an entry without leaving a tombstone."""
        entries = self._networks[network]
        self.size -= 1
        self._replaced(network, key, entries.pop(key), None)
        if not entries:
            del self._networks[network]

    def hide(self, network: str, key: TableKey, entry: TableEntry, reap_at: float) -> None:
        """Hide an entry from readers until the failed node that owns it recovers."""
        self._forget_encoded(entry)
        entry.hidden = True
        entry.reap_at = reap_at
        self._temporary.add((network, key))
        self._notify(ChangeKind.DELETE, network, key, entry)

    def unhide(self, network: str, key: TableKey, entry: TableEntry) -> None:
        entry.hidden = False
        entry.reap_at = None
        self._temporary.discard((network, key))
        self._notify(ChangeKind.CREATE, network, key, entry, has_returned=True)

    def take_changes(self) -> list[TableChange]:
        """Return the changes to visible entries since the last call."""
        changes = self._changes
        self._changes = []
        return changes

    def _replaced(
        self, network: str, key: TableKey, before: TableEntry | None, after: TableEntry | None
    ) -> None:
        if before is not None:
            self._forget_encoded(before)
            owned = self._owned[before.owner]
            owned.discard((network, key))
            if not owned:
                del self._owned[before.owner]
            self._temporary.discard((network, key))
        if after is not None:
            self._remember_encoded(after)
            self._owned.setdefault(after.owner, set()).add((network, key))
            if after.reap_at is not None:
                self._temporary.add((network, key))
        old = before if before is not None and before.visible else None
        new = after if after is not None and after.visible else None
        if new is None:
            if old is not None:
                self._notify(ChangeKind.DELETE, network, key, old)
        elif old is None:
            self._notify(ChangeKind.CREATE, network, key, new)
        elif (old.value, old.owner) != (new.value, new.owner):
            self._notify(ChangeKind.UPDATE, network, key, new)

    def _notify(
        self,
        kind: ChangeKind,
        network: str,
        key: TableKey,
        entry: TableEntry,
        *,
        has_returned: bool = False,
    ) -> None:
        self._changes.append(
            TableChange(
                kind=kind,
                table=key.table,
                network=network,
                key=key.key,
                owner=entry.owner,
                value=entry.value,
                has_returned=has_returned,
            )
        )

    # Gossip brings each event a dozen times, and every bulk sync brings all of them. Recognizing
    # their bytes is several times cheaper than parsing them.

    def knows(self, event: bytes) -> bool:
        """Return whether an encoded event duplicates a visible entry of another node."""
        return event in self._known

    def encode(self, network: str, key: TableKey, entry: TableEntry, now: float) -> bytes:
        """Return the event that describes an entry in a bulk sync."""
        if entry.encoded is not None:
            return entry.encoded
        action = TableAction.DELETE
        if not entry.deleted:
            draining = is_draining(key.table, entry.value)
            action = TableAction.UPDATE if draining else TableAction.CREATE
        seconds_left = 0 if entry.reap_at is None else max(1, int(entry.reap_at - now))
        event = TableEvent(
            action=action,
            time=entry.time,
            owner=entry.owner,
            network=network,
            table=key.table,
            key=key.key,
            value=entry.value,
            residual=seconds_left,
        )
        encoded = encode(event)
        if entry.visible:
            entry.encoded = encoded
            self._remember_encoded(entry)
        return encoded

    def _remember_encoded(self, entry: TableEntry) -> None:
        if entry.encoded is not None and entry.owner != self._node:
            self._known.add(entry.encoded)

    def _forget_encoded(self, entry: TableEntry) -> None:
        if entry.encoded is not None:
            self._known.discard(entry.encoded)
            entry.encoded = None
