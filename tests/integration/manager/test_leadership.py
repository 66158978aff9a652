"""The duties of the leader."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping

import pytest

from manager.process.leadership import run_while_leading
from manager.raft import RaftRole, RaftStatus
from manager.replication import LogMember
from manager.rpc.leader import LeaderTracker
from swarm.errors import InvariantError, UnavailableError

MEMBERS: Mapping[int, LogMember] = {
    1: LogMember(raft_id=1, node_id="a", addr="192.0.2.1:2377"),
    2: LogMember(raft_id=2, node_id="b", addr="192.0.2.2:2377"),
}


def status(role: RaftRole, leader: int | None, term: int = 1) -> RaftStatus:
    return RaftStatus(
        id=1,
        term=term,
        role=role,
        leader_id=leader,
        settled=True,
        members=MEMBERS,
        active=frozenset(),
    )


LEADER = status(RaftRole.LEADER, 1)
FOLLOWER = status(RaftRole.FOLLOWER, 2)


class Recorder:
    """A duty that records when it runs."""

    def __init__(self) -> None:
        self.began = asyncio.Event()
        self.ended = asyncio.Event()
        self.times = 0

    async def __call__(self) -> None:
        self.times += 1
        self.began.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.ended.set()


async def passes() -> None:
    """Wait for nothing: the state is caught up."""


async def test_duties_run_while_the_manager_leads() -> None:
    leader, duty = LeaderTracker(), Recorder()
    task = asyncio.create_task(run_while_leading(leader, passes, [duty]))
    leader.update(FOLLOWER)
    await asyncio.sleep(0)
    assert duty.times == 0
    for times in (1, 2):
        leader.update(LEADER)
        await duty.began.wait()
        assert duty.times == times
        leader.update(FOLLOWER)
        await duty.ended.wait()
        duty.began.clear()
        duty.ended.clear()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_duties_start_after_a_read_barrier() -> None:
    caught_up, tries = asyncio.Event(), 0

    async def barrier() -> None:
        nonlocal tries
        tries += 1
        if tries == 1:
            raise UnavailableError("no majority yet")
        await caught_up.wait()

    leader, duty = LeaderTracker(), Recorder()
    task = asyncio.create_task(run_while_leading(leader, barrier, [duty]))
    leader.update(LEADER)
    await asyncio.sleep(0)
    assert duty.times == 0
    caught_up.set()
    await duty.began.wait()
    assert tries == 2
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert duty.ended.is_set()


async def test_each_term_of_a_leader_starts_with_a_read_barrier() -> None:
    """Another leader may have written between two terms."""
    barriers = asyncio.Queue[None]()

    async def barrier() -> None:
        barriers.put_nowait(None)

    leader, duty = LeaderTracker(), Recorder()
    task = asyncio.create_task(run_while_leading(leader, barrier, [duty]))
    leader.update(LEADER)
    await duty.began.wait()
    await barriers.get()
    duty.began.clear()
    leader.update(FOLLOWER)
    leader.update(status(RaftRole.LEADER, 1, term=3))
    await duty.began.wait()
    await barriers.get()
    assert duty.times == 2
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_broken_invariant_in_a_duty_ends_the_manager() -> None:
    async def fails() -> None:
        raise InvariantError("x")

    leader = LeaderTracker()
    leader.update(LEADER)
    with pytest.raises(BaseExceptionGroup) as failure:
        await run_while_leading(leader, passes, [fails])
    assert failure.group_contains(InvariantError)


async def test_a_duty_that_fails_is_restarted() -> None:
    """Writes fail while leadership changes; this must not end the manager."""
    times = asyncio.Queue[None]()

    async def loses() -> None:
        times.put_nowait(None)
        raise UnavailableError("leadership was lost")

    leader = LeaderTracker()
    leader.update(LEADER)
    task = asyncio.create_task(run_while_leading(leader, passes, [loses]))
    await times.get()
    await times.get()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
