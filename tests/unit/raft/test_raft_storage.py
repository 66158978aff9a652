"""The state on disk: what it keeps, and which damage it detects."""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import sqlite3
import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.harness.examples import examples

from manager.raft import storage as storage_module
from manager.raft.errors import CorruptStateError, RaftLockedError, StorageError
from manager.raft.keys import is_locked, rewrap
from manager.raft.membership import RaftMembership
from manager.raft.messages import EntryKind, RaftEntry, RaftSnapshot
from manager.raft.ready import HardState, StoredState, WriteBatch
from manager.raft.storage import DATABASE, KEY_FILE, RaftStorage
from manager.replication import LogIdentity, LogMember

IDENTITY = LogIdentity(cluster_id="c1", raft_id=7, node_id="n7")
GROUP = RaftMembership(members={7: LogMember(raft_id=7, node_id="n7", addr="a7")})
UNLOCK = b"u" * 32


@pytest.fixture(autouse=True, scope="module")
def _small_chunks() -> Iterator[None]:
    """Split snapshots into several rows without making them large."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage_module, "CHUNK_BYTES", 50_000)
        yield


def _entries(first: int, terms: list[int]) -> tuple[RaftEntry, ...]:
    return tuple(
        RaftEntry(index=i, term=term, kind=EntryKind.COMMAND, data=b"secret %d/%d" % (i, term))
        for i, term in enumerate(terms, first)
    )


def _filled(directory: Path, unlock_key: bytes | None = None) -> StoredState:
    """Create a state with a snapshot at 4 and entries 3 to 8; return what loading it must give."""
    storage = RaftStorage.create(directory, IDENTITY, unlock_key=unlock_key)
    assert storage.load().empty
    storage.save(WriteBatch(state=HardState(term=1), entries=_entries(1, [1, 1, 1, 1])))
    snapshot = RaftSnapshot(index=4, term=1, membership=GROUP, data=os.urandom(120_000))
    storage.save(
        WriteBatch(
            state=HardState(term=2, vote=7, commit=4),
            entries=_entries(5, [2, 2, 2, 2]),
            first_index=3,
            prev_term=1,
            keep_to=4,
            snapshot=snapshot,
        )
    )
    storage.close()
    return StoredState(
        state=HardState(term=2, vote=7, commit=4),
        snapshot=snapshot,
        first_index=3,
        prev_term=1,
        entries=_entries(3, [1, 1, 2, 2, 2, 2]),
        incarnation=2,
    )


def _load(directory: Path, unlock_key: bytes | None = None) -> StoredState:
    storage = RaftStorage.open(directory, unlock_key=unlock_key)
    try:
        return storage.load()
    finally:
        storage.close()


def _edit(directory: Path, *statements: str) -> None:
    connection = sqlite3.connect(directory / DATABASE, isolation_level=None)
    for statement in statements:
        connection.execute(statement)
    connection.close()


def test_what_was_saved_is_loaded(tmp_path: Path) -> None:
    """Each load also counts a start."""
    wanted = _filled(tmp_path)
    assert _load(tmp_path) == wanted
    assert _load(tmp_path).incarnation == 3


def test_a_new_leaders_entries_replace_the_old_ones(tmp_path: Path) -> None:
    _filled(tmp_path)
    storage = RaftStorage.open(tmp_path)
    storage.load()
    storage.save(
        WriteBatch(
            state=HardState(term=5),
            entries=_entries(6, [5]),
            first_index=3,
            prev_term=1,
            keep_to=5,
        )
    )
    storage.close()
    loaded = _load(tmp_path)
    assert [(e.index, e.term) for e in loaded.entries] == [(3, 1), (4, 1), (5, 2), (6, 5)]
    assert loaded.snapshot.index == 4


def test_an_installed_snapshot_replaces_the_whole_log(tmp_path: Path) -> None:
    _filled(tmp_path)
    storage = RaftStorage.open(tmp_path)
    storage.load()
    storage.save(
        WriteBatch(
            state=HardState(term=9),
            first_index=21,
            prev_term=8,
            keep_to=20,
            snapshot=RaftSnapshot(index=20, term=8, membership=GROUP, data=b""),
        )
    )
    storage.close()
    loaded = _load(tmp_path)
    assert (loaded.entries, loaded.snapshot.index, loaded.first_index) == ((), 20, 21)


def test_a_log_can_begin_after_a_snapshot(tmp_path: Path) -> None:
    snapshot = RaftSnapshot(index=40, term=1, membership=GROUP, data=os.urandom(120_000))
    with contextlib.closing(RaftStorage.create(tmp_path, IDENTITY, snapshot=snapshot)) as storage:
        found = storage.load()
    assert (found.snapshot, found.entries) == (snapshot, ())
    assert (found.first_index, found.prev_term, found.state.commit) == (41, 1, 40)


def test_entries_are_encrypted_and_files_are_private(tmp_path: Path) -> None:
    _filled(tmp_path / "raft")
    for path in (tmp_path / "raft").iterdir():
        assert b"secret" not in path.read_bytes()
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "raft").stat().st_mode) == 0o700


EDITS: dict[str, tuple[str, ...]] = {
    "first entry missing": ("DELETE FROM log WHERE idx = 3",),
    "middle entry missing": ("DELETE FROM log WHERE idx = 6",),
    "last entry missing": ("DELETE FROM log WHERE idx = 8",),
    "entry too many": ("INSERT INTO log SELECT 9, term, kind, sealed FROM log WHERE idx = 8",),
    "entries exchanged": (
        "UPDATE log SET sealed = (SELECT sealed FROM log WHERE idx = 7) WHERE idx = 6",
    ),
    "term altered": ("UPDATE log SET term = 3 WHERE idx = 8",),
    "kind altered": ("UPDATE log SET kind = 2 WHERE idx = 8",),
    "kind unknown": ("UPDATE log SET kind = 77 WHERE idx = 8",),
    "state missing": ("DELETE FROM meta WHERE name = 'state'",),
    "state is another record": (
        (
            "UPDATE meta SET value = (SELECT value FROM meta WHERE name = 'incarnation') "
            "WHERE name = 'state'"
        ),
    ),
    "state shortened": ("UPDATE meta SET value = x'00' WHERE name = 'state'",),
    "state of another key": (
        "UPDATE meta SET value = x'00000009' || substr(value, 5) WHERE name = 'state'",
    ),
    "incarnation missing": ("DELETE FROM meta WHERE name = 'incarnation'",),
    "identity altered": (
        (
            "UPDATE meta SET value = CAST(replace(CAST(value AS TEXT), 'n7', 'n8') AS BLOB) "
            "WHERE name = 'identity'"
        ),
    ),
    "identity unreadable": ("UPDATE meta SET value = x'7b7d' WHERE name = 'identity'",),
    "snapshot header missing": ("DELETE FROM snapshot WHERE seq = 0",),
    "snapshot part missing": ("DELETE FROM snapshot WHERE seq = 2",),
    "snapshot end missing": ("DELETE FROM snapshot WHERE seq = 3",),
    "snapshot gone": ("DELETE FROM snapshot",),
    "snapshot parts exchanged": (
        "UPDATE snapshot SET sealed = (SELECT sealed FROM snapshot WHERE seq = 1) WHERE seq = 2",
    ),
    "table gone": ("DROP TABLE log",),
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_changed_records_are_detected(tmp_path: Path, edit: tuple[str, ...]) -> None:
    """The error names the file and says what to do."""
    _filled(tmp_path)
    _edit(tmp_path, *edit)
    with pytest.raises(StorageError, match=r"raft\.db") as caught:
        _load(tmp_path)
    assert "this one joins them again" in str(caught.value)


def test_an_empty_database_is_damaged(tmp_path: Path) -> None:
    _filled(tmp_path)
    (tmp_path / "raft.db").write_bytes(b"")
    with pytest.raises(CorruptStateError, match="swarm restore"):
        _load(tmp_path)


def test_an_older_state_record_is_detected(tmp_path: Path) -> None:
    storage = RaftStorage.create(tmp_path, IDENTITY)
    storage.load()
    storage.save(WriteBatch(state=HardState(term=1), entries=_entries(1, [1])))
    storage.close()
    old = sqlite3.connect(tmp_path / DATABASE)
    record = old.execute("SELECT value FROM meta WHERE name = 'state'").fetchone()[0]
    old.close()
    storage = RaftStorage.open(tmp_path)
    storage.load()
    storage.save(WriteBatch(state=HardState(term=1), entries=_entries(2, [1]), keep_to=1))
    storage.close()
    _edit(tmp_path, f"UPDATE meta SET value = x'{record.hex()}' WHERE name = 'state'")
    with pytest.raises(CorruptStateError, match="ends at 2 instead of 1"):
        _load(tmp_path)


@pytest.mark.parametrize("seed", range(4))
def test_flipped_bits_are_detected(tmp_path: Path, seed: int) -> None:
    """Or they are in unused space and change nothing."""
    rng = random.Random(seed)
    wanted = _filled(tmp_path / "good")
    pristine = (tmp_path / "good" / DATABASE).read_bytes()
    refused = 0
    for trial in range(12):
        place = tmp_path / str(trial)
        shutil.copytree(tmp_path / "good", place)
        position = rng.randrange(len(pristine))
        damaged = bytearray(pristine)
        damaged[position] ^= 1 << rng.randrange(8)
        (place / DATABASE).write_bytes(damaged)
        try:
            loaded = _load(place)
        except StorageError:
            refused += 1
            continue
        assert loaded == wanted, f"byte {position} changed what was loaded"
    assert refused > 0


def test_a_truncated_file_is_detected(tmp_path: Path) -> None:
    _filled(tmp_path / "good")
    pristine = (tmp_path / "good" / DATABASE).read_bytes()
    for size in (0, 50, 4096, 4096 * 3, 4096 * 4 + 100, len(pristine) - 4096):
        place = tmp_path / str(size)
        shutil.copytree(tmp_path / "good", place)
        (place / DATABASE).write_bytes(pristine[:size])
        with pytest.raises(StorageError):
            _load(place)


class _PowerFailureError(Exception):
    """Stands for the end of the process."""


class _FailingConnection:
    """Fails before its Nth statement, as if the power failed."""

    def __init__(self, inner: sqlite3.Connection, after: int) -> None:
        self._inner = inner
        self._left = after

    def _count(self) -> None:
        self._left -= 1
        if self._left < 0:
            raise _PowerFailureError

    def execute(self, sql: str, parameters: tuple[object, ...] = ()) -> sqlite3.Cursor:
        self._count()
        return self._inner.execute(sql, parameters)

    def close(self) -> None:
        self._inner.close()

    def executemany(self, sql: str, rows: list[tuple[object, ...]]) -> sqlite3.Cursor:
        self._count()
        return self._inner.executemany(sql, rows)

    @property
    def in_transaction(self) -> bool:
        """Prevents a rollback: after a power failure there is none."""
        return False


def test_a_crash_between_any_two_statements_leaves_the_old_state(tmp_path: Path) -> None:
    """The files are copied at that moment and opened again."""
    wanted = _filled(tmp_path / "good")
    batch = WriteBatch(
        state=HardState(term=9, vote=3, commit=8),
        entries=_entries(7, [9, 9, 9]),
        first_index=3,
        prev_term=1,
        keep_to=6,
        snapshot=RaftSnapshot(index=5, term=2, membership=GROUP, data=b"new" * 30_000),
    )
    survived = 0
    for step in range(40):
        storage = RaftStorage.open(tmp_path / "good")
        storage.load()
        shutil.rmtree(tmp_path / "crash", ignore_errors=True)
        connection = storage._connection
        storage._database.connection = _FailingConnection(connection, step)  # type: ignore[assignment]
        try:
            storage.save(batch)
        except _PowerFailureError:
            shutil.copytree(tmp_path / "good", tmp_path / "crash")
            loaded = _load(tmp_path / "crash")
            assert (loaded.state, loaded.entries) == (wanted.state, wanted.entries)
            assert loaded.snapshot == wanted.snapshot
            survived += 1
            connection.rollback()
            storage.close()
            continue
        storage.close()
        break
    assert survived >= 6
    assert _load(tmp_path / "good").state == batch.state


def test_a_failed_write_changes_nothing(tmp_path: Path) -> None:
    wanted = _filled(tmp_path)
    storage = RaftStorage.open(tmp_path)
    storage.load()
    pages = storage._connection.execute("PRAGMA page_count").fetchone()[0]
    storage._connection.execute(f"PRAGMA max_page_count = {pages}")
    big = RaftEntry(index=9, term=2, data=bytes(1_000_000))
    batch = WriteBatch(
        state=HardState(term=7), entries=(big,), first_index=3, prev_term=1, keep_to=8
    )
    with pytest.raises(StorageError, match="full"):
        storage.save(batch)
    storage.close()
    assert _load(tmp_path).state == wanted.state


def test_two_processes_cannot_open_the_same_state(tmp_path: Path) -> None:
    _filled(tmp_path)
    first = RaftStorage.open(tmp_path)
    with pytest.raises(StorageError, match="Another process"):
        RaftStorage.open(tmp_path)
    first.close()
    RaftStorage.open(tmp_path).close()


def test_existing_state_is_not_overwritten(tmp_path: Path) -> None:
    _filled(tmp_path)
    with pytest.raises(StorageError, match="not overwritten"):
        RaftStorage.create(tmp_path, IDENTITY)


def test_other_versions_are_rejected(tmp_path: Path) -> None:
    _filled(tmp_path)
    _edit(tmp_path, "UPDATE meta SET value = x'39' WHERE name = 'format'")
    with pytest.raises(StorageError, match="a newer release"):
        _load(tmp_path)


def test_an_interrupted_creation_is_repeated(tmp_path: Path) -> None:
    (tmp_path / f"{DATABASE}.new").write_bytes(b"half")
    assert not RaftStorage.exists(tmp_path)
    RaftStorage.create(tmp_path, IDENTITY).close()
    assert _load(tmp_path).empty


def test_autolock_needs_the_unlock_key(tmp_path: Path) -> None:
    wanted = _filled(tmp_path, unlock_key=UNLOCK)
    assert is_locked(tmp_path / KEY_FILE)
    with pytest.raises(RaftLockedError, match="locked"):
        _load(tmp_path)
    with pytest.raises(RaftLockedError, match="not the unlock key"):
        _load(tmp_path, b"x" * 32)
    assert _load(tmp_path, UNLOCK).entries == wanted.entries
    with pytest.raises(RaftLockedError):
        rewrap(tmp_path / KEY_FILE, b"x" * 32, None)
    rewrap(tmp_path / KEY_FILE, UNLOCK, b"v" * 32)
    assert _load(tmp_path, b"v" * 32).entries == wanted.entries
    rewrap(tmp_path / KEY_FILE, b"v" * 32, None)
    assert not is_locked(tmp_path / KEY_FILE)
    assert _load(tmp_path).entries == wanted.entries


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.unlink(),
        lambda path: path.write_text("{"),
        lambda path: path.write_text('{"version": 1, "wrap": "clear", "keys": {}}'),
        lambda path: path.write_text('{"version": 1, "wrap": "clear", "keys": {"1": "AAAA"}}'),
        lambda path: path.write_text('{"version": 1, "wrap": "clear", "keys": {"x": 5}}'),
        lambda path: path.write_text('{"version": 2, "wrap": "clear", "keys": {}}'),
        lambda path: path.write_text("[]"),
    ],
    ids=["missing", "cut", "no-keys", "short-key", "bad-number", "version", "shape"],
)
def test_a_damaged_key_file_is_rejected(tmp_path: Path, damage: Callable[[Path], object]) -> None:
    _filled(tmp_path)
    damage(tmp_path / KEY_FILE)
    with pytest.raises(CorruptStateError, match=r"raft\.key"):
        _load(tmp_path)


def test_data_key_rotation_seals_everything_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old key opens nothing left on disk, and an interrupted rotation is finished later."""
    wanted = _filled(tmp_path)
    with contextlib.closing(sqlite3.connect(tmp_path / DATABASE)) as connection:
        sealed = [
            *connection.execute("SELECT sealed FROM log"),
            *connection.execute("SELECT sealed FROM snapshot"),
            *connection.execute("SELECT value FROM meta WHERE name IN ('state', 'incarnation')"),
        ]
    old_key_file = (tmp_path / KEY_FILE).read_bytes()
    storage = RaftStorage.open(tmp_path)
    before = {path: path.read_bytes() for path in tmp_path.glob(f"{DATABASE}*")}
    storage.load()
    storage.rotate_data_key(UNLOCK)
    left = b"".join(path.read_bytes() for path in tmp_path.glob(f"{DATABASE}*"))
    storage.close()
    assert _load(tmp_path, UNLOCK).entries == wanted.entries
    new_key_file = (tmp_path / KEY_FILE).read_bytes()
    assert len(sealed) > 5
    assert [row for row in sealed if row[0][16:40] in left] == []
    (tmp_path / KEY_FILE).write_bytes(old_key_file)
    with pytest.raises(CorruptStateError, match="unknown data key"):
        _load(tmp_path)
    # The crash: both keys in the file, everything still under the old one.
    (tmp_path / KEY_FILE).write_bytes(old_key_file)
    for path, content in before.items():
        path.write_bytes(content)
    storage = RaftStorage.open(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(RaftStorage, "_reseal", lambda *_: None)
        storage.rotate_data_key(UNLOCK)
    storage.close()
    assert (tmp_path / KEY_FILE).read_bytes() != new_key_file
    assert _load(tmp_path, UNLOCK).entries == wanted.entries
    assert len((tmp_path / KEY_FILE).read_bytes()) == len(new_key_file)


@settings(max_examples=examples(25), deadline=None)
@given(
    steps=st.lists(
        st.tuples(st.integers(0, 3), st.lists(st.integers(1, 3), max_size=4)), max_size=6
    )
)
def test_batches_change_the_log_like_a_list(
    tmp_path_factory: pytest.TempPathFactory, steps: list[tuple[int, list[int]]]
) -> None:
    directory = tmp_path_factory.mktemp("raft")
    storage = RaftStorage.create(directory, IDENTITY)
    storage.load()
    model: list[RaftEntry] = []
    for term, (back, sizes) in enumerate(steps, start=1):
        keep = max(0, len(model) - back)
        fresh = tuple(
            RaftEntry(index=keep + i, term=term, data=bytes(size))
            for i, size in enumerate(sizes, 1)
        )
        storage.save(WriteBatch(state=HardState(term=term), entries=fresh, keep_to=keep))
        model = model[:keep] + list(fresh)
    storage.close()
    assert list(_load(directory).entries) == model
