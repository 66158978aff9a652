"""Reading a Docker manager's files: each kind of damage gets the right result or a clear error."""

from __future__ import annotations

import pytest
from support.docker import docker_files as files
from support.docker.docker_files import REMOVE, UPDATE, Log, secret, write

from manager.migrate import docker_state, wal
from manager.migrate.docker_state import LOG_DIR, read_docker_state
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.dockerd import raft_pb2
from swarm.errors import HostError, PermissionDeniedError, PreconditionError, WireError

UNLOCK_KEY = b"u" * 32


def secrets(state) -> dict[str, bytes]:
    found = map(objects_pb2.Secret.FromString, state.objects["secret"].values())
    return {each.id: each.spec.data for each in found}


@pytest.fixture
def log() -> Log:
    log = Log()
    log.member(1, "m1")
    log.entry(b"")  # of a new leader
    log.add(secret("a"))
    return log


def test_entries_create_update_and_remove_objects(tmp_path, log):
    log.add(secret("b"), secret("c"))
    log.add(secret("a", b"new"), action=UPDATE)
    log.add(secret("b"), action=REMOVE)
    state = read_docker_state(write(tmp_path, log))
    assert secrets(state) == {"a": b"new", "c": b"data"}
    assert (state.node_id, state.index, state.torn, state.cut_short) == ("m1", 6, False, False)


def test_the_log_continues_over_several_files(tmp_path, log):
    for name in "bc":
        log.cut()
        log.add(secret(name))
    assert secrets(read_docker_state(write(tmp_path, log))).keys() == set("abc")


@pytest.mark.parametrize("missing", [0, 1])
def test_a_missing_file_is_noticed(tmp_path, log, missing):
    for name in "bc":
        log.cut()
        log.add(secret(name))
    del log.files[sorted(log.files)[missing]]
    with pytest.raises(WireError, match="is missing"):
        read_docker_state(write(tmp_path, log))


def test_a_file_that_lacks_its_last_records_is_noticed_in_the_next(tmp_path, log):
    first, size = log.tail, len(log.tail)
    log.add(secret("b"))
    log.cut()
    del first[size:]
    with pytest.raises(WireError, match="end of the previous file is missing"):
        read_docker_state(write(tmp_path, log))


def test_only_entries_after_the_last_snapshot_are_decrypted(tmp_path):
    log = Log(key=b"a key that was replaced long ago")
    log.add(secret("gone"))
    log.cut()
    log.add(secret("gone too"))
    log.key = files.DATA_KEY
    log.add(secret("after"))
    del log.files[min(log.files)]  # Docker deletes what no snapshot needs
    snapshots = {1: b"an older one", 2: files.snapshot_file(2, [secret("before")])}
    state = read_docker_state(write(tmp_path, log, snapshots=snapshots))
    assert secrets(state).keys() == {"before", "after"}
    assert [member.node_id for member in state.members.values()] == ["m1"]


@pytest.mark.parametrize("keep", [0, 40, -1])
def test_a_truncated_snapshot_is_named(tmp_path, log, keep):
    snapshots = {3: files.snapshot_file(3, [secret("a")])[:keep]}
    with pytest.raises(WireError, match=r"cannot use .*3\.snap"):
        read_docker_state(write(tmp_path, log, snapshots=snapshots))


def test_a_new_leader_overwrites_entries_that_were_not_committed(tmp_path, log):
    log.add(secret("lost"), commit=False)
    log.add(secret("lost too"), commit=False)
    log.index -= 2
    log.add(secret("b"))
    assert secrets(read_docker_state(write(tmp_path, log))).keys() == {"a", "b"}


def test_the_last_change_counts_before_docker_has_noted_its_commit(tmp_path, log):
    log.add(secret("b"), commit=False)
    assert secrets(read_docker_state(write(tmp_path, log))).keys() == {"a", "b"}


def test_an_uncommitted_demotion_does_not_leave_a_sole_manager(tmp_path, log):
    log.member(2, "m2")
    log.entry(raft_pb2.MemberChange(type=1, raft_id=2).SerializeToString(), kind=1, commit=False)
    assert read_docker_state(write(tmp_path, log)).members.keys() == {1, 2}


def test_demoted_managers_leave_the_group(tmp_path, log):
    for raft_id in range(2, 6):
        log.member(raft_id, f"m{raft_id}")
    for raft_id in (2, 4, 5):
        log.member(raft_id, change=1)
    members = read_docker_state(write(tmp_path, log)).members.values()
    assert [member.node_id for member in members] == ["m1", "m3"]


