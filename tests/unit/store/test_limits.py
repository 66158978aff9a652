"""The size of the state and of transactions."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from agent.member.backup import MAX_STATE
from manager.cluster.changes import transact_in_batches
from manager.raft.config import MAX_SNAPSHOT_BYTES
from manager.store import TooLargeError, limits
from swarm.contract import MAX_MESSAGE
from swarm.errors import ExhaustedError
from swarm.model import Annotations, Config, ConfigSpec, Task, TaskSpec, TaskState, TaskStatus

MIB = 1 << 20


def config(name, size=400):
    return Config(id=name, spec=ConfigSpec(annotations=Annotations(name=name), data=bytes(size)))


def task(name, size):
    """Return a task whose spec has some padding in a field that this release does not know."""
    return Task(id=name, spec=TaskSpec(container=b"\xc0\x3e\x00" * (size // 3)))


def test_the_largest_state_fits_into_a_snapshot_a_backup_and_a_message():
    assert max(limits.MAX_STATE_BYTES.values()) + 64 * MIB <= MAX_SNAPSHOT_BYTES
    assert MAX_SNAPSHOT_BYTES < MAX_STATE < MAX_MESSAGE


async def test_a_full_swarm_takes_tasks_statuses_and_removals(running, monkeypatch):
    small = {kind: limit // MIB * 3 for kind, limit in limits.MAX_STATE_BYTES.items()}
    monkeypatch.setattr(limits, "MAX_STATE_BYTES", small)
    async with running() as (store, _):

        def create(item):
            return store.transact(lambda tx: tx.create(item))

        results = await asyncio.gather(*(create(config(n)) for n in "abc"), return_exceptions=True)
        assert [type(each) for each in results] == [Config, Config, ExhaustedError]
        await create(task("t", 300))
        with pytest.raises(ExhaustedError, match="remove configs, secrets or services"):
            await create(task("u", 300))
        status = TaskStatus(state=TaskState.FAILED, err="x" * 200)
        await store.transact(lambda tx: tx.update(replace(tx.tasks.require("t"), status=status)))

        store.restore(store.index, store.snapshot())
        with pytest.raises(ExhaustedError):
            await create(config("c", 1))
        await store.transact(lambda tx: (tx.delete("t"), tx.delete("a")))
        await create(config("c"))


async def test_shared_parts_count_for_each_object(running, monkeypatch):
    """Every manager would reject the whole entry, with the transactions of other callers."""
    monkeypatch.setattr(limits, "MAX_OBJECT_BYTES", 1000)
    async with running() as (store, _):
        with pytest.raises(TooLargeError):
            await store.transact(lambda tx: [tx.create(task(name, 300)) for name in "abcd"])


async def test_a_batch_of_large_objects_is_split(running, monkeypatch):
    monkeypatch.setattr(limits, "MAX_TRANSACTION_BYTES", 1000)
    async with running() as (store, _):
        await transact_in_batches(store, "abcdefg", lambda tx, name: tx.create(config(name)))
        assert len(store.view.configs) == 7
        with pytest.raises(TooLargeError):
            await transact_in_batches(store, "xy", lambda tx, name: tx.create(config(name, 1000)))
