"""A Raft node in its own thread, with the state machine in the main loop."""

from __future__ import annotations

import asyncio
import os
import random
import subprocess
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from support.waiting import until
from unit.raft.test_raft_node import CONFIG, _NoTransport, _storage, _WordList

from manager.raft import DroppedError, RaftNode, RaftRole, RaftThread, thread
from swarm.errors import ConflictError, InvariantError, UnavailableError


@asynccontextmanager
async def _running(path: Path) -> AsyncIterator[tuple[RaftThread, _WordList, asyncio.Task[None]]]:
    words = _WordList()
    raft = RaftThread(
        words,
        lambda machine: RaftNode(
            config=replace(CONFIG, snapshot_entries=5),
            storage=_storage(path),
            machine=machine,
            transport=_NoTransport(),
            rng=random.Random(1),
        ),
    )
    before = set(threading.enumerate())
    task = asyncio.create_task(raft.run())
    try:
        await raft.ready()
        yield raft, words, task
    finally:
        task.cancel()
        await asyncio.wait([task])
    assert set(threading.enumerate()) <= before


async def test_calls_return_after_the_state_machine_has_caught_up(tmp_path: Path) -> None:
    expected = [str(number) for number in range(50)]
    async with _running(tmp_path) as (raft, words, _):
        for word in expected:
            assert (await raft.propose(word.encode()))[1] == word == words.words[-1]
        with pytest.raises(ConflictError):
            await raft.propose(b"0")
        await raft.update_member(raft_id=7, addr="192.0.2.8:2377")
        assert raft.status.members[7].addr == "192.0.2.8:2377"
    async with _running(tmp_path) as (_, words, _):
        assert words.restored
        assert words.words == expected


async def test_nothing_is_applied_after_a_bug_in_the_state_machine(tmp_path: Path) -> None:
    async with _running(tmp_path) as (raft, words, task):
        for result in await asyncio.gather(
            *map(raft.propose, (b"bug", b"a")), return_exceptions=True
        ):
            assert isinstance(result, UnavailableError)
        with pytest.raises(InvariantError):
            await task
        assert not words.words


async def test_callers_get_an_error_when_the_thread_ends(tmp_path: Path) -> None:
    async with _running(tmp_path) as (raft, _, _):
        waiting = asyncio.create_task(raft.call(asyncio.Event().wait))
        await raft.read_barrier()
    for call in (waiting, raft.read_barrier()):
        with pytest.raises(UnavailableError):
            await call


async def test_a_command_from_before_the_election_is_dropped(tmp_path: Path) -> None:
    """It was built on a state that may lack the last leader's commands."""
    async with _running(tmp_path) as (raft, _, _):
        raft._status = replace(raft.status, role=RaftRole.CANDIDATE)
        with pytest.raises(DroppedError):
            await raft.propose(b"a")


async def test_a_failure_is_raised_even_if_a_caller_notices_it_first(tmp_path: Path) -> None:
    """That caller's error cancels ``run``, but does not tell the user the cause."""
    async with _running(tmp_path) as (raft, _, task):
        raft._node._storage.failing = True
        write = asyncio.run_coroutine_threadsafe(raft._node.propose(b"a"), raft._loop)
        assert isinstance(write.exception(20), UnavailableError)
        task.cancel()
        await asyncio.wait([task])
        assert not task.cancelled()
        assert "disk is full" in str(task.exception())


async def test_only_the_thread_gets_a_higher_priority(tmp_path: Path) -> None:
    async def nice_value() -> int:
        return os.nice(0)

    if await asyncio.to_thread(subprocess.getoutput, "nice -n -1 true"):
        pytest.skip("this user may not raise priorities")
    before = await nice_value()
    async with _running(tmp_path) as (raft, _, _):
        assert await raft.call(nice_value) < before == await nice_value()


@pytest.fixture
def instant_results(monkeypatch):
    """Let the Raft thread finish each call before its caller awaits it, which then never yields."""

    async def call_in(loop, call):
        async def run():
            return await call()

        return asyncio.run_coroutine_threadsafe(run(), loop).result(20)

    return lambda: monkeypatch.setattr(thread, "call_in", call_in)


async def test_the_order_holds_if_awaiting_a_result_does_not_yield(tmp_path, instant_results):
    async with _running(tmp_path) as (raft, words, _):
        instant_results()
        await raft.update_member(raft_id=7, addr="192.0.2.8:2377")
        assert raft.status.members[7].addr == "192.0.2.8:2377"
        assert (await raft.propose(b"a"))[1] == "a"

        async def write_and_fail():
            await raft._node.propose(b"b")
            raise ConflictError("after the write")

        with pytest.raises(ConflictError, match="after the write"):
            await raft.call(write_and_fail)
        assert words.words == ["a", "b"]


async def test_the_thread_answers_while_it_waits_to_close_its_files(tmp_path, monkeypatch):
    is_closing, may_close = threading.Event(), threading.Event()
    async with _running(tmp_path) as (raft, _, task):
        storage = raft._node._storage
        close = storage.close
        monkeypatch.setattr(
            storage, "close", lambda: (is_closing.set(), may_close.wait(60), close())
        )
        storage.failing = True
        try:
            async with asyncio.timeout(30):
                with pytest.raises(UnavailableError):
                    await raft.propose(b"a")
                await until(is_closing.is_set)
                await raft.ping()
            assert not task.done()
        finally:
            may_close.set()
        await asyncio.wait([task])
        assert "disk is full" in str(task.exception())
