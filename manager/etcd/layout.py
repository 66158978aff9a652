"""The keys of a log in etcd, and the transactions that change them.

All keys begin with ``<prefix>/<cluster id>/<log id>/``:

======================== =====================================================================
``log/<index>``          an encrypted entry; the index has 16 hexadecimal digits
``head``                 the authentication tag of the last entry, which identifies it
``snapshot/<index>/<n>`` the encrypted parts of the snapshot at an index
``ctl/created``          exists if the log does; only its creator reads the value
``ctl/snapshot``         the encrypted manifest of the current snapshot
``ctl/writing``          the tag of the last entry in the snapshot that is being written
``ctl/leader``           the leader's Raft ID; deleted when the leader's lease ends
``ctl/managers/<id>``    a manager's node ID and address
``ctl/alive/<id>``       deleted when the manager's lease ends
======================== =====================================================================

Every entry is sealed together with the tag of the one before it. A manager can therefore only read
the entries that follow what it has applied, even if etcd was restored from a backup and uses
indexes again.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from manager.etcd.client import end_of
from manager.etcd.sealing import TAG_BYTES
from manager.replication import LogMember
from swarm.api.overswarm.etcd import rpc_pb2 as pb
from swarm.errors import WireError

PAGE_ENTRIES: Final = 64
"""Maximum number of log entries per etcd response. Each may exceed a megabyte."""

LOG: Final = b"log/"
CONTROL: Final = b"ctl/"


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """A position in the etcd log, identified by an entry's index and authentication tag."""

    index: int = 0
    tag: bytes = b""
    """The authentication tag of the entry at ``index``, or empty before the first entry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Leadership:
    """The current leader, as recorded in etcd's leader key."""

    raft_id: int
    term: int
    """The etcd revision at which this manager became the leader, used as its term."""
    lease: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Control:
    """The leader, members and leases that are stored under ``ctl/`` in etcd."""

    revision: int = 0
    leader: Leadership | None = None
    members: Mapping[int, LogMember] = field(default_factory=dict)
    leases: Mapping[int, int] = field(default_factory=dict)
    """The etcd lease ID of each live manager, keyed by Raft ID."""


