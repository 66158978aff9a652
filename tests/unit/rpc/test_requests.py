"""What the handlers of the managers share."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from unit.store.conftest import MemoryLog

from manager.rpc.requests import ENCODED_AT_ONCE, Encoder
from swarm.model import Meta, Node, Task, Version


async def test_others_run_while_a_long_list_is_converted() -> None:
    seen = []

    def nodes() -> list[Node]:
        return [Node(id=str(number)) for number in range(5 * ENCODED_AT_ONCE)]

    async def other() -> None:
        while True:
            seen.append(len(seen))
            await asyncio.sleep(0)

    task = asyncio.create_task(other())
    messages = await Encoder().encode(nodes())
    task.cancel()
    assert [each.id for each in messages] == [node.id for node in nodes()]
    assert len(seen) >= 4


async def test_an_object_is_converted_again_only_after_a_change() -> None:
    encoder, node = Encoder(), Node(id="n1")
    (first,) = await encoder.encode([node])
    (again,) = await encoder.encode([node])
    (changed,) = await encoder.encode([replace(node, meta=Meta(version=Version(index=2)))])
    assert again is first
    assert changed.meta.version.index == 2


@pytest.mark.parametrize("history", [1, 10], ids=["history overflows", "history suffices"])
async def test_a_deleted_object_is_forgotten(history, monkeypatch) -> None:
    monkeypatch.setattr("manager.store.watch.HISTORY_COMMITS", history)
    log = MemoryLog(1)
    store = log.stores[0]
    running = asyncio.create_task(store.run(log))
    await store.transact(lambda tx: [tx.create(Task(id=each)) for each in "abc"])
    encoder, tasks = Encoder(store), store.view.tasks.all()
    before = await encoder.encode(tasks)
    for each in "ab":
        await store.transact(lambda tx, each=each: tx.delete(each))
    running.cancel()
    after = await encoder.encode(tasks)
    kept = [old.id for old, new in zip(before, after, strict=True) if old is new]
    assert kept == (["c"] if history > 1 else [])
