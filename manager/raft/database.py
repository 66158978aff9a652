"""An SQLite database that needs one sync per transaction, and never loses one silently.

SQLite takes a damaged byte in its write-ahead log (WAL) for the end of that log, and drops all
later transactions without an error. A Raft member that forgets what it has confirmed endangers its
group. Every transaction therefore stores its own number, and two other places show how high that
number must be:

- The *count file* gets the number after each sync. It is not synced itself, so after a power
  failure it may be behind, but it is never ahead.
- The WAL's raw bytes contain the numbers of dropped transactions too. A transaction begins only
  after the previous one is synced, so only the last one may be incomplete.

A power failure can garble the whole sector that is being written. SQLite is therefore told to pad
each transaction, so that the next one begins in another sector of 4 KiB.
"""

from __future__ import annotations

import os
import re
import sqlite3
import struct
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import BinaryIO, Final

from manager.raft.errors import CorruptStateError, StorageError, remedy
from swarm.errors import InvariantError
from swarm.util.files import replace_file, sync_directory

CHECKPOINT_PAGES: Final = 400
"""Size of the WAL at which it is moved into the database file, which takes three more syncs."""

MAX_IDLE_WAL_BYTES: Final = 2 * 1024 * 1024
"""Size to which the WAL shrinks again after a large transaction, such as a snapshot."""

_COUNT_PREFIX: Final = b"overswarm-writes"
_COUNT_RECORD: Final = re.compile(_COUNT_PREFIX + b"(.{8})(.{4})", re.DOTALL)
_META_TABLE: Final = "CREATE TABLE meta (name TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID"


class Database:
    """An open database, which no other process can use. Its table ``meta`` has named values."""

    def __init__(self, path: Path, connection: sqlite3.Connection) -> None:
        self.path = path
        self.connection = connection
        self._count = 0
        """The number of the last transaction."""
        self._count_writer: BinaryIO | None = None
        """The count file. It stays open, so that a commit needs no free file descriptor."""

    @classmethod
    @contextmanager
    def creating(cls, path: Path) -> Iterator[Database]:
        """Yield a new database to fill. It appears at ``path`` only once it is complete."""
        scratch = _companion(path, ".new")
        with translate_errors(scratch):
            remove_database(path)
            remove_database(scratch)
            os.close(os.open(scratch, os.O_CREAT | os.O_EXCL, 0o600))
            with closing(_connect(scratch)) as connection:
                connection.execute("PRAGMA journal_mode = MEMORY")
                with _transaction(connection):
                    connection.execute(_META_TABLE)
                    yield cls(scratch, connection)
            scratch.replace(path)
            remove_database(scratch)  # Recent versions of SQLite leave an empty journal.
            sync_directory(path.parent)

    @classmethod
    def open(cls, path: Path) -> Database:
        """Open and lock a database. Call :meth:`recover` before the first transaction."""
        return cls(path, _connect(path))

    def recover(self) -> None:
        """Check that no synced transaction is missing, and prepare for new ones.

        Raises:
            CorruptStateError: a transaction or the count file is missing.
        """
        self._count = _highest_count(self.get("writes") or b"")
        (mode,) = self.connection.execute("PRAGMA journal_mode").fetchone()
        if mode == "wal":
            self._check_count()
            if self._wal.stat().st_size:
                self.erase_wal()  # After a crash, its last transaction may lack the padding.
        else:
            self._begin_wal()
        self._count_writer = self._count_file.open("r+b", buffering=0)

    def _begin_wal(self) -> None:
        """Start the WAL and the count of a new database.

        Stored data: before 0.8, a database had neither.
        """
        replace_file(self._count_file, _encode_count(self._count), durable=True)
        (mode,) = self.connection.execute("PRAGMA journal_mode = WAL").fetchone()
        if mode != "wal":
            raise StorageError(f"SQLite cannot keep a write-ahead log for {self.path}.")

    def close(self) -> None:
        """Move the WAL into the database file, and let other processes open that."""
        if self._count_writer is not None:
            self._count_writer.close()
        self.connection.close()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the enclosed statements as one transaction, which is on disk when the block ends."""
        if self._count_writer is None:
            raise InvariantError("the database was used before its recovery")
        count = self._count + 1
        with _transaction(self.connection):
            yield
            self.put("writes", _encode_count(count))
        self._count = count
        os.pwrite(self._count_writer.fileno(), _encode_count(count), 0)

    def erase_wal(self) -> None:
        """Move the WAL into the database file and empty it, so that no deleted record remains."""
        self.connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        with self._wal.open("rb") as file:
            os.fsync(file.fileno())

    def get(self, name: str) -> bytes | None:
        """Return a value of the table ``meta``, or None if there is none."""
        row = self.connection.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchone()
        return row[0] if row is not None and isinstance(row[0], bytes) else None

    def put(self, name: str, value: bytes) -> None:
        """Set a value of the table ``meta``."""
        self.connection.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, value))

    @property
    def _count_file(self) -> Path:
        return _companion(self.path, "-count")

    @property
    def _wal(self) -> Path:
        return _companion(self.path, "-wal")

    def _check_count(self) -> None:
        recorded = self._count_file.read_bytes() if self._count_file.exists() else b""
        # A crash cannot change the file's size, but it can garble its content.
        if len(recorded) != len(_encode_count(0)):
            raise corrupt(self.path, f"{self._count_file.name} is missing or incomplete")
        synced = max(_highest_count(recorded), _highest_count(self._read_wal()) - 1)
        if self._count < synced:
            # Closing the database deletes the WAL, and the next start must fail too.
            replace_file(self._count_file, _encode_count(synced), durable=True)
            raise corrupt(self.path, f"it has only {self._count} of {synced} writes")

    def _read_wal(self) -> bytes:
        """Return the WAL's content, and sync it: a killed process may not have done so."""
        with self._wal.open("rb") as file:
            content = file.read()
            if content:
                os.fsync(file.fileno())
        return content


