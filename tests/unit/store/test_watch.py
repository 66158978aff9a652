"""Commits as a stream: order, continuation, and watchers that are too slow."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from manager.store import Change, Commit, Store, StoreAction, TableId, Watch, watch
from manager.store.watch import CommitHistory
from swarm.errors import StaleError
from swarm.model import Annotations, Task

from .conftest import Running


async def make(store: Store, *ids: str) -> None:
    """Create tasks, with one commit each."""
    for each in ids:
        await store.transact(lambda tx, each=each: tx.create(Task(id=each)))


def ids(commit: Commit | None) -> list[str]:
    """Return the ids of the changed objects."""
    assert commit is not None
    return [change.item.id for change in commit.changes]


async def test_the_object_count_includes_the_history(running: Running, monkeypatch) -> None:
    monkeypatch.setattr(watch, "HISTORY_COMMITS", 2)
    async with running() as (store, _):
        await make(store, "a", "b", "c")
        assert store.object_count == 3 + 2


async def test_earlier_versions_are_found_while_the_history_has_their_end(running, monkeypatch):
    monkeypatch.setattr(watch, "HISTORY_COMMITS", 3)
    async with running() as (store, _):
        await make(store, "a", "b", "c", "d")  # The creation of "a" has left the history.
        versions = [store.view.tasks.require("a")]

        async def change(slot):
            await store.transact(lambda tx: tx.update(replace(tx.tasks.require("a"), slot=slot)))
            versions.append(store.view.tasks.require("a"))

        def find(task):
            return store.find_version(TableId.TASK, "a", task.meta.version.index)

        await change(1)
        await change(2)
        assert [find(task) for task in versions] == versions
        assert find(store.view.tasks.require("d")) is None
        await make(store, "e", "f")
        assert [find(task) for task in versions] == [None, *versions[1:]]


async def test_a_watch_with_topics_gets_only_their_commits(running: Running) -> None:
    async with running() as (store, _):
        objects, table = store.watch("b", "d", TableId.NODE), store.watch(TableId.TASK)
        await make(store, "a", "b", "c", "d", "e")
        assert [ids(await anext(objects)) for _ in range(2)] == [["b"], ["d"]]
        assert objects.next_nowait() is None
        assert ids(await anext(table)) == ["a"]


def creation(task_id: str) -> Commit:
    change = Change(kind=StoreAction.CREATE, table=TableId.TASK, old=None, new=Task(id=task_id))
    return Commit(index=1, changes=(change,))


async def test_watches_sleep_through_other_topics_and_wake_in_groups() -> None:
    history = CommitHistory()
    watches = [Watch(history, 0, ("a", "b")) for _ in range(3 * watch.WOKEN_AT_ONCE)]
    reads = [asyncio.ensure_future(anext(each)) for each in watches]
    await asyncio.sleep(0)
    for task_id in (*["other"] * watch.HISTORY_COMMITS, "b", "a"):
        history.record(creation(task_id))
    woken = set()
    for _ in range(10):
        woken.add(sum(read.done() for read in reads) / watch.WOKEN_AT_ONCE)
        await asyncio.sleep(0)
    assert woken == {0, 1, 2, 3}
    assert all(ids(read.result()) == ["b"] for read in reads)
    assert all(ids(each.next_nowait()) == ["a"] for each in watches)


async def test_a_sleeping_watch_notices_a_snapshot_and_leaves_nothing_behind() -> None:
    history = CommitHistory()
    stale, cancelled = (asyncio.ensure_future(anext(Watch(history, 0, [key]))) for key in "ab")
    await asyncio.sleep(0)
    cancelled.cancel()
    await asyncio.wait([cancelled])
    assert list(history._sleepers) == ["a"]
    history.reset(5)
    with pytest.raises(StaleError):
        await stale


async def test_a_watch_gets_all_commits_from_its_creation_on(running: Running) -> None:
    async with running() as (store, _):
        await make(store, "before")
        seen = store.watch()
        await make(store, "a", "b")
        task = store.view.tasks.require("a")
        await store.transact(lambda tx: tx.update(replace(task, slot=1)))
        await store.transact(lambda tx: tx.delete("b"))
        commits = [await anext(seen) for _ in range(4)]
        assert [commit.index for commit in commits] == [5, 7, 9, 11]
        assert [ids(commit) for commit in commits] == [["a"], ["b"], ["a"], ["b"]]
        kinds = [commit.changes[0].kind for commit in commits]
        assert kinds == [
            StoreAction.CREATE,
            StoreAction.CREATE,
            StoreAction.UPDATE,
            StoreAction.DELETE,
        ]
        updated = commits[2].changes[0]
        assert (updated.table, updated.old) == (TableId.TASK, task)
        assert updated.new == store.view.tasks.require("a")
        assert commits[3].changes[0].new is None
        assert seen.next_nowait() is None


async def test_a_waiting_watch_wakes(running: Running) -> None:
    async with running() as (store, _):
        waiting = [asyncio.ensure_future(anext(store.watch())) for _ in range(2)]
        await asyncio.sleep(0)
        await make(store, "a")
        assert [ids(each) for each in await asyncio.gather(*waiting)] == [["a"], ["a"]]


async def test_a_cancelled_watch_leaves_no_waiter(running: Running) -> None:
    async with running() as (store, _):
        waiting = asyncio.ensure_future(anext(store.watch()))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert not store._history._recorded._waiters


async def test_a_watch_can_start_after_a_version(running: Running) -> None:
    async with running() as (store, _):
        await make(store, "a", "b", "c")
        assert ids(store.watch(since=0).next_nowait()) == ["a"]
        assert ids(store.watch(since=3).next_nowait()) == ["b"]
        assert ids(store.watch(since=4).next_nowait()) == ["b"]
        assert ids(store.watch(since=5).next_nowait()) == ["c"]
        assert store.watch(since=store.index).next_nowait() is None


async def test_failed_transactions_are_not_in_a_commit(running: Running) -> None:
    async with running() as (store, _):
        seen = store.watch()
        with pytest.raises(ZeroDivisionError):
            await store.transact(lambda tx: (tx.create(Task(id="x")), 1 // 0))
        await make(store, "a")
        assert ids(await anext(seen)) == ["a"]


async def test_a_slow_watch_gets_a_stale_error(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "HISTORY_COMMITS", 2)
    async with running() as (store, _):
        slow = store.watch()
        await make(store, "a", "b")
        quick = store.watch(since=0)
        await make(store, "c")
        for each in (slow, quick):
            with pytest.raises(StaleError):
                await anext(each)
        with pytest.raises(StaleError):
            store.watch(since=0)
        assert ids(store.watch(since=3).next_nowait()) == ["b"]


def test_the_history_is_limited_by_its_changes_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "HISTORY_CHANGES", 4)
    history = CommitHistory()
    change = Change(kind=StoreAction.CREATE, table=TableId.TASK, old=None, new=Task(id="t"))
    for index, size in ((1, 2), (2, 2), (3, 1)):
        history.record(Commit(index=index, changes=(change,) * size))
    assert history.start == 1
    assert history.position_after(1) == 1
    history.record(Commit(index=4, changes=(change,) * 9))
    assert history.start == 3
    with pytest.raises(StaleError):
        history.position_after(2)


async def test_the_history_is_limited_by_its_bytes_too(
    running: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch, "HISTORY_BYTES", 25_000)
    async with running() as (store, _):
        for name in "abcd":
            task = Task(id=name, annotations=Annotations(labels={"large": "x" * 10_000}))
            await store.transact(lambda tx, task=task: tx.create(task))
        assert [ids(each) for each in iter(store.history().next_nowait, None)] == [["c"], ["d"]]


async def test_restoring_a_snapshot_ends_every_watch(running: Running) -> None:
    async with running() as (store, log):
        await make(store, "a", "b")
        other = Store(clock_ns=log.clock_ns)
        seen: Watch = other.watch()
        waiting = asyncio.ensure_future(anext(seen))
        await asyncio.sleep(0)
        other.restore(store.index, store.snapshot())
        with pytest.raises(StaleError):
            await waiting
        with pytest.raises(StaleError):
            other.watch(since=store.index - 1)
        assert other.watch(since=store.index).next_nowait() is None
        assert len(other.view.tasks) == 2
