"""The files that a crash leaves: no synced write is lost silently, and a torn one does no harm."""

import random
import resource
import shutil
import subprocess
import sys
from contextlib import closing

import pytest
from support.lab.releases import LAST, V0_7, Release

from manager.raft.errors import CorruptStateError
from manager.raft.messages import RaftEntry
from manager.raft.ready import HardState, WriteBatch
from manager.raft.storage import RaftStorage
from manager.replication import LogIdentity

IDENTITY = LogIdentity(cluster_id="c1", raft_id=7, node_id="n7")
WAL, COUNT = "raft.db-wal", "raft.db-count"
WRITES = 4
SECTOR = 512
PADDING = 24 + 4096
"""SQLite pads a transaction by repeating its last frame."""


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    """The files of an open storage with 0 to ``WRITES`` entries, written one at a time."""
    directory = tmp_path_factory.mktemp("raft")
    with closing(RaftStorage.create(directory, IDENTITY)) as storage:
        storage.load()
        history = [files_in(directory)]
        for index in range(1, WRITES + 1):
            entry = RaftEntry(index=index, term=1, data=bytes(3000))
            storage.save(WriteBatch(state=HardState(term=1), entries=(entry,), keep_to=index - 1))
            history.append(files_in(directory))
    return history


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "raft"


def put(directory, files):
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, content in files.items():
        if content is not None:
            (directory / name).write_bytes(content)


def entries_in(directory):
    with closing(RaftStorage.open(directory)) as storage:
        return len(storage.load().entries)


def assert_refused(directory):
    for _ in range(2):
        with pytest.raises(CorruptStateError, match=r"raft\.db is damaged"):
            entries_in(directory)


def flipped(content, position):
    return content[:position] + bytes([content[position] ^ 4]) + content[position + 1 :]


def positions(start, stop):
    return [start, stop - 1, *random.Random(stop).sample(range(start, stop), 6)]


@pytest.mark.parametrize("written_back", [0, WRITES], ids=["power failure", "killed"])
def test_all_synced_writes_survive(history, directory, written_back):
    put(directory, history[-1] | {COUNT: history[written_back][COUNT]})
    assert entries_in(directory) == WRITES


def test_a_torn_write_is_dropped_whichever_sectors_have_arrived(history, directory):
    before, whole = history[-2], history[-1][WAL][:-PADDING]
    start = len(before[WAL])
    rng = random.Random(1)
    for _ in range(12):
        torn = bytearray(whole[: rng.choice((len(whole), rng.randrange(start, len(whole))))])
        for position in rng.sample(range(start, len(whole)), rng.randint(1, 4)):
            sector = slice(position // SECTOR * SECTOR, (position // SECTOR + 1) * SECTOR)
            torn[sector] = rng.randbytes(len(torn[sector]))
        put(directory, before | {WAL: torn})
        assert entries_in(directory) == WRITES - 1
        assert entries_in(directory) == WRITES - 1


@pytest.mark.parametrize("sector", [512, 4096])
@pytest.mark.parametrize("synced", range(1, WRITES + 1))
def test_a_garbled_sector_of_the_next_write_spares_synced_ones(history, directory, sector, synced):
    wal = history[synced][WAL]
    torn = wal[: len(wal) // sector * sector] + b"\xa5" * sector
    put(directory, history[synced] | {WAL: torn, COUNT: history[0][COUNT]})
    assert entries_in(directory) == synced


def test_a_commit_needs_no_file_descriptor(tmp_path):
    directory = tmp_path / "a?b#c%41"  # These characters are special in SQLite's URIs.
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    entries = tuple(RaftEntry(index=n, term=1, data=bytes(100_000)) for n in range(1, 21))
    with closing(RaftStorage.create(directory, IDENTITY)) as storage:
        storage.load()
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            for _ in range(2):  # This replaces the entries, and fills the WAL.
                storage.save(WriteBatch(state=HardState(term=1), entries=entries))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert entries_in(directory) == len(entries)


def test_damage_anywhere_in_the_wal_of_a_killed_process_is_detected(history, directory):
    wal = history[-1][WAL]
    for position in positions(0, len(history[-2][WAL])) + positions(
        len(history[-2][WAL]), len(wal) - PADDING
    ):
        put(directory, history[-1] | {WAL: flipped(wal, position)})
        assert_refused(directory)


def test_damage_before_the_last_write_is_detected_without_a_current_count(history, directory):
    for position in positions(0, len(history[-2][WAL]) - PADDING):
        put(
            directory,
            history[-1] | {WAL: flipped(history[-1][WAL], position), COUNT: history[0][COUNT]},
        )
        assert_refused(directory)


@pytest.mark.parametrize("lost", [[WAL], [COUNT], [WAL, COUNT]], ids="+".join)
@pytest.mark.parametrize("content", [None, b""], ids=["missing", "empty"])
def test_an_incomplete_copy_is_detected(history, directory, lost, content):
    put(directory, history[-1] | dict.fromkeys(lost, content))
    assert_refused(directory)


def test_a_wal_that_ends_after_an_earlier_write_is_detected(history, directory):
    put(directory, history[-1] | {WAL: history[-2][WAL]})
    assert_refused(directory)


def test_a_garbled_count_does_no_harm(history, directory):
    count = history[-1][COUNT]
    put(directory, history[-1] | {COUNT: flipped(count, len(count) - 6)})
    assert entries_in(directory) == WRITES


def test_a_new_database_ignores_the_files_of_an_earlier_one(history, directory):
    put(directory, history[-1] | {"raft.db": None})
    RaftStorage.create(directory, IDENTITY).close()
    assert entries_in(directory) == 0
    RaftStorage.remove(directory)
    assert files_in(directory) == {}


_APPEND_AND_DIE = """
import os, pathlib, sys
from manager.raft.messages import RaftEntry
from manager.raft.ready import HardState, WriteBatch
from manager.raft.storage import RaftStorage

storage = RaftStorage.open(pathlib.Path(sys.argv[1]))
last = len(storage.load().entries)
for index in range(last + 1, last + 1 + int(sys.argv[2])):
    entry = RaftEntry(index=index, term=1)
    storage.save(WriteBatch(state=HardState(term=1), entries=(entry,), keep_to=index - 1))
os._exit(0)
"""


def append_and_die(python, directory, entries):
    subprocess.run([*python, "-c", _APPEND_AND_DIE, directory, str(entries)], check=True)


@pytest.mark.long
def test_a_write_takes_one_sync(directory, tmp_path):
    RaftStorage.create(directory, IDENTITY).close()
    calls = tmp_path / "calls"
    strace = "strace", f"--output={calls}", "--trace=fsync,fdatasync"
    append_and_die((*strace, sys.executable), directory, 100)
    assert 100 <= calls.read_text().count("sync(") <= 105


@pytest.mark.long
@pytest.mark.parametrize("commit", [pytest.param(V0_7, marks=pytest.mark.release), LAST])
def test_this_release_continues_after_the_crash_of_an_earlier_one(
    history, directory, tmp_path, commit
):
    release = Release.extract(commit, tmp_path / "release")
    put(directory, history[-1])
    # Only the last release must also continue after this one.
    third = release.python if commit == LAST else [sys.executable]
    for python in (release.python, [sys.executable], third):
        append_and_die(python, directory, 2)
    assert entries_in(directory) == WRITES + 6
