"""The files of a Docker manager, which ``swarm migrate`` reads."""

from __future__ import annotations

import json
import time
from typing import Final

import google_crc32c
from support.docker import docker_files as files

from fuzz.manager import _refusals
from fuzz.source import Source
from manager.migrate.convert import convert
from manager.migrate.docker_state import DockerState
from manager.migrate.report import describe
from manager.migrate.sealing import data_keys_untrusted
from manager.migrate.wal import Wal
from manager.store import Store
from swarm.api.docker.swarmkit import objects_pb2
from swarm.api.overswarm.dockerd import raft_pb2

_UNLOCK_KEY: Final = b"u" * 32
_BLUE: Final = files.network("blue")
_WEB: Final = files.service("web", "blue")
_OBJECTS: Final = (
    *files.basics(),
    _BLUE,
    _WEB,
    files.task(_WEB, on=(_BLUE, "10.1.0.9/16")),
    files.secret("s"),
    objects_pb2.Config(id="f"),
)


def key_file(data: bytes) -> None:
    with _refusals():
        assert {len(key) for key in data_keys_untrusted(data, _UNLOCK_KEY)} == {32}


def log_file(data: bytes) -> None:
    """Frames and checksums."""
    with _refusals():
        _replay(data + bytes(8))


def log_records(data: bytes) -> None:
    """Records with valid checksums, which the fuzzer would not find by itself."""
    source, log = Source(data), files.Log(key=None)
    while choice := source.byte():
        match choice % 5:
            case 0:
                log.record(source.byte() % 7, source.fill(raft_pb2.Entry()).SerializeToString())
            case 1:
                log.entry(source.fill(raft_pb2.Request()).SerializeToString())
            case 2:
                log.entry(source.fill(raft_pb2.MemberChange()).SerializeToString(), kind=1)
            case 3:
                log.add(files.secret(source.text()), action=source.byte() % 5, commit=False)
            case _:
                log.index = max(log.index - source.byte() % 3, 0)
    with _refusals():
        _replay(bytes(log.tail))


def snapshot(data: bytes) -> None:
    """The content of a snapshot file, below its checksum."""
    file = raft_pb2.SnapshotFile(crc=google_crc32c.value(data), data=data)
    for content in (data, file.SerializeToString()):
        with _refusals():
            DockerState().load_snapshot_untrusted(content, [files.DATA_KEY])


def objects(data: bytes) -> None:
    """Changed and added objects.

    Whatever the conversion returns, a manager must be able to restore.
    """
    source = Source(data, ("m1", "w1", "blue", "web", "10.1.0.9/16"))
    state = DockerState(node_id="m1")
    changed = []
    while choice := source.byte():
        item = _OBJECTS[choice % len(_OBJECTS)]
        changed.append(source.fill(type(item).FromString(item.SerializeToString())))
    for item in (*_OBJECTS, *changed):
        state.objects[files.kind_of(item)][item.id] = item.SerializeToString()
    result = None
    with _refusals():
        result = convert(state, time.time_ns())
    if result is not None:
        json.dumps(describe(state, result.view, result.findings))
        Store(clock_ns=lambda: 0).restore(result.state.index, result.state.snapshot)


def _replay(data: bytes) -> None:
    wal = Wal()
    wal.read_untrusted(data, last=True)
    DockerState().replay_untrusted(wal, [files.DATA_KEY])


def _example_log() -> bytes:
    log = files.Log(key=None)
    log.member(1, "m1")
    log.add(files.secret("s"))
    return bytes(log.tail)


TARGETS: Final = (key_file, log_file, log_records, snapshot, objects)

EXAMPLES: Final = {
    "key_file": [files.key_file(_UNLOCK_KEY, fips=fips) for fips in (False, True)],
    "log_file": [_example_log()],
    "snapshot": [raft_pb2.SnapshotFile.FromString(files.snapshot_file(3, [_WEB], None)).data],
}
