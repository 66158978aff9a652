"""Reads a swarm's objects from a Docker manager's latest snapshot and write-ahead log.

Source: SwarmKit ``manager/state/raft/storage``.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import google_crc32c
from google.protobuf.unknown_fields import UnknownFieldSet

from manager.migrate.sealing import data_keys_untrusted, parse_untrusted, unseal_untrusted
from manager.migrate.wal import Wal
from swarm.api.overswarm.dockerd import raft_pb2
from swarm.contract import CERTIFICATES
from swarm.errors import HostError, WireError
from swarm.identity.certs import CertificateError, certificates_untrusted, identity_of
from swarm.identity.keystore import CERT_FILE, KEY_FILE

LOG_DIR: Final = "raft/wal-v3-encrypted"
SNAPSHOT_DIR: Final = "raft/snap-v3-encrypted"

MAX_FILE: Final = 1 << 30
"""Maximum size of a Docker state file that is read, in bytes."""

READ_ATTEMPTS: Final = 5
"""Number of attempts to read Docker's state, which a running Docker may be modifying."""

_NAME: Final = re.compile(r"[0-9a-f]{16}-[0-9a-f]{16}")
# Types of Raft entries
_REQUEST = 0
_MEMBER_CHANGE = 1
# Types of store actions
_CREATE = 1
_UPDATE = 2
_REMOVE = 3
# Types of membership changes
_ADD_MEMBER = 0
_REMOVE_MEMBER = 1
_UPDATE_MEMBER = 2

_NEWER: Final = "this version of Overswarm cannot read it"


@dataclass(slots=True, kw_only=True)
class DockerState:
    """The state of a swarm, as read from a Docker manager's files.

    Attributes:
        node_id: that manager's node ID.
        index: index of the last applied entry.
        objects: encoded objects by kind, such as ``service``, and ID.
        members: the members of the Raft group by Raft ID.
        torn: whether the log's last record was only partly written.
        cut_short: whether the last log file lacks its preallocated space.
    """

    node_id: str = ""
    index: int = 0
    objects: defaultdict[str, dict[str, bytes]] = field(
        default_factory=lambda: defaultdict(dict), repr=False
    )
    members: dict[int, raft_pb2.Member] = field(default_factory=dict)
    torn: bool = False
    cut_short: bool = False

    def load_snapshot_untrusted(self, data: bytes, keys: Sequence[bytes]) -> None:
        """Load the state from the contents of a Docker snapshot file, or raise WireError."""
        file = parse_untrusted(raft_pb2.SnapshotFile, data)
        if not file.data or file.crc != google_crc32c.value(file.data):
            raise WireError("wrong checksum")
        sealed = parse_untrusted(raft_pb2.RaftSnapshot, file.data)
        snapshot = parse_untrusted(raft_pb2.Snapshot, unseal_untrusted(sealed.data, keys))
        if snapshot.version or len(UnknownFieldSet(snapshot.store)):
            raise WireError(f"it has an unknown version or kind of object; {_NEWER}")
        self.index = sealed.metadata.index
        self.members = {member.raft_id: member for member in snapshot.membership.members}
        for table, items in snapshot.store.ListFields():
            self.objects[table.name] = {_id_of(item): item for item in items}

    def replay_untrusted(self, wal: Wal, keys: Sequence[bytes]) -> None:
        """Apply the entries of Docker's write-ahead log, or raise WireError.

        Docker records a commit only with its next write, so the last change usually lies beyond the
        stored commit index. Such entries are applied: a sole manager has committed them, and the
        files of any other manager are only checked, never restored. However, a membership change
        that may be uncommitted never makes a manager count as the sole one.
        """
        self.torn = wal.torn
        self.cut_short = wal.cut_short
        for entry in wal.entries:
            if entry.index > wal.commit and entry.type == _MEMBER_CHANGE and len(self.members) > 1:
                break
            try:
                self._apply(entry.type, unseal_untrusted(entry.data, keys))
            except WireError as error:
                raise WireError(f"entry {entry.index}: {error}") from error
            self.index = entry.index

    def _apply(self, entry_type: int, data: bytes) -> None:
        if entry_type == _MEMBER_CHANGE:
            self._change_members(parse_untrusted(raft_pb2.MemberChange, data))
            return
        if entry_type != _REQUEST:
            raise WireError(f"it has unknown type {entry_type}; {_NEWER}")
        for action in parse_untrusted(raft_pb2.Request, data).actions:
            kind = action.WhichOneof("target")
            if kind is None or action.type not in {_CREATE, _UPDATE, _REMOVE}:
                raise WireError(f"it has an unknown action or kind of object; {_NEWER}")
            item: bytes = getattr(action, kind)
            if action.type == _REMOVE:
                self.objects[kind].pop(_id_of(item), None)
            else:
                self.objects[kind][_id_of(item)] = item

    def _change_members(self, change: raft_pb2.MemberChange) -> None:
        if change.type == _ADD_MEMBER:
            self.members[change.raft_id] = change.member
        elif change.type == _REMOVE_MEMBER:
            self.members.pop(change.raft_id, None)
        elif change.type != _UPDATE_MEMBER:
            raise WireError(f"it has an unknown change of managers; {_NEWER}")
        elif change.raft_id in self.members:
            self.members[change.raft_id].addr = change.member.addr


