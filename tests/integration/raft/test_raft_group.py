"""Three managers with real disks and real streams, on unix sockets."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from support.waiting import until

from manager.raft import transport as transport_module
from manager.raft.codec import to_wire
from manager.raft.config import RaftNodeConfig
from manager.raft.events import RaftRole
from manager.raft.membership import RaftMembership
from manager.raft.messages import Heartbeat, RaftMessage, Removed, SnapshotChunk
from manager.raft.node import RaftNode
from manager.raft.storage import RaftStorage
from manager.raft.streams import MAX_MESSAGE_BYTES, frame, read_untrusted
from manager.raft.transport import RaftTransport, Write
from manager.replication import (
    LogIdentity,
    LogMember,
    NotLeaderError,
    QuorumLostError,
    RemovedError,
)
from swarm.api.overswarm.v1 import raft_pb2
from swarm.errors import WireError
from swarm.net.relay import RelayConnection

CONFIG = RaftNodeConfig(
    cluster_id="c1",
    raft_id=1,
    node_id="n",
    addr="",
    tick_seconds=0.05,
    snapshot_entries=20,
    trailing_entries=2,
)


class _WordList:
    """A state machine that collects words."""

    def __init__(self) -> None:
        self.words: list[bytes] = []

    def apply(self, index: int, data: bytes) -> int:
        """Add a word."""
        self.words.append(data)
        return index

    def capture(self) -> Callable[[], bytes]:
        """Return all words."""
        return partial(b",".join, tuple(self.words))

    def restore(self, index: int, data: bytes) -> None:
        """Take all words."""
        self.words = data.split(b",") if data else []


async def _listen(transport: RaftTransport, addr: str) -> Callable[[], Awaitable[None]]:
    """Pass streams to a transport; return how to end them."""
    tasks: list[asyncio.Task[None]] = []

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.create_task(transport.handle_stream(read_untrusted(reader), None)))
        tasks[-1].add_done_callback(lambda _: writer.close())

    async def stop() -> None:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    server = await asyncio.start_unix_server(accept, addr.removeprefix("unix:"))
    return stop


@asynccontextmanager
async def _dial(addr: str, opened: list[RelayConnection] | None = None) -> AsyncIterator[Write]:
    connection = RelayConnection()
    try:
        await asyncio.get_running_loop().create_unix_connection(
            lambda: connection, addr.removeprefix("unix:")
        )
        connection.expect_nothing()
        if opened is not None:
            opened.append(connection)
        yield lambda message: connection.send(frame(message))
    finally:
        connection.abort()


class _Manager:
    """A manager that can be started and stopped."""

    def __init__(self, number: int, directory: Path) -> None:
        self.number = number
        self.directory = directory / f"m{number}"
        self.addr = f"unix:{directory}/m{number}.sock"
        self.machine = _WordList()
        self.node: RaftNode
        self.stop: Callable[[], Awaitable[BaseException | None]]

    async def start(self, *, bootstrap: bool = False) -> None:
        """Serve, run, and wait until it is ready."""
        identity = LogIdentity(cluster_id="c1", raft_id=self.number, node_id=f"n{self.number}")
        if RaftStorage.exists(self.directory):
            storage = RaftStorage.open(self.directory)
        else:
            storage = RaftStorage.create(self.directory, identity)
        self.machine = _WordList()
        config = replace(
            CONFIG,
            raft_id=self.number,
            node_id=identity.node_id,
            addr=self.addr,
            bootstrap=bootstrap,
        )
        transport = RaftTransport(raft_id=self.number, addr=self.addr, connect=_dial)
        self.node = RaftNode(
            config=config,
            storage=storage,
            machine=self.machine,
            transport=transport,
            rng=random.Random(self.number),
        )
        close = await _listen(transport, self.addr)
        task = asyncio.ensure_future(self.node.run())

        async def stop() -> BaseException | None:
            task.cancel()
            (result,) = await asyncio.gather(task, return_exceptions=True)
            await close()
            return result

        self.task = task
        self.stop = stop
        await self.node.ready()


@asynccontextmanager
async def _group(directory: Path, size: int = 3) -> AsyncIterator[list[_Manager]]:
    managers = [_Manager(number, directory) for number in range(1, size + 1)]
    started: list[_Manager] = []
    async with asyncio.timeout(30):
        try:
            for manager in managers:
                await manager.start(bootstrap=manager.number == 1)
                started.append(manager)
                if manager.number > 1:
                    await _join(managers[0], manager)
            yield managers
        finally:
            for manager in started:
                await manager.stop()


async def _join(leader: _Manager, manager: _Manager) -> None:
    await leader.node.add_member(
        raft_id=manager.number, node_id=f"n{manager.number}", addr=manager.addr
    )
    await leader.node.promote(manager.number)


def _leader(managers: list[_Manager]) -> _Manager | None:
    return next((m for m in managers if m.node.status.role is RaftRole.LEADER), None)


async def test_a_group_survives_the_loss_of_its_leader(tmp_path: Path) -> None:
    """No acknowledged write is lost, reads are linearisable, and the old leader returns."""
    async with _group(tmp_path) as managers:
        first, second, third = managers
        await first.node.propose(b"one")
        assert await third.node.read_barrier() >= 1
        assert third.machine.words == [b"one"]
        with pytest.raises(NotLeaderError) as caught:
            await second.node.propose(b"two")
        assert (caught.value.leader_id, caught.value.leader_addr) == (1, first.addr)
        await first.stop()
        rest = [second, third]
        await until(lambda: _leader(rest) is not None, after=rest[0].node._next_round)
        leader = _leader(rest)
        assert leader is not None
        await leader.node.propose(b"two")
        await first.start()
        await first.node.read_barrier()
        assert first.machine.words == [b"one", b"two"]
        assert set(first.node.status.members) == {1, 2, 3}


async def test_a_new_manager_gets_a_snapshot(tmp_path: Path) -> None:
    """The log no longer has all entries."""
    async with _group(tmp_path, 2) as managers:
        words = [b"w%d" % number for number in range(60)]
        for word in words:
            await managers[0].node.propose(word)
        late = _Manager(3, tmp_path)
        await late.start()
        try:
            await _join(managers[0], late)
            await late.node.read_barrier()
            assert late.machine.words == words
        finally:
            await late.stop()


async def test_leadership_is_transferred(tmp_path: Path) -> None:
    """To a given member, and away from one that stops."""
    async with _group(tmp_path) as managers:
        assert await managers[0].node.transfer_leadership(3) == 3
        await managers[2].node.propose(b"x")
        await managers[2].node.stop_gracefully()
        assert managers[2].node.status.role is RaftRole.FOLLOWER
        await until(lambda: _leader(managers) is not None, after=managers[0].node._next_round)


async def test_without_a_majority_calls_fail(tmp_path: Path) -> None:
    async with _group(tmp_path) as managers:
        await managers[1].stop()
        await managers[2].stop()
        with pytest.raises(QuorumLostError):
            await managers[0].node.propose(b"x")
        with pytest.raises(QuorumLostError):
            await managers[0].node.read_barrier()
        with pytest.raises(NotLeaderError):
            await managers[0].node.propose(b"y")
        await managers[1].start()
        await managers[2].start()


async def test_a_removed_manager_stops(tmp_path: Path) -> None:
    """The member was down when it was removed.

    It must be a voter, or it would wait for a leader that does not know it.
    """
    async with _group(tmp_path) as managers:
        await until(
            lambda: not managers[2].node.status.members[3].learner,
            after=managers[0].node._next_round,
        )
        await managers[0].node.propose(b"x")  # with it, the others store what was committed before
        await until(lambda: managers[2].machine.words, after=managers[0].node._next_round)
        await managers[2].stop()
        await managers[0].node.remove(3)
        await managers[2].start()
        with pytest.raises(RemovedError):
            await managers[2].task
        assert set(managers[0].node.status.members) == {1, 2}


async def test_a_leader_can_remove_itself(tmp_path: Path) -> None:
    async with _group(tmp_path) as managers:
        await managers[0].node.remove(1)
        with pytest.raises(RemovedError):
            await managers[0].task
        rest = managers[1:]
        await until(lambda: _leader(rest) is not None, after=rest[0].node._next_round)
        leader = _leader(rest)
        assert leader is not None
        await leader.node.propose(b"x")
        assert set(leader.node.status.members) == {2, 3}


def _heartbeat() -> raft_pb2.RaftMessage:
    message: RaftMessage = RaftMessage(
        cluster="c1", sender=2, to=1, term=1, incarnation=1, body=Heartbeat(commit=0)
    )
    return to_wire(message)


def test_a_certificate_is_valid_for_its_own_manager_only() -> None:
    transport = RaftTransport(raft_id=1, addr="unix:none", connect=_dial)
    transport.update_members({2: LogMember(raft_id=2, node_id="n2", addr="unix:m2")})
    assert not transport.receive(_heartbeat(), "n2", None)
    with pytest.raises(WireError, match="in the name of"):
        transport.receive(_heartbeat(), "n3", None)


class _Reports:
    """Collects what a transport reports."""

    def __init__(self) -> None:
        self.lost: list[int] = []

    def ignore(self, _: object) -> None:
        """Not of interest."""


async def test_a_member_is_disconnected_when_its_last_stream_ends() -> None:
    transport, tells = RaftTransport(raft_id=1, addr="unix:none", connect=_dial), _Reports()
    transport.update_members({2: LogMember(raft_id=2, node_id="n2", addr="unix:m2")})
    running = asyncio.create_task(transport.run(tells.ignore, tells.ignore, tells.lost.append))
    await asyncio.sleep(0)
    first, second = object(), object()
    transport.receive(_heartbeat(), "n2", first)
    transport.receive(_heartbeat(), "n2", second)
    transport.end_incoming(first)
    assert tells.lost == []
    transport.end_incoming(second)
    transport.end_incoming(second)
    assert tells.lost == [2]
    running.cancel()
    await asyncio.wait([running])


@pytest.mark.parametrize("both", [False, True])
async def test_members_find_each_other_before_their_new_addresses_are_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, both: bool
) -> None:
    """If both have moved, one of them needs a seed."""
    monkeypatch.setattr(transport_module, "SEED_SECONDS", 0.01)
    one, two, gone = (f"unix:{tmp_path}/{name}" for name in ("one", "two", "gone"))
    members = {
        1: LogMember(raft_id=1, node_id="n1", addr=gone),
        2: LogMember(raft_id=2, node_id="n2", addr=gone if both else two),
    }
    first = RaftTransport(raft_id=1, addr=one, connect=_dial, seeds=[two] if both else [])
    second = RaftTransport(raft_id=2, addr=two, connect=_dial)
    heard, ignore = asyncio.Queue[RaftMessage](), _Reports().ignore

    def heartbeat(sender: int, to: int) -> list[RaftMessage]:
        return [
            RaftMessage(
                cluster="c1", sender=sender, to=to, term=1, incarnation=1, body=Heartbeat(commit=0)
            )
        ]

    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        closers = [await _listen(first, one), await _listen(second, two)]
        for each in (first, second):
            each.update_members(members)
        running = [
            tasks.create_task(first.run(heard.put_nowait, ignore, ignore)),
            tasks.create_task(second.run(lambda _: second.send(heartbeat(2, 1)), ignore, ignore)),
        ]
        first.send(heartbeat(1, 2))
        assert (await heard.get()).sender == 2
        for task in running:
            task.cancel()
        for close in closers:
            await close()


async def test_the_first_message_after_a_restart_arrives(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old stream ended while there was nothing to send."""
    monkeypatch.setattr(transport_module, "STABLE_SECONDS", 0.0)
    heard, opened = asyncio.Queue[RaftMessage](), list[RelayConnection]()
    tells, addr = _Reports(), f"unix:{tmp_path}/there.sock"
    here = RaftTransport(raft_id=1, addr="unix:none", connect=partial(_dial, opened=opened))
    there = RaftTransport(raft_id=2, addr=addr, connect=_dial)
    here.update_members({2: LogMember(raft_id=2, node_id="n2", addr=addr)})
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        running = [
            tasks.create_task(here.run(tells.ignore, tells.ignore, tells.ignore)),
            tasks.create_task(there.run(heard.put_nowait, tells.ignore, tells.ignore)),
        ]
        for term in (1, 2, 3):
            close = await _listen(there, addr)
            await asyncio.sleep(0)
            word = Heartbeat(commit=0)
            here.send(
                [RaftMessage(cluster="c1", sender=1, to=2, term=term, incarnation=1, body=word)]
            )
            assert (await heard.get()).term == term
            await close()
            await opened[-1].closed  # until this side knows that the stream has ended
        for task in running:
            task.cancel()