def remove_database(path: Path) -> None:
    """Delete a database that is not open, with the files that belong to it."""
    for suffix in ("", "-wal", "-journal", "-count"):
        _companion(path, suffix).unlink(missing_ok=True)


@contextmanager
def translate_errors(path: Path) -> Iterator[None]:
    """Turn the errors of SQLite and of the file system into a StorageError that names the file."""
    try:
        yield
    except sqlite3.OperationalError as cause:
        if "locked" in str(cause):
            raise StorageError(f"Another process uses {path}; stop it first.") from cause
        # Either a table is missing, as in an empty file, or a value cannot be decoded. The latter
        # error has no code.
        if getattr(cause, "sqlite_errorcode", None) in {None, sqlite3.SQLITE_ERROR}:
            raise corrupt(path, str(cause)) from cause
        raise _unusable(path, str(cause)) from cause
    except (sqlite3.DatabaseError, struct.error) as cause:
        raise corrupt(path, str(cause)) from cause
    except OSError as cause:
        raise _unusable(path, cause.strerror or str(cause)) from cause


def corrupt(path: Path, detail: str) -> CorruptStateError:
    """Return the error for a damaged database, which includes the remedy."""
    return CorruptStateError(
        f"The raft state in {path} is damaged ({detail}). It is not used, because a manager that "
        f"has lost acknowledged entries endangers the others. {remedy(path)}"
    )


def _unusable(path: Path, detail: str) -> StorageError:
    return StorageError(
        f"Cannot read or write {path}: {detail}. Check the free space and the health of its disk."
    )


def _companion(path: Path, suffix: str) -> Path:
    return path.with_name(path.name + suffix)


def _encode_count(count: int) -> bytes:
    number = count.to_bytes(8, "big")
    return _COUNT_PREFIX + number + zlib.crc32(number).to_bytes(4, "big")


def _highest_count(data: bytes) -> int:
    """Return the highest transaction number in any intact record in ``data``, or 0."""
    highest = 0
    for record in _COUNT_RECORD.finditer(data):
        count = int.from_bytes(record[1], "big")
        if record[0] == _encode_count(count):
            highest = max(highest, count)
    return highest


def _connect(path: Path) -> sqlite3.Connection:
    uri = f"{path.absolute().as_uri()}?psow=0"  # Without "powersafe overwrite", commits are padded.
    connection = sqlite3.connect(
        uri, uri=True, timeout=0, isolation_level=None, check_same_thread=False
    )
    try:
        connection.execute("PRAGMA page_size = 4096")
        # The lock that keeps other processes out lasts as long as the connection.
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")
        connection.execute(f"PRAGMA journal_size_limit = {MAX_IDLE_WAL_BYTES}")
        # A large statement would otherwise open a temporary file.
        connection.execute("PRAGMA temp_store = MEMORY")
        connection.execute("PRAGMA cell_size_check = ON")
        # Overwrite deleted records, so that nothing readable with an old data key remains.
        connection.execute("PRAGMA secure_delete = ON")
        connection.execute("BEGIN EXCLUSIVE")
        connection.execute("COMMIT")
    except BaseException:
        connection.close()
        raise
    return connection


@contextmanager
def _transaction(connection: sqlite3.Connection) -> Iterator[None]:
    connection.execute("BEGIN IMMEDIATE")
    try:
        yield
        connection.execute("COMMIT")
    except BaseException:
        if connection.in_transaction:
            connection.execute("ROLLBACK")
        raise