def read_docker_state(directory: Path, unlock_key: bytes | None = None) -> DockerState:
    """Read a Docker manager's state from a directory such as ``/var/lib/docker/swarm``.

    Docker may be running.

    Raises:
        HostError: a file cannot be read.
        PreconditionError: these are not the files of a manager.
        PermissionDeniedError: the unlock key is missing or wrong.
        WireError: a file is damaged; the text names it.
    """
    for _ in range(READ_ATTEMPTS - 1):
        before = _modification_times(directory)
        try:
            return _read(directory, unlock_key)
        except (HostError, WireError):
            if _modification_times(directory) == before:
                raise
    return _read(directory, unlock_key)


def _read(directory: Path, unlock_key: bytes | None) -> DockerState:
    state = DockerState()
    with _content(directory / CERTIFICATES / KEY_FILE) as data:
        keys = data_keys_untrusted(data, unlock_key)
    with _content(directory / CERTIFICATES / CERT_FILE) as data:
        state.node_id = identity_of(certificates_untrusted(data)[0]).node_id
    snapshots = _numbered(directory / SNAPSHOT_DIR, ".snap")
    if snapshots:
        with _content(snapshots[-1]) as data:
            state.load_snapshot_untrusted(data, keys)
    wal = Wal(state.index)
    files = _log_files(directory / LOG_DIR, state.index)
    for path in files:
        with _content(path) as data:
            wal.read_untrusted(data, last=path == files[-1])
    with _damage_in(directory / LOG_DIR):
        state.replay_untrusted(wal, keys)
    return state


def _log_files(directory: Path, snapshot_index: int) -> list[Path]:
    """Return the write-ahead log files that may contain entries after the snapshot.

    The files are named SEQUENCE-FIRST_INDEX.wal.
    """
    files = _numbered(directory, ".wal")
    sequences = []
    start = None  # position of the last file that begins at or before the snapshot
    for position, path in enumerate(files):
        sequence, first_index = path.stem.split("-")
        sequences.append(int(sequence, 16))
        if int(first_index, 16) <= snapshot_index:
            start = position
    with _damage_in(directory):
        if start is None:
            raise WireError(f"the file with the entries after {snapshot_index} is missing")
        for expected, actual in enumerate(sequences[start:], sequences[start]):
            if actual != expected:
                raise WireError(f"the file {expected:016x}-*.wal is missing")
    return files[start:]


def _numbered(directory: Path, suffix: str) -> list[Path]:
    return sorted(path for path in directory.glob(f"*{suffix}") if _NAME.fullmatch(path.stem))


def _modification_times(directory: Path) -> dict[Path, int] | None:
    try:
        return {path: path.stat().st_mtime_ns for path in directory.glob("raft/*/*")}
    except OSError:
        return None


def _id_of(item: bytes) -> str:
    return parse_untrusted(raft_pb2.Object, item).id


@contextmanager
def _content(path: Path) -> Iterator[bytes]:
    """Yield a file's contents, and add its path to parse errors raised in the context."""
    try:
        if path.stat().st_size > MAX_FILE:
            raise HostError(f"{path} is larger than {MAX_FILE} bytes")
        data = path.read_bytes()
    except OSError as error:
        raise HostError(f"cannot read {path}: {error.strerror}") from error
    with _damage_in(path):
        yield data


@contextmanager
def _damage_in(path: Path) -> Iterator[None]:
    try:
        yield
    except (WireError, CertificateError) as error:
        raise WireError(
            f"cannot use {path}: {error}. Use another manager, or a copy of the complete directory"
        ) from error