async def test_the_stream_to_a_removed_member_stays_until_the_next_change(tmp_path: Path) -> None:
    """The member would miss its removal if the next change came before a new stream was open."""
    heard, opened = asyncio.Queue[RaftMessage](), list[RelayConnection]()
    ignore, addr = _Reports().ignore, f"unix:{tmp_path}/there.sock"
    here = RaftTransport(raft_id=1, addr="unix:none", connect=partial(_dial, opened=opened))
    there = RaftTransport(raft_id=2, addr=addr, connect=_dial)
    members = [LogMember(raft_id=i, node_id=f"n{i}", addr=addr) for i in (1, 3, 2)]
    async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
        close = await _listen(there, addr)
        running = [
            tasks.create_task(here.run(ignore, ignore, ignore)),
            tasks.create_task(there.run(heard.put_nowait, ignore, ignore)),
        ]
        for count, body in ((3, Heartbeat(commit=0)), (2, Removed())):
            here.update_members({each.raft_id: each for each in members[:count]})
            here.send([RaftMessage(cluster="c1", sender=1, to=2, term=1, incarnation=1, body=body)])
            assert (await heard.get()).body == body
        assert len(opened) == 1
        here.update_members({1: members[0]})
        await opened[0].closed
        for task in running:
            task.cancel()
        await close()


