"""What can go wrong with etcd: no acknowledged write is lost, and none happens twice."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import random
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.lab.stalls import suspended
from support.store.etcd import Etcd, running_etcd
from support.store.etcd_logs import Group, Manager
from support.waiting import until

from manager.etcd.access import EtcdAccess
from manager.etcd.client import EtcdClient
from manager.etcd.group import LEASE_SECONDS
from manager.replication import DroppedError, NotLeaderError, QuorumLostError
from swarm.errors import PreconditionError, SwarmError

pytestmark = pytest.mark.long

ROUNDS = 25
QUOTA = 8 << 20
JUNK_BYTES = 100_000  # the kernel limits the length of an argument


@pytest.fixture
def etcd(request: pytest.FixtureRequest) -> Iterator[Etcd]:
    """Three members, of which a test may lose some. A parameter gives them options."""
    with running_etcd(3, *getattr(request, "param", ())) as running:
        yield running


async def write(group: Group, command: bytes) -> str:
    """Write through whoever leads; return ``done``, ``unknown`` or ``none`` for its effect."""
    try:
        await group.leader.log.propose(command)
    except (NotLeaderError, DroppedError, StopIteration):
        return "none"
    except QuorumLostError:
        return "unknown"
    return "done"


def check(outcomes: dict[bytes, str], managers: list[Manager]) -> None:
    """Compare what was said of each command with what the state machines have."""
    first, *others = (each.machine.applied for each in managers)
    for other in others:
        assert other == first
    times = Counter(first)
    for command, outcome in outcomes.items():
        allowed = {"done": {1}, "unknown": {0, 1}, "none": {0}}[outcome]
        assert times[command] in allowed, (
            f"{command!r} was {outcome}, but is there {times[command]}x"
        )


@pytest.mark.release
async def test_a_quiet_watch_ends_when_its_member_falls_silent() -> None:
    """By default, gRPC stops pinging a quiet stream after two pings, and would take a minute."""
    with running_etcd() as etcd:
        client = EtcdClient(EtcdAccess.create(etcd.url))

        async def watch() -> None:
            async for _ in client.watch(b"quiet/", 1):
                pass

        watching = asyncio.create_task(watch())
        await asyncio.sleep(20)
        assert not watching.done(), "etcd must accept the pings"
        with suspended([etcd.members[0].process.pid]):
            await asyncio.wait_for(watching, 40)
        await client.close()


@pytest.mark.release
@pytest.mark.parametrize("lease", [LEASE_SECONDS], indirect=True)
async def test_members_of_etcd_that_hang_or_die(group: Group) -> None:
    """One to three members at once are killed or stopped for up to two seconds, again and again."""
    managers = [await group.start(1), await group.start(2)]
    dice, outcomes = random.Random(18), dict[bytes, str]()
    over = asyncio.Event()

    async def write_on() -> None:
        while not over.is_set():
            command = b"c%d" % len(outcomes)
            outcomes[command] = await write(group, command)
            if outcomes[command] == "none":
                await asyncio.sleep(0.02)

    async def await_write() -> None:
        """Each fault must meet a group that works, however slowly."""
        earlier = len(outcomes)
        await until(lambda: "done" in list(outcomes.values())[earlier:])

    async def disturb() -> None:
        for _ in range(ROUNDS):
            await await_write()
            members = dice.sample(group.etcd.members, dice.choice([1, 1, 2, 3]))
            killed = dice.random() < 0.5
            for member in members:
                assert member.process is not None
                member.stop() if killed else member.process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(dice.choice([0.05, 0.5, 2.0]))
            for member in members:
                assert killed or member.process is not None
                member.start() if killed else member.process.send_signal(signal.SIGCONT)  # type: ignore[union-attr]
            await asyncio.sleep(dice.choice([0.2, 1.0]))
        await await_write()
        over.set()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write_on())
        tasks.create_task(disturb())
    await until(lambda: any(each.leads for each in managers))
    for each in managers:
        await each.log.read_barrier()
    check(outcomes, managers)


async def test_a_lease_that_ends_in_the_middle_of_writes(group: Group) -> None:
    managers = [await group.start(1), await group.start(2)]
    outcomes, ended = dict[bytes, str](), set[int | None]()
    for number in range(300):
        command = b"c%d" % number
        leader = next((each for each in managers if each.leads), None)
        lease = None if leader is None else leader.log._group._lease
        writing = asyncio.create_task(write(group, command))
        if number % 50 == 25 and lease not in {None, *ended}:
            ended.add(lease)
            await asyncio.to_thread(group.etcd.ctl, "lease", "revoke", f"{lease:x}")
        outcomes[command] = await writing
        if outcomes[command] == "none":
            await asyncio.sleep(0.1)
            await until(lambda: any(each.leads for each in managers))
    for each in managers:
        await each.log.read_barrier()
    check(outcomes, managers)
    assert len(ended) > 3
    assert Counter(outcomes.values())["done"] > 200


@pytest.mark.release
async def test_compaction_while_a_manager_is_behind(group: Group) -> None:
    """Its watch begins at a revision that does not exist any more."""
    first, second = await group.start(1), await group.start(2)
    await second.stop()
    for number in range(100):
        await first.log.propose(b"a%d" % number)
    group.etcd.ctl("compact", str(revision(group.etcd)))
    again = await group.start(2)
    await first.log.propose(b"b")
    await until(lambda: again.machine.applied == first.machine.applied)


@pytest.mark.parametrize("etcd", [("--quota-backend-bytes", str(QUOTA))], indirect=True)
async def test_a_full_etcd_refuses_changes_and_says_why(group: Group) -> None:
    """Reads and the leader stay, and writes work again once the administrator has made room."""
    first = await group.start(1)
    await asyncio.to_thread(fill, group.etcd)
    with pytest.raises(PreconditionError, match="etcd refused the call: it has reached its quota"):
        await first.log.propose(b"a")
    lease = first.log._group._lease
    assert await first.log._client.renew(lease, 10), "a full etcd still renews leases"
    await asyncio.sleep(3)  # several renewals
    assert first.leads
    await first.log.read_barrier()
    group.etcd.ctl("del", "junk", "--prefix")
    group.etcd.ctl("compact", str(revision(group.etcd)))
    group.etcd.ctl("defrag")
    group.etcd.ctl("alarm", "disarm")
    await first.log.propose(b"b")
    assert first.machine.applied == [b"b"]


def fill(etcd: Etcd) -> None:
    """Let another program write until etcd accepts no more."""
    with contextlib.suppress(subprocess.CalledProcessError):
        for number in range(2 * QUOTA // JUNK_BYTES):
            etcd.ctl("put", f"junk{number}", "x" * JUNK_BYTES)
        raise AssertionError("etcd has no quota")


def revision(etcd: Etcd) -> int:
    return int(json.loads(etcd.ctl("get", "x", "-w", "json"))["header"]["revision"])


async def test_an_etcd_that_lost_its_data_is_not_taken_for_an_empty_swarm(group: Group) -> None:
    first = await group.start(1)
    await first.log.propose(b"a")
    group.etcd.ctl("del", "", "--from-key")
    await until(lambda: "has lost the log" in first.log.status.outage)
    assert "continue to work" in first.log.status.outage
    with pytest.raises(SwarmError):
        await first.log.propose(b"b")
    assert first.machine.applied == [b"a"]


async def test_without_etcd_every_answer_names_it(group: Group, tmp_path: Path) -> None:
    first = await group.start(1)
    for member in group.etcd.members:
        member.stop()
    with pytest.raises(QuorumLostError, match="etcd is not responding"):
        await first.log.propose(b"a")
    with pytest.raises(QuorumLostError, match="containers continue to work"):
        await first.log.read_barrier()
    await until(lambda: first.log.status.leader_id is None)
    assert "etcd is not responding" in first.log.status.outage
    for member in group.etcd.members:
        member.start()
    await until(lambda: first.leads)
    await first.log.propose(b"b")


@pytest.mark.parametrize("are_stopped", [pytest.param(False, marks=pytest.mark.release), True])
async def test_an_etcd_that_is_restored_from_a_backup(tmp_path: Path, are_stopped) -> None:
    """What was written since is gone. All managers notice it, and no index is used again."""
    with running_etcd(1) as etcd:
        group = Group(etcd, tmp_path, snapshot_entries=20)
        first, second = await group.start(1), await group.start(2)
        for number in range(30):
            await first.log.propose(b"a%d" % number)
        backup = str(tmp_path / "backup")
        await asyncio.to_thread(etcd.ctl, "snapshot", "save", backup)
        for number in range(30):
            lost = await first.log.propose(b"lost%d" % number)
        if are_stopped:
            for manager in (second, first):
                await manager.log.stop_gracefully()
                await manager.stop()
        member = etcd.members[0]
        member.stop()
        data = member.directory / member.name
        shutil.rmtree(data)
        options = dict(itertools.pairwise(member.options))
        flags = (
            each
            for name in ("--initial-cluster", "--initial-advertise-peer-urls")
            for each in (name, options[name])
        )
        await asyncio.to_thread(
            etcd.ctl, "snapshot", "restore", backup, "--name", "m0", "--data-dir", str(data), *flags
        )
        member.start()
        if are_stopped:
            first, second = await group.start(1), await group.start(2)
            assert await second.log.read_barrier() > lost
        outcome = ""
        while outcome != "done":
            outcome = await write(group, b"new")
            await asyncio.sleep(0.1)
        wanted = [b"a%d" % number for number in range(30)]
        await until(lambda: second.machine.applied == first.machine.applied)
        assert first.machine.applied[:30] == wanted
        assert set(first.machine.applied[30:]) == {b"new"}
        assert first.machine.index > lost
        await group.stop()
