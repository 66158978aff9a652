"""A running node that is the only member of its group."""

from __future__ import annotations

import asyncio
import random
import sqlite3
import threading
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from manager.raft.config import MAX_ENTRY_BYTES, RaftNodeConfig
from manager.raft.errors import (
    ConfChangeRejectedError,
    ConfChangeRejection,
    CorruptStateError,
    RaftLockedError,
    StorageError,
)
from manager.raft.events import RaftRole
from manager.raft.messages import RaftMessage
from manager.raft.node import RaftNode, RaftStatus
from manager.raft.ready import StoredState, WriteBatch
from manager.raft.recovery import force_new_group
from manager.raft.storage import DATABASE, RaftStorage
from manager.replication import LogIdentity, LogMember, QuorumLostError
from swarm.errors import ConflictError, InvalidArgumentError, InvariantError, UnavailableError


class _WordList:
    """A state machine that rejects words it already has."""

    def __init__(self) -> None:
        self.words: list[str] = []
        self.restored = 0

    def apply(self, index: int, data: bytes) -> Any:
        word = data.decode()
        if word == "bug":
            raise InvariantError("A bug.")
        if word in self.words:
            raise ConflictError(f"{word} is taken.")
        self.words.append(word)
        return index, word

    def capture(self) -> Callable[[], bytes]:
        return ",".join(self.words).encode

    def restore(self, index: int, data: bytes) -> None:
        self.restored = index
        self.words = data.decode().split(",") if data else []


class _NoTransport:
    """A group of one needs none."""

    def send(self, messages: Sequence[RaftMessage]) -> None:
        raise AssertionError(f"nobody to send {messages} to")

    def update_members(self, members: Mapping[int, LogMember]) -> None:
        assert len(members) <= 1

    async def run(
        self,
        deliver: Callable[[RaftMessage], None],
        unreachable: Callable[[int], None],
        lost: Callable[[int], None],
    ) -> None:
        await asyncio.Event().wait()


class _CountingStorage:
    """Counts transactions, and fails or waits on request."""

    def __init__(self, inner: RaftStorage) -> None:
        self.inner = inner
        self.saves: list[WriteBatch] = []
        self.failing = False
        self.free = threading.Event()
        self.free.set()
        self.held: tuple[int, Callable[[], None]] | None = None

    def load(self) -> StoredState:
        return self.inner.load()

    def close(self) -> None:
        self.inner.close()

    def save(self, batch: WriteBatch) -> None:
        if self.failing:
            raise StorageError("The disk is full.")
        self.saves.append(batch)
        if self.held is not None and len(self.saves) == self.held[0]:
            self.held[1]()
            self.free.wait()
        self.inner.save(batch)


CONFIG = RaftNodeConfig(
    cluster_id="c1", raft_id=7, node_id="n7", addr="192.0.2.7:2377", bootstrap=True
)
IDENTITY = LogIdentity(cluster_id="c1", raft_id=7, node_id="n7")


def _storage(path: Path) -> _CountingStorage:
    if RaftStorage.exists(path):
        return _CountingStorage(RaftStorage.open(path))
    return _CountingStorage(RaftStorage.create(path, IDENTITY))


def _node(
    path: Path, config: RaftNodeConfig = CONFIG
) -> tuple[RaftNode, _WordList, _CountingStorage]:
    storage, machine = _storage(path), _WordList()
    node = RaftNode(
        config=config,
        storage=storage,
        machine=machine,
        transport=_NoTransport(),
        rng=random.Random(1),
    )
    return node, machine, storage


@asynccontextmanager
async def _running(
    path: Path, config: RaftNodeConfig = CONFIG
) -> AsyncIterator[tuple[RaftNode, _WordList, _CountingStorage]]:
    node, machine, storage = _node(path, config)
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        task = tasks.create_task(node.run())
        await node.ready()
        yield node, machine, storage
        task.cancel()


async def test_acknowledged_writes_survive_a_restart(tmp_path: Path) -> None:
    """Errors of the state machine reach the proposer."""
    async with _running(tmp_path) as (node, machine, _):
        assert await node.propose(b"one") == (3, "one")
        with pytest.raises(ConflictError):
            await node.propose(b"one")
    async with _running(tmp_path) as (node, machine, _):
        assert machine.words == ["one"]
        assert await node.read_barrier() == node._running().log.commit