async def test_a_dead_leader_is_replaced_within_an_election_timeout(
    tmp_path: Path,
) -> None:
    """The followers notice that its streams end.

    The votes are not timed, because they wait for the disk.
    """
    async with _group(tmp_path) as managers:
        rest = managers[1:]
        core = rest[0].node._running()
        term = core.term
        await managers[0].stop()
        started = core.ticks
        await until(lambda: core.term > term)
        assert core.ticks - started < CONFIG.election_ticks
        await until(lambda: _leader(rest) is not None)


@pytest.mark.parametrize("data", [bytes(4), b"\0\0\0\1\xff", (MAX_MESSAGE_BYTES + 1).to_bytes(4)])
async def test_malformed_streams_are_rejected(tmp_path: Path, data: bytes) -> None:
    async with _group(tmp_path, 1) as managers:
        reader, writer = await asyncio.open_unix_connection(managers[0].addr.removeprefix("unix:"))
        writer.write(data)
        assert await reader.read() == b""
        writer.close()
        await managers[0].node.propose(b"still here")


async def test_a_large_message_gets_more_time(monkeypatch):
    @asynccontextmanager
    async def slow_link(_addr):
        yield lambda _message: asyncio.sleep(0.01)

    chunk = SnapshotChunk(
        index=1,
        snapshot_term=1,
        membership=RaftMembership(),
        digest=bytes(32),
        total=1 << 20,
        offset=0,
        data=bytes(1 << 20),
    )
    large = RaftMessage(cluster="c1", sender=1, to=2, term=1, incarnation=1, body=chunk)
    transport = RaftTransport(raft_id=1, addr="unix:none", connect=slow_link)
    async with transport._open_stream("unix:m2") as write:
        monkeypatch.setattr(transport_module, "WRITE_SECONDS", 0)
        await write(large)
        with pytest.raises(TimeoutError):
            await write(replace(large, body=Heartbeat(commit=0)))
