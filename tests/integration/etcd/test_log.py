"""The log in a real etcd."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any
from unittest.mock import AsyncMock

import grpc.aio
import pytest
from support.store.etcd_logs import Group
from support.waiting import until

from manager.etcd import EtcdState, check_etcd, create_log, log_exists
from manager.etcd.client import EtcdClient, end_of
from manager.etcd.group import LEASE_SECONDS
from manager.replication import LogIdentity, LogMember, NotLeaderError, RemovedError
from swarm.api.overswarm.etcd import rpc_pb2 as pb
from swarm.api.overswarm.etcd import rpc_pb2_grpc
from swarm.errors import PreconditionError, UnavailableError


async def stored(group: Group) -> dict[bytes, bytes]:
    """Return all keys and values in etcd."""
    async with grpc.aio.insecure_channel(group.etcd.members[0].client) as channel:
        stub: Any = rpc_pb2_grpc.KVStub(channel)
        everything = pb.RequestOp(request_range=pb.RangeRequest(key=b"\0", range_end=b"\0"))
        response = await stub.Txn(pb.TxnRequest(success=[everything]))
    return {kv.key: kv.value for kv in response.responses[0].response_range.kvs}


async def test_managers_share_a_log_that_etcd_cannot_read(group: Group) -> None:
    """What one proposes is applied on all, also through a snapshot and after a change of leader."""
    first = await group.start(1)
    written = [b"secret %d" % number for number in range(50)]
    for number, command in enumerate(written, 1):
        assert await first.log.propose(command) == number
    late = await group.start(2)
    assert late.machine.applied == first.machine.applied == written
    with pytest.raises(NotLeaderError, match="host1:1"):
        await late.log.propose(b"x")
    await until(lambda: 2 in first.log.status.active)  # it can read before it has a lease
    assert await first.log.transfer_leadership() == 2
    await until(lambda: late.leads)
    await late.log.propose(b"secret last")
    await first.log.read_barrier()
    assert first.machine.applied == [*written, b"secret last"]
    content = await stored(group)
    assert any(b"/snapshot/" in key for key in content)
    assert not any(b"secret" in value for value in content.values())


@pytest.mark.long
@pytest.mark.parametrize("lease", [LEASE_SECONDS], indirect=True)
async def test_a_new_leader_takes_over_when_the_lease_ends(group: Group) -> None:
    first, second = await group.start(1), await group.start(2)
    await group.through_leader(lambda log: log.propose(b"a"))
    first.log._group.leave = AsyncMock()  # as in a crash, it does not give the lease back
    await first.stop()
    await until(lambda: second.leads)
    await group.through_leader(lambda log: log.propose(b"b"))
    assert second.machine.applied == [b"a", b"b"]


@pytest.mark.long
async def test_a_removed_manager_stops(group: Group) -> None:
    first, second = await group.start(1), await group.start(2)
    await first.log.remove(2)
    with pytest.raises(RemovedError):
        await asyncio.wait_for(second.task, 10)
    assert first.log.status.members.keys() == {1}


@pytest.mark.long
async def test_swarms_in_one_etcd_do_not_meet(group: Group) -> None:
    await (await group.start(1)).log.propose(b"a")
    prefix = f"test/{group._directory.name}/".encode()
    assert {key for key in await stored(group) if prefix <= key < end_of(prefix)}


@pytest.fixture
def lost_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every call takes effect, but is answered too late, so that the client repeats it."""
    original = EtcdClient._call

    async def call_twice(client, call, within):
        attempts = itertools.count()

        async def attempt(member, seconds):
            answer = await call(member, seconds)
            if next(attempts) == 0:
                raise UnavailableError("no answer in time")
            return answer

        return await original(client, attempt, within)

    monkeypatch.setattr(EtcdClient, "_call", call_twice)


async def test_a_slow_etcd_passes_the_check(group: Group, lost_answers: None) -> None:
    await check_etcd(group.access)
    assert not any(b"/check/" in key for key in await stored(group))


async def test_a_log_is_created_once_in_a_slow_etcd(group: Group, lost_answers: None) -> None:
    identity = LogIdentity(cluster_id="slow", raft_id=1, node_id="n1")
    state = EtcdState(identity=identity, access=group.access)
    members = [LogMember(raft_id=1, node_id="n1", addr="host1:1")]
    await create_log(state, members)
    assert await log_exists(state)
    with pytest.raises(PreconditionError, match="already has the log"):
        await create_log(state, members)


async def test_leadership_is_transferred_in_a_slow_etcd(
    group: Group, request: pytest.FixtureRequest
) -> None:
    first, second = await group.start(1), await group.start(2)
    await until(lambda: first.leads and 2 in first.log.status.active)
    request.getfixturevalue("lost_answers")
    assert await first.log.transfer_leadership() == 2
    await until(lambda: second.leads)