async def test_the_only_member_leads_without_waiting_for_a_tick(tmp_path: Path) -> None:
    async with _running(tmp_path, replace(CONFIG, tick_seconds=3600.0)) as (node, _, storage):
        assert node.status.role is RaftRole.LEADER
        assert node.status.leader_id == 7
        assert len(storage.saves) == 3  # configuration, vote, first entry of the term


async def test_settled_waits_for_the_first_entry_of_the_term(
    tmp_path: Path,
) -> None:
    async with _running(tmp_path) as (node, _, _):
        await node.propose(b"one")
    node, machine, storage = _node(tmp_path, replace(CONFIG, tick_seconds=3600.0))
    loop, leads = asyncio.get_running_loop(), asyncio.Event()
    storage.free.clear()
    storage.held = 2, lambda: loop.call_soon_threadsafe(leads.set)  # vote, first entry of the term
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        await node.settled()  # it does not run
        running = tasks.create_task(node.run())
        await leads.wait()
        assert node.status.role is RaftRole.LEADER
        settling = tasks.create_task(node.settled())
        await asyncio.sleep(0)
        assert not settling.done()
        storage.free.set()
        await settling
        assert machine.words == ["one"]
        running.cancel()


async def test_settled_returns_when_the_node_stops(tmp_path: Path) -> None:
    node, _, storage = _node(tmp_path, replace(CONFIG, tick_seconds=3600.0))
    loop, leads = asyncio.get_running_loop(), asyncio.Event()
    storage.free.clear()
    storage.held = 3, lambda: loop.call_soon_threadsafe(leads.set)
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(node.run())
        await leads.wait()
        settling = tasks.create_task(node.settled())
        await asyncio.sleep(0)
        running.cancel()
        storage.free.set()
        await settling
    with pytest.raises(UnavailableError):
        await node.propose(b"x")


async def test_concurrent_proposals_share_transactions(tmp_path: Path) -> None:
    async with _running(tmp_path) as (node, machine, storage):
        storage.saves.clear()
        await asyncio.gather(*(node.propose(f"w{i}".encode()) for i in range(500)))
        assert len(storage.saves) <= 3
        storage.saves.clear()
        await node.propose(b"single")
        assert len(storage.saves) == 1
        assert len(machine.words) == 501


async def _write_until_snapshot(node: RaftNode, storage: _CountingStorage, word: str) -> list[str]:
    """Write different words until a snapshot of some is on disk; a thread makes it meanwhile."""
    words = []
    while not any(batch.snapshot is not None for batch in storage.saves):
        words.append(f"{word}{len(words)}")
        await node.propose(words[-1].encode())
    return words


async def test_snapshots_replace_the_log(tmp_path: Path) -> None:
    """After a restart, the snapshot is restored and later entries are applied."""
    config = replace(CONFIG, snapshot_entries=10, trailing_entries=3)
    async with _running(tmp_path, config) as (node, machine, storage):
        words = await _write_until_snapshot(node, storage, "w")
        await node.propose(b"last")
    async with _running(tmp_path, config) as (node, machine, _):
        assert machine.words == [*words, "last"]
        assert machine.restored >= 10
        assert await node.propose(b"more") == (node._running().log.applied, "more")


async def test_large_entries_cause_earlier_snapshots(tmp_path: Path) -> None:
    config = replace(CONFIG, snapshot_bytes=10_000, trailing_entries=0)
    async with _running(tmp_path, config) as (node, _, storage):
        words = await _write_until_snapshot(node, storage, "w" * 3000)
        assert 3 < len(words) < config.snapshot_entries


async def test_an_oversized_proposal_is_rejected(tmp_path: Path) -> None:
    async with _running(tmp_path) as (node, _, storage):
        storage.saves.clear()
        with pytest.raises(InvalidArgumentError, match="exceeds"):
            await node.propose(bytes(MAX_ENTRY_BYTES + 1))
        assert storage.saves == []


async def test_the_last_manager_cannot_be_removed(tmp_path: Path) -> None:
    async with _running(tmp_path) as (node, _, _):
        with pytest.raises(ConfChangeRejectedError) as caught:
            await node.remove(7)
        assert caught.value.reason is ConfChangeRejection.LAST_VOTER
        with pytest.raises(ConfChangeRejectedError):
            await node.transfer_leadership()
        await node.stop_gracefully()