class Layout:
    """Builds the etcd keys and transactions for one log. ``root`` is the prefix of its keys."""

    def __init__(self, root: str) -> None:
        self.root = root.encode()
        self._leader = self.root + b"ctl/leader"
        self._head = self.root + b"head"
        self._snapshot = self.root + b"ctl/snapshot"
        self._created = self.root + b"ctl/created"
        self._writing = self.root + b"ctl/writing"

    # Keys

    def entry(self, index: int) -> bytes:
        return self.root + LOG + b"%016x" % index

    def index_of(self, key: bytes) -> int:
        """Return the log index encoded in an entry's etcd key."""
        try:
            return int(key.removeprefix(self.root + LOG), 16)
        except ValueError as error:
            raise WireError(f"{key!r:.100} is not an entry of the log") from error

    def part(self, index: int, number: int) -> bytes:
        """Return the etcd key for part ``number`` of the snapshot taken at log index ``index``."""
        return self.root + b"snapshot/%016x/%08x" % (index, number)

    def member(self, raft_id: int) -> bytes:
        return self.root + b"ctl/managers/%x" % raft_id

    def alive(self, raft_id: int) -> bytes:
        return self.root + b"ctl/alive/%x" % raft_id

    # The log

    def append(self, term: int, position: Position, sealed: bytes) -> pb.TxnRequest:
        """Build a transaction that appends an entry after ``position``.

        If the term has ended or the log has grown, it reads the entries after ``position`` instead.
        """
        return pb.TxnRequest(
            compare=[self.leads(term), self.is_last(position)],
            success=[
                _put(self.entry(position.index + 1), sealed),
                _put(self._head, sealed[-TAG_BYTES:]),
            ],
            failure=[self._entries_after(position), _get(self._head)],
        )

    def read(self, position: Position) -> pb.TxnRequest:
        """Build a transaction that reads the entries after ``position``.

        It reports success, without entries, if ``position`` is the end of the log.
        """
        return pb.TxnRequest(
            compare=[self.is_last(position)],
            failure=[self._entries_after(position), _get(self._head)],
        )

    def _entries_after(self, position: Position) -> pb.RequestOp:
        return pb.RequestOp(
            request_range=pb.RangeRequest(
                key=self.entry(position.index + 1),
                range_end=end_of(self.root + LOG),
                limit=PAGE_ENTRIES,
            )
        )

    def is_last(self, position: Position) -> pb.Compare:
        """Return the condition that the log ends at ``position``."""
        if not position.tag:
            return pb.Compare(target=pb.Compare.VERSION, key=self._head, version=0)
        return pb.Compare(target=pb.Compare.VALUE, key=self._head, value=position.tag)

    # Snapshots

    def put_part(
        self, condition: pb.Compare, index: int, number: int, sealed: bytes
    ) -> pb.TxnRequest:
        """Build a transaction that writes one part of a snapshot if a condition holds."""
        return pb.TxnRequest(compare=[condition], success=[_put(self.part(index, number), sealed)])

    def replace_log(self, end: Position, position: Position, manifest: bytes) -> pb.TxnRequest:
        """Build a transaction that replaces the whole log with the snapshot at ``position``.

        It fails unless the log still ends at ``end``.
        """
        return pb.TxnRequest(
            compare=[self.is_last(end)],
            success=[
                _put(self._snapshot, manifest),
                _put(self._head, position.tag),
                _put(self._writing, position.tag),
                _delete(self.root + LOG, end_of(self.root + LOG)),
                _delete(self.part(0, 0), self.part(position.index, 0)),
                _delete(self.part(position.index + 1, 0), end_of(self.root + b"snapshot/")),
            ],
        )

    def begin_snapshot(self, term: int, position: Position) -> pb.TxnRequest:
        """Build a transaction that starts a snapshot, if ``position`` is the end of the log."""
        return pb.TxnRequest(
            compare=[self.leads(term), self.is_last(position)],
            success=[_put(self._writing, position.tag)],
        )

    def put_snapshot(
        self, term: int, position: Position, trailing: int, sealed: bytes
    ) -> pb.TxnRequest:
        """Build a transaction that commits a snapshot and deletes the data it supersedes.

        The last ``trailing`` entries are kept.

        This fails if etcd was restored from a backup that does not contain the position.
        """
        announced = pb.Compare(target=pb.Compare.VALUE, key=self._writing, value=position.tag)
        return pb.TxnRequest(
            compare=[self.leads(term), announced],
            success=[
                _put(self._snapshot, sealed),
                _delete(self.entry(0), self.entry(max(position.index - trailing, 0))),
                _delete(self.part(0, 0), self.part(position.index, 0)),
            ],
        )

    @property
    def snapshot(self) -> bytes:
        """The etcd key of the current snapshot's manifest."""
        return self._snapshot

    def get(self, key: bytes) -> pb.TxnRequest:
        return pb.TxnRequest(success=[_get(key)])

    # Managers

    def control(self) -> pb.TxnRequest:
        """Build a transaction that reads the leader, the members and their leases."""
        return pb.TxnRequest(
            success=[
                _get(self._leader),
                _get(self.root + b"ctl/managers/", end_of(self.root + b"ctl/managers/")),
                _get(self.root + b"ctl/alive/", end_of(self.root + b"ctl/alive/")),
            ]
        )

    def parse_control(self, response: pb.TxnResponse) -> Control:
        """Parse the leader, members and leases from the response to :meth:`control`.

        Raises:
            WireError: another program has changed the keys.
        """
        leaders, managers, alive = (result.response_range.kvs for result in response.responses)
        try:
            members = {member.raft_id: member for member in map(_member, managers)}
            leases = {_raft_id_of(kv.key): kv.lease for kv in alive}
            leader = None
            if leaders:
                kv = leaders[0]
                leader = Leadership(raft_id=int(kv.value, 16), term=kv.mod_revision, lease=kv.lease)
            return Control(
                revision=response.header.revision, leader=leader, members=members, leases=leases
            )
        except (ValueError, TypeError, KeyError) as error:
            raise WireError(
                f"another program has changed {self.root.decode()}ctl in etcd"
            ) from error

    def lead(self, raft_id: int, lease: int, previous: int) -> pb.TxnRequest:
        """Build a transaction that makes a manager the leader if the term is still ``previous``.

        A previous term of 0 means that there is no leader.
        """
        return pb.TxnRequest(
            compare=[self.leads(previous), _exists(self.member(raft_id))],
            success=[_put(self._leader, b"%x" % raft_id, lease)],
        )

    def put_alive(self, raft_id: int, lease: int) -> pb.TxnRequest:
        return pb.TxnRequest(success=[_put(self.alive(raft_id), b"", lease)])

    def create(
        self, members: Iterable[LogMember], position: Position, snapshot: bytes, nonce: bytes = b""
    ) -> pb.TxnRequest:
        """Build a transaction that creates the log with its members and an optional snapshot."""
        changes = [_put(self._created, nonce), *map(self.put_member, members)]
        if snapshot:
            changes += [_put(self._snapshot, snapshot), _put(self._head, position.tag)]
        return pb.TxnRequest(compare=[self.is_new()], success=changes)

    def is_created_with(self, nonce: bytes) -> pb.TxnRequest:
        """Build a transaction that succeeds if the log was created with ``nonce``."""
        same = pb.Compare(target=pb.Compare.VALUE, key=self._created, value=nonce)
        return pb.TxnRequest(compare=[same])

    def is_new(self) -> pb.Compare:
        """Return the condition that the log has not been created."""
        return pb.Compare(target=pb.Compare.VERSION, key=self._created, version=0)

    def found_anew(self, only: LogMember) -> pb.TxnRequest:
        """Build a transaction that clears the leader and makes ``only`` the sole member."""
        members = self.root + b"ctl/managers/"
        own = self.member(only.raft_id)
        return pb.TxnRequest(
            success=[
                _delete(self._leader),
                _delete(members, own),
                _delete(own + b"\0", end_of(members)),
                self.put_member(only),
            ]
        )

    def put_member(self, member: LogMember) -> pb.RequestOp:
        value = {"node_id": member.node_id, "addr": member.addr}
        return _put(self.member(member.raft_id), json.dumps(value).encode())

    def delete_member(self, raft_id: int) -> pb.RequestOp:
        return _delete(self.member(raft_id))

    def as_leader(self, term: int, *changes: pb.RequestOp) -> pb.TxnRequest:
        """Build a transaction that applies ``changes`` only if ``term`` is still current."""
        return pb.TxnRequest(compare=[self.leads(term)], success=changes)

    def leads(self, term: int) -> pb.Compare:
        """Return the condition that ``term`` is the current one."""
        return pb.Compare(target=pb.Compare.MOD, key=self._leader, mod_revision=term)


def _raft_id_of(key: bytes) -> int:
    _, _, hex_id = key.rpartition(b"/")
    return int(hex_id, 16)


def _member(kv: pb.KeyValue) -> LogMember:
    value = json.loads(kv.value)
    raft_id = _raft_id_of(kv.key)
    return LogMember(raft_id=raft_id, node_id=str(value["node_id"]), addr=str(value["addr"]))


def _get(key: bytes, range_end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=range_end))


def _put(key: bytes, value: bytes, lease: int = 0) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, lease=lease))


def _delete(key: bytes, range_end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end))


def _exists(key: bytes) -> pb.Compare:
    return pb.Compare(result=pb.Compare.NOT_EQUAL, target=pb.Compare.VERSION, key=key, version=0)
