"""Stores the Raft state in an SQLite database, with each record encrypted by AES-256-GCM.

Each write batch is one synced transaction, so the term, vote, entries and snapshot are always
consistent. A record's type and position are authenticated with it, so records cannot be read,
modified or swapped. Every batch also writes a state record with the log's first and last index, so
missing entries are detected. ``database`` detects missing transactions.

All calls block. The node makes them from a thread of its own.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import sqlite3
import struct
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from manager.raft.database import Database, corrupt, remove_database, translate_errors
from manager.raft.errors import CorruptStateError, StorageError
from manager.raft.keys import NONCE_BYTES, DataKeys, is_locked, load_keys, rewrap, save_keys
from manager.raft.membership import RaftMembership
from manager.raft.messages import EntryKind, RaftEntry, RaftSnapshot
from manager.raft.ready import HardState, StoredState, WriteBatch
from manager.replication import LogIdentity
from swarm.errors import HostError, WireError

DATABASE = "raft.db"
KEY_FILE = "raft.key"
CHUNK_BYTES = 1024 * 1024
"""Size of the snapshot chunk stored in one database row, in bytes."""

_FORMAT = b"1"
_STATE = struct.Struct(">9Q")
_SNAPSHOT_HEADER = struct.Struct(">4Q32s")
_KEY_NUMBER_BYTES = 4
_ENTRY_KINDS = frozenset(EntryKind)
_SCHEMA = (
    (
        "CREATE TABLE log (idx INTEGER PRIMARY KEY, term INTEGER NOT NULL, "
        "kind INTEGER NOT NULL, sealed BLOB NOT NULL)"
    ),
    "CREATE TABLE snapshot (seq INTEGER PRIMARY KEY, sealed BLOB NOT NULL)",
)


class _StateRecord(NamedTuple):
    """The term, vote and log bounds that are saved with every batch. A vote of 0 means none."""

    term: int = 0
    vote: int = 0
    commit: int = 0
    first_index: int = 1
    prev_term: int = 0
    last_index: int = 0
    last_term: int = 0
    snapshot_index: int = 0
    snapshot_term: int = 0


class RaftStorage:
    """The on-disk state of one Raft member. Use :meth:`create` or :meth:`open` to get one."""

    def __init__(
        self,
        directory: Path,
        database: Database,
        keys: DataKeys,
        identity: LogIdentity | None = None,
    ) -> None:
        self.directory = directory
        self._database = database
        self._keys = keys
        self.identity = identity or self._read_identity()
        self._owner = self.identity.encode()

    @staticmethod
    def exists(directory: Path) -> bool:
        """Return whether ``directory`` contains Raft state."""
        return (directory / DATABASE).exists()

    @staticmethod
    def remove(directory: Path) -> None:
        """Delete the files of a Raft state that is no longer in use."""
        remove_database(directory / DATABASE)
        (directory / KEY_FILE).unlink(missing_ok=True)

    @classmethod
    def create(
        cls,
        directory: Path,
        identity: LogIdentity,
        *,
        snapshot: RaftSnapshot | None = None,
        unlock_key: bytes | None = None,
    ) -> RaftStorage:
        """Create the state of a new member. Its log is empty, or begins after a snapshot.

        Raises:
            StorageError: there is already state, or the directory cannot be written.
        """
        path = directory / DATABASE
        if path.exists():
            raise StorageError(f"{path} already exists; it was not overwritten.")
        keys = DataKeys.generate()
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            save_keys(directory / KEY_FILE, keys, unlock_key)
        except (OSError, HostError) as cause:
            raise StorageError(f"Cannot write {directory}: {cause}.") from cause
        with Database.creating(path) as database:
            storage = cls(directory, database, keys, identity)
            storage._initialize(snapshot)
        return cls.open(directory, unlock_key=unlock_key)

    def _initialize(self, snapshot: RaftSnapshot | None) -> None:
        for statement in _SCHEMA:
            self._connection.execute(statement)
        self._database.put("identity", self.identity.encode())
        self._database.put("format", _FORMAT)
        state = _StateRecord()
        if snapshot is not None:
            self._put_snapshot(snapshot)
            state = _StateRecord(
                term=snapshot.term,
                commit=snapshot.index,
                first_index=snapshot.index + 1,
                prev_term=snapshot.term,
                last_index=snapshot.index,
                last_term=snapshot.term,
                snapshot_index=snapshot.index,
                snapshot_term=snapshot.term,
            )
        self._put_sealed("state", _STATE.pack(*state))
        self._put_sealed("incarnation", bytes(8))

    @classmethod
    def open(cls, directory: Path, *, unlock_key: bytes | None = None) -> RaftStorage:
        """Open existing state, and finish a data key rotation if a crash interrupted it.

        Raises:
            RaftLockedError: the unlock key is missing or wrong.
            CorruptStateError: the files are damaged.
            StorageError: another process uses the files, or they cannot be read.
        """
        path = directory / DATABASE
        if not path.exists():
            raise StorageError(f"{path} does not exist.")
        keys = load_keys(directory / KEY_FILE, unlock_key)
        with translate_errors(path):
            database = Database.open(path)
            try:
                storage = cls(directory, database, keys)
                database.recover()
                if len(keys.keys) > 1:
                    storage._reseal(unlock_key)
            except BaseException:
                database.close()
                raise
        return storage

    def close(self) -> None:
        """Close the database, so that another process can open it."""
        self._database.close()

    # Reading and writing --------------------------------------------------------------------------

    def load(self) -> StoredState:
        """Verify and return the stored state, and increment the start count on disk.

        Raises:
            CorruptStateError: something is damaged or missing.
        """
        with translate_errors(self._path):
            integrity = self._connection.execute("PRAGMA quick_check(1)").fetchone()[0]
            if integrity != "ok":
                raise self._corrupt(integrity)
            incarnation = int.from_bytes(self._get_sealed("incarnation"), "big") + 1
            with self._database.transaction():
                self._put_sealed("incarnation", incarnation.to_bytes(8, "big"))
            state = self._get_state()
            entries = self._get_entries(state)
            snapshot = self._get_snapshot()
            if (
                snapshot.index != state.snapshot_index
                or snapshot.term != state.snapshot_term
                or snapshot.index < state.first_index - 1
            ):
                raise self._corrupt("the snapshot does not belong to the log")
        return StoredState(
            state=HardState(term=state.term, vote=state.vote or None, commit=state.commit),
            snapshot=snapshot,
            first_index=state.first_index,
            prev_term=state.prev_term,
            entries=entries,
            incarnation=incarnation,
        )

    def save(self, batch: WriteBatch) -> None:
        """Write a batch in one synced transaction.

        Raises:
            StorageError: the disk failed; the batch was written either whole or not at all.
        """
        rows = []
        for entry in batch.entries:
            location = _entry_location(entry.index, entry.term, entry.kind)
            sealed = self._seal(location, entry.data)
            rows.append((entry.index, entry.term, entry.kind.value, sealed))
        with translate_errors(self._path), self._database.transaction():
            execute = self._connection.execute
            execute("DELETE FROM log WHERE idx < ? OR idx > ?", (batch.first_index, batch.keep_to))
            self._connection.executemany("INSERT INTO log VALUES (?, ?, ?, ?)", rows)
            if batch.snapshot is not None:
                self._put_snapshot(batch.snapshot)
                snapshot_index = batch.snapshot.index
                snapshot_term = batch.snapshot.term
            else:
                previous = self._get_state()
                snapshot_index = previous.snapshot_index
                snapshot_term = previous.snapshot_term
            last = execute("SELECT term FROM log ORDER BY idx DESC LIMIT 1").fetchone()
            last_term = last[0] if last else batch.prev_term
            state = _StateRecord(
                term=batch.state.term,
                vote=batch.state.vote or 0,
                commit=batch.state.commit,
                first_index=batch.first_index,
                prev_term=batch.prev_term,
                last_index=batch.last_index,
                last_term=last_term,
                snapshot_index=snapshot_index,
                snapshot_term=snapshot_term,
            )
            self._put_sealed("state", _STATE.pack(*state))

    def lock(self, old: bytes | None, new: bytes | None) -> None:
        """Change the unlock key. See :meth:`manager.replication.Log.lock`."""
        key_file = self.directory / KEY_FILE
        current = old if is_locked(key_file) else None
        if new is not None and current is None:
            # The data key was on disk unencrypted. Copies of it must not decrypt future data.
            self.rotate_data_key(new)
        elif new != current:
            rewrap(key_file, current, new)

    def rotate_data_key(self, unlock_key: bytes | None) -> None:
        """Re-encrypt all records with a new data key, which ``unlock_key`` protects.

        This is needed when autolock is turned on, because the old key was stored unencrypted. If a
        crash interrupts the rotation, the next :meth:`open` finishes it.
        """
        with translate_errors(self._path):
            self._keys = self._keys.with_next()
            save_keys(self.directory / KEY_FILE, self._keys, unlock_key)
            self._reseal(unlock_key)

    def _reseal(self, unlock_key: bytes | None) -> None:
        """Re-encrypt every record with the current key, then delete the older keys."""
        with self._database.transaction():
            execute = self._connection.execute
            for name in ("state", "incarnation"):
                self._put_sealed(name, self._get_sealed(name))
            for index, term, kind, sealed in execute("SELECT * FROM log").fetchall():
                location = _entry_location(index, term, kind)
                value = self._seal(location, self._unseal(location, sealed))
                execute("UPDATE log SET sealed = ? WHERE idx = ?", (value, index))
            snapshot = self._get_snapshot()
            if snapshot.index:
                self._put_snapshot(snapshot)
        self._database.erase_wal()
        self._keys = self._keys.only_current()
        save_keys(self.directory / KEY_FILE, self._keys, unlock_key)

    # Records --------------------------------------------------------------------------------------

    @property
    def _path(self) -> Path:
        return self.directory / DATABASE

    @property
    def _connection(self) -> sqlite3.Connection:
        return self._database.connection

    def _corrupt(self, detail: str) -> CorruptStateError:
        return corrupt(self._path, detail)

    def _get(self, name: str) -> bytes:
        value = self._database.get(name)
        if value is None:
            raise self._corrupt(f"the record {name!r} is missing")
        return value

    def _put_sealed(self, name: str, value: bytes) -> None:
        self._database.put(name, self._seal(name.encode(), value))

    def _get_sealed(self, name: str) -> bytes:
        return self._unseal(name.encode(), self._get(name))

    def _get_state(self) -> _StateRecord:
        return _StateRecord(*_STATE.unpack(self._get_sealed("state")))

    def _read_identity(self) -> LogIdentity:
        if self._get("format") != _FORMAT:
            raise StorageError(
                f"{self._path} was written by a newer release; upgrade this manager."
            )
        value = self._get("identity")
        try:
            identity = LogIdentity(**json.loads(value))
        except (ValueError, TypeError) as cause:
            raise self._corrupt("the identity is unreadable") from cause
        if identity.encode() != value:
            raise self._corrupt("the identity is unreadable")
        return identity

    def _get_entries(self, state: _StateRecord) -> tuple[RaftEntry, ...]:
        rows = self._connection.execute("SELECT idx, term, kind, sealed FROM log ORDER BY idx")
        entries: list[RaftEntry] = []
        for expected, (index, term, kind, sealed) in enumerate(rows, state.first_index):
            if index != expected:
                raise self._corrupt(f"entry {expected} is missing (found {index})")
            if kind not in _ENTRY_KINDS:
                raise self._corrupt(f"entry {index} has an unknown kind")
            data = self._unseal(_entry_location(index, term, kind), sealed)
            entries.append(RaftEntry(index=index, term=term, kind=EntryKind(kind), data=data))
        last = state.first_index + len(entries) - 1
        last_term = entries[-1].term if entries else state.prev_term
        if (last, last_term) != (state.last_index, state.last_term):
            raise self._corrupt(f"the log ends at {last} instead of {state.last_index}")
        return tuple(entries)

    def _put_snapshot(self, snapshot: RaftSnapshot) -> None:
        data = snapshot.data
        membership = snapshot.membership.encode()
        digest = hashlib.sha256(data).digest()
        header = _SNAPSHOT_HEADER.pack(
            snapshot.index, snapshot.term, len(data), len(membership), digest
        )
        rows = [(0, self._seal(_chunk_location(0, 0, 0), header + membership))]
        for seq, offset in enumerate(range(0, len(data), CHUNK_BYTES), start=1):
            location = _chunk_location(seq, snapshot.index, snapshot.term)
            rows.append((seq, self._seal(location, data[offset : offset + CHUNK_BYTES])))
        self._connection.execute("DELETE FROM snapshot")
        self._connection.executemany("INSERT INTO snapshot VALUES (?, ?)", rows)

    def _get_snapshot(self) -> RaftSnapshot:
        rows = self._connection.execute("SELECT seq, sealed FROM snapshot ORDER BY seq").fetchall()
        if not rows:
            return RaftSnapshot()
        if [seq for seq, _ in rows] != list(range(len(rows))):
            raise self._corrupt("a part of the snapshot is missing")
        header = self._unseal(_chunk_location(0, 0, 0), rows[0][1])
        index, term, total, _, digest = _SNAPSHOT_HEADER.unpack_from(header)
        data = b"".join(
            self._unseal(_chunk_location(seq, index, term), chunk) for seq, chunk in rows[1:]
        )
        if len(data) != total or hashlib.sha256(data).digest() != digest:
            raise self._corrupt("a part of the snapshot is missing")
        try:
            membership = RaftMembership.decode_untrusted(header[_SNAPSHOT_HEADER.size :])
        except WireError as cause:
            raise self._corrupt("the snapshot's membership is unreadable") from cause
        return RaftSnapshot(index=index, term=term, membership=membership, data=data)

    # Sealing --------------------------------------------------------------------------------------

    def _seal(self, location: bytes, data: bytes) -> bytes:
        """Encrypt a record, and return the key number, the nonce and the ciphertext.

        The record's location and this member's identity are authenticated with it.
        """
        number = self._keys.current
        nonce = secrets.token_bytes(NONCE_BYTES)
        sealed = AESGCM(self._keys.keys[number]).encrypt(nonce, data, location + self._owner)
        return number.to_bytes(_KEY_NUMBER_BYTES, "big") + nonce + sealed

    def _unseal(self, location: bytes, sealed: bytes) -> bytes:
        if len(sealed) < _KEY_NUMBER_BYTES + NONCE_BYTES:
            raise self._corrupt("a record is too short")
        key = self._keys.keys.get(int.from_bytes(sealed[:_KEY_NUMBER_BYTES], "big"))
        if key is None:
            raise self._corrupt("a record is sealed under an unknown data key")
        nonce = sealed[_KEY_NUMBER_BYTES : _KEY_NUMBER_BYTES + NONCE_BYTES]
        data = sealed[_KEY_NUMBER_BYTES + NONCE_BYTES :]
        try:
            return AESGCM(key).decrypt(nonce, data, location + self._owner)
        except InvalidTag as cause:
            what = location.split(b"\0")[0].decode()
            raise self._corrupt(f"the seal of a record ({what}) is broken") from cause


def _entry_location(index: int, term: int, kind: int) -> bytes:
    return b"entry\0" + struct.pack(">QQB", index, term, kind)


def _chunk_location(seq: int, index: int, term: int) -> bytes:
    """Return the associated data that binds a chunk to its position in a snapshot."""
    return b"snapshot\0" + struct.pack(">QQQ", seq, index, term)