async def test_status_changes_are_reported_until_unsubscribed(tmp_path: Path) -> None:
    async with _running(tmp_path) as (node, _, _):
        seen: list[RaftStatus] = []
        unsubscribe = node.on_status(seen.append)
        await node.update_member(raft_id=7, addr="192.0.2.8:2377")
        assert seen[-1].members[7].addr == "192.0.2.8:2377"
        count = len(seen)
        unsubscribe()
        await node.update_member(raft_id=7, addr="192.0.2.9:2377")
        assert len(seen) == count
        assert node.status.members[7].addr == "192.0.2.9:2377"


async def test_a_data_key_can_be_changed_while_the_node_runs(tmp_path: Path) -> None:
    async with _running(tmp_path) as (node, _, storage):
        writes = [asyncio.ensure_future(node.propose(b"w%d" % i)) for i in range(20)]
        await node.between_writes(lambda: storage.inner.rotate_data_key(b"u" * 32))
        await asyncio.gather(*writes)
    with pytest.raises(RaftLockedError):
        RaftStorage.open(tmp_path)
    reopened = RaftStorage.open(tmp_path, unlock_key=b"u" * 32)
    assert sum(entry.data.startswith(b"w") for entry in reopened.load().entries) == 20
    reopened.close()


async def test_a_disk_error_stops_the_node(tmp_path: Path) -> None:
    node, _, storage = _node(tmp_path)
    async with asyncio.timeout(20):
        task = asyncio.ensure_future(node.run())
        await node.ready()
        storage.failing = True
        with pytest.raises(QuorumLostError):
            await node.propose(b"lost")
        with pytest.raises(StorageError, match="full"):
            await task
    with pytest.raises(UnavailableError):
        await node.propose(b"later")
    async with _running(tmp_path) as (_, machine, _):
        assert machine.words == []


async def test_an_invariant_error_stops_the_node(tmp_path: Path) -> None:
    node, _, _ = _node(tmp_path)
    async with asyncio.timeout(20):
        task = asyncio.ensure_future(node.run())
        await node.ready()
        with pytest.raises(QuorumLostError):
            await node.propose(b"bug")
        with pytest.raises(InvariantError):
            await task


async def test_damaged_state_is_not_used(tmp_path: Path) -> None:
    async with _running(tmp_path) as (node, _, _):
        await node.propose(b"one")
    connection = sqlite3.connect(tmp_path / DATABASE, isolation_level=None)
    connection.execute("DELETE FROM log WHERE idx = 2")
    connection.close()
    node, _, _ = _node(tmp_path)
    async with asyncio.timeout(20):
        run = asyncio.ensure_future(node.run())
        with pytest.raises(UnavailableError):
            await node.ready()
        with pytest.raises(CorruptStateError, match="entry 2 is missing"):
            await run


async def test_calls_fail_before_run(tmp_path: Path) -> None:
    node, _, storage = _node(tmp_path)
    with pytest.raises(UnavailableError):
        await node.propose(b"x")
    with pytest.raises(UnavailableError):
        node.status  # noqa: B018  # reading it raises
    storage.close()


async def test_disaster_recovery_creates_a_group_of_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It keeps everything that was applied."""
    async with _running(tmp_path) as (node, machine, _):
        await node.propose(b"one")
        monkeypatch.setattr(_NoTransport, "update_members", lambda *_: None)
        monkeypatch.setattr(_NoTransport, "send", lambda *_: None)
        await node.add_member(raft_id=8, node_id="n8", addr="192.0.2.8:2377")
        with pytest.raises(ConflictError):
            await node.propose(b"one")
        own = node.status.members[7]
    with closing(RaftStorage.open(tmp_path)) as storage:
        force_new_group(storage, own, _WordList(), lambda _, data: (1000, data))
    async with _running(tmp_path) as (node, machine, _):
        assert machine.restored == 1000
        assert set(node.status.members) == {7}
        assert machine.words == ["one"]
        with pytest.raises(ConfChangeRejectedError) as caught:
            await node.add_member(raft_id=8, node_id="n8", addr="192.0.2.8:2377")
        assert caught.value.reason is ConfChangeRejection.REMOVED
