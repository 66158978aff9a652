"""What a replica does when etcd does not have the log that it expects."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from support.store.etcd_logs import new_history

from manager.etcd.layout import Layout
from manager.etcd.replica import Replica
from manager.etcd.sealing import TAG_BYTES, seal
from swarm.api.overswarm.etcd import rpc_pb2 as pb

KEY = bytes(32)
LAYOUT = Layout("test/")


class Machine:
    """Keeps the entries that it has applied."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []

    def apply(self, _: int, data: bytes) -> None:
        self.entries.append(data)

    def capture(self) -> Callable[[], bytes]:
        return partial(b"\0".join, tuple(self.entries))

    def restore(self, _: int, data: bytes) -> None:
        self.entries = data.split(b"\0") if data else []


def entry(text: bytes, *before: pb.KeyValue) -> pb.KeyValue:
    """Return the entry that follows others in a log."""
    key = LAYOUT.entry(len(before) + 1)
    tag = before[-1].value[-TAG_BYTES:] if before else b""
    return pb.KeyValue(key=key, value=seal(KEY, key + tag, text))


class RestoredEtcd:
    """An etcd whose second entry changed after a restore, while its watch returns the old one."""

    def __init__(self) -> None:
        one = entry(b"one")
        self.new = one, entry(b"new", one)
        self.announced: tuple[pb.KeyValue, ...] = one, entry(b"old", one)
        self.replica: Replica | None = None

    async def transact(self, request: pb.TxnRequest, _: float) -> pb.TxnResponse:
        assert self.replica is not None
        announced, self.announced = self.announced, ()
        assert all(map(self.replica.take, announced))
        if not request.compare:  # the snapshot, and the first entry
            return pb.TxnResponse(responses=[_found(), _found(self.new[0])])
        if request.compare[0].value == self.new[-1].value[-TAG_BYTES:]:
            return pb.TxnResponse(succeeded=True)
        start = request.failure[0].request_range.key
        after = [each for each in self.new if each.key >= start]
        head = pb.KeyValue(value=self.new[-1].value[-TAG_BYTES:])
        return pb.TxnResponse(responses=[_found(*after), _found(head)])


def _found(*kvs: pb.KeyValue) -> pb.ResponseOp:
    return pb.ResponseOp(response_range=pb.RangeResponse(kvs=kvs))


async def test_entries_of_a_lost_log_are_not_taken_for_the_latest_state() -> None:
    etcd, machine = RestoredEtcd(), Machine()
    client: Any = etcd
    etcd.replica = Replica(client, LAYOUT, KEY, machine, new_history)
    assert await etcd.replica.catch_up(1) == 2
    assert machine.entries == [b"one", b"new"]