@pytest.mark.parametrize("lost", [slice(512, None), slice(512, 1024), slice(1536, None)])
def test_a_torn_last_record_is_ignored(tmp_path, log, lost):
    assert len(log.tail) < 504
    log.add(secret("b", b"x" * 2000), commit=False)
    log.tail[lost] = bytes(len(log.tail[lost]))
    state = read_docker_state(write(tmp_path, log))
    assert (secrets(state).keys(), state.torn) == ({"a"}, True)


def test_lost_sectors_before_the_end_are_not_mistaken_for_a_torn_record(tmp_path, log):
    log.add(secret("b", b"x" * 2000))
    log.tail[512:1024] = bytes(512)
    with pytest.raises(WireError, match="is damaged"):
        read_docker_state(write(tmp_path, log))


def test_no_flipped_bit_changes_the_objects_unnoticed(log):
    def read(data: bytes):
        entries, state = wal.Wal(), docker_state.DockerState()
        entries.read_untrusted(data + bytes(64), last=True)
        state.replay_untrusted(entries, [files.DATA_KEY])
        return secrets(state)

    log.add(secret("b"))
    refused = 0
    for bit in range(8 * len(log.tail)):
        damaged = bytearray(log.tail)
        damaged[bit // 8] ^= 1 << bit % 8
        try:
            assert read(bytes(damaged)).keys() == {"a", "b"}, bit
        except WireError:
            refused += 1
    assert refused > 6 * len(log.tail)  # the rest is padding


def test_a_truncated_log_is_refused_or_reported_wherever_it_ends(log):
    for size in range(len(log.tail) + 1):
        entries = wal.Wal()
        try:
            entries.read_untrusted(bytes(log.tail[:size]), last=True)
        except WireError:
            continue
        assert entries.cut_short, size


def test_the_error_names_the_truncated_file(tmp_path, log):
    path = write(tmp_path, log) / LOG_DIR / max(log.files)
    path.write_bytes(log.tail[:-20])
    with pytest.raises(WireError, match=rf"cannot use {path}: it is truncated"):
        read_docker_state(tmp_path)


@pytest.mark.parametrize(
    ("add", "text"),
    [
        (lambda log: log.record(9, b"?"), "record of the unknown type 9"),
        (lambda log: log.entry(b"", kind=2), "entry 4: it has unknown type 2"),
        (lambda log: log.add(secret("b"), action=4), "unknown action"),
        (lambda log: log.entry(b"\x12\x05\x08\x01\x62\x01x"), "unknown action or kind of object"),
        (lambda log: log.member(2, "m2", change=3), "unknown change of managers"),
        (lambda log: log.entry(b"\xff"), "malformed Request"),
        (
            lambda log: log.record(
                wal.ENTRY, raft_pb2.Entry(index=9, data=b"x").SerializeToString()
            ),
            "entries 4 to 8 are missing",
        ),
        (
            lambda log: log.record(
                wal.HARD_STATE, raft_pb2.HardState(commit=4).SerializeToString()
            ),
            "entry 4 is committed, but missing",
        ),
    ],
)
def test_what_is_not_understood_is_never_skipped(tmp_path, log, add, text):
    add(log)
    with pytest.raises(WireError, match=text):
        read_docker_state(write(tmp_path, log))


@pytest.mark.parametrize("fips", [False, True])
def test_autolock_needs_the_right_key(tmp_path, log, fips):
    log.fips = fips
    log.add(secret("b"))
    write(tmp_path, log, key=files.key_file(UNLOCK_KEY, fips=fips))
    assert secrets(read_docker_state(tmp_path, UNLOCK_KEY)).keys() == {"a", "b"}
    with pytest.raises(PermissionDeniedError, match="is locked"):
        read_docker_state(tmp_path)
    with pytest.raises(PermissionDeniedError, match="unlock key is wrong"):
        read_docker_state(tmp_path, b"w" * 32)


def test_both_keys_are_used_while_the_key_of_the_log_is_replaced(tmp_path, log):
    log.key = b"n" * 32
    log.add(secret("b"))
    with pytest.raises(WireError, match="entry 4: it cannot be decrypted"):
        read_docker_state(write(tmp_path, log))
    write(tmp_path, log, key=files.key_file(raft_dek_pending=log.key))
    assert secrets(read_docker_state(tmp_path)).keys() == {"a", "b"}


def test_other_directories_are_refused(tmp_path, log):
    with pytest.raises(HostError, match=r"cannot read .*swarm-node\.key"):
        read_docker_state(tmp_path)
    with pytest.raises(PreconditionError, match="not the files of a manager"):
        read_docker_state(write(tmp_path, log, key=b"kek-version: 1\n"))


def test_a_file_above_the_limit_is_not_read(tmp_path, log):
    with (write(tmp_path, log) / LOG_DIR / max(log.files)).open("r+b") as file:
        file.truncate(docker_state.MAX_FILE + 1)
    with pytest.raises(HostError, match="is larger than"):
        read_docker_state(tmp_path)
