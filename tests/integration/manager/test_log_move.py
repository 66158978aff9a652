"""All managers move from embedded Raft to etcd and back while clients write."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc.aio
import pytest
from support.store.etcd import Etcd
from support.store.manager_groups import Group, names, status
from support.waiting import until

from manager.etcd import EtcdAccess
from manager.process.log_migration import LogMovedError
from manager.replication import DroppedError
from manager.store import Transaction
from swarm.api.docker.swarmkit import control_pb2
from swarm.api.overswarm.v1 import log_pb2, log_pb2_grpc
from swarm.contract import REQUEST_ID_KEY
from swarm.model import LogManager, LogMove

pytestmark = pytest.mark.long


@pytest.fixture
def log_settings() -> dict[str, str]:
    """The swarm begins with embedded Raft."""
    return {}


@pytest.fixture
async def three(short_dir: Path, make_swarm: Callable[[Path], Any]) -> AsyncIterator[Group]:
    group = Group(short_dir, make_swarm)
    try:
        await group.found()
        await group.add()
        await group.add()
        yield group
    finally:
        await group.close()


async def move(group: Group, log: str) -> None:
    """Move to a log, and start every manager again as its process does."""
    stub = await at_a_follower(group)
    assert not (await stub.Move(log_pb2.MoveLogRequest(log=log), timeout=20)).done
    for manager in group.running:
        await start_again(manager, await manager.failure())
    stub = await at_a_follower(group)
    assert (await stub.Move(log_pb2.MoveLogRequest(log=log), timeout=20)).done


async def at_a_follower(group: Group) -> log_pb2_grpc.LogStub:
    """Wait until all managers agree on a leader, and it has heard from all of them."""

    def is_whole() -> bool:
        statuses = [status(manager) for manager in group.running]
        leaders = [each for each in statuses if each.leader_id == each.id]
        agree = len({each.leader_id for each in statuses}) == 1
        return agree and any(len(each.active) == len(statuses) for each in leaders)

    await until(is_whole)
    return log_pb2_grpc.LogStub(group.followers[0].local)


async def start_again(manager: Any, moved: BaseException) -> None:
    """Do what the manager's process does after a move."""
    assert isinstance(moved, LogMovedError), moved
    # In this process, gRPC may delete the sockets of the last start only now.
    manager.run_dir = manager.run_dir.with_name(f"{manager.run_dir.name}x")
    await manager.start(unlock_key=moved.unlock_key)


async def write_on(group: Group, acknowledged: set[str]) -> None:
    """Create networks through all managers in turn, retrying each request until answered."""
    for number in range(10**6):
        name = f"n{number}"
        while True:
            manager = group.managers[number % 3]
            request = control_pb2.CreateNetworkRequest()
            request.spec.annotations.name = name
            try:
                await manager.control.CreateNetwork(
                    request, timeout=2, metadata=((REQUEST_ID_KEY, name),)
                )
            except (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.CancelledError):
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    raise
                await asyncio.sleep(0.05)  # the manager is starting again
            else:
                acknowledged.add(name)
                break


async def test_to_etcd_and_back_while_clients_write(three: Group, etcd: Etcd) -> None:
    acknowledged: set[str] = set()
    writing = asyncio.create_task(write_on(three, acknowledged))
    nodes = {each.id for each in three.leader().view.nodes.all()}
    for log in (etcd.url, "raft"):
        before = len(acknowledged)
        await until(lambda before=before: len(acknowledged) > before + 20)
        await move(three, log)
        assert all(bool(m.manager.replication.access) is (log != "raft") for m in three.running)
    before = len(acknowledged)
    await until(lambda: len(acknowledged) > before + 20)
    writing.cancel()
    for manager in three.running:
        assert acknowledged <= await names(manager)
        assert {each.id for each in manager.view.nodes.all()} == nodes
    await three.add()


@pytest.mark.release
async def test_a_manager_that_was_down_finds_the_others_in_etcd(three: Group, etcd: Etcd) -> None:
    """It crashed before it received the last entry of the old log."""
    lost = three.followers[0]
    stub = log_pb2_grpc.LogStub(three.leader().local)
    await stub.Move(log_pb2.MoveLogRequest(log=etcd.url), timeout=20)
    lost._task.cancel()
    await asyncio.wait([lost._task])
    lost._task = None
    (lost.state_dir / "raft" / "etcd.json").unlink(missing_ok=True)
    for manager in three.running:
        await start_again(manager, await manager.failure())
    await start_again(lost, await ending(lost))
    await until(lambda: lost.manager.replication.status.leader_id)
    await lost.network("here")


async def test_a_move_to_an_etcd_that_is_gone_can_be_given_up(three: Group, etcd: Etcd) -> None:
    """One manager continues alone, as after other disasters."""
    leader = three.leader()
    before = status(leader)
    await leader.network("web")

    def close(tx: Transaction) -> None:
        access = EtcdAccess.create("etcd://127.0.0.1:1").encode()
        managers = tuple(
            LogManager(raft_id=each.raft_id, node_id=each.node_id, addr=each.addr)
            for each in before.members.values()
        )
        tx.update(replace(tx.clusters.only(), log_move=LogMove(access=access, managers=managers)))

    await leader.manager.store.transact(close)
    with pytest.raises(DroppedError, match="moving to another log"):
        await leader.manager.store.transact(close)
    for manager in three.running:
        await manager.stop()
    leader.settings = {"force_new_cluster": True}
    await start_again(leader, await ending(leader))
    assert "web" in await names(leader)
    await leader.network("after")
    # The others may still run, and must not take part here.
    removed = leader.manager.replication._node._core.log.membership.removed
    assert removed == before.members.keys() - {before.id}


async def ending(manager: Any) -> BaseException:
    """Start a manager that ends by itself, before or after it is ready; return why."""
    try:
        await manager.start()
    except LogMovedError as error:
        manager._task = None
        return error
    failure: BaseException = await manager.failure()
    return failure


async def test_a_move_needs_all_managers(three: Group, etcd: Etcd, code_of: Any) -> None:
    gone, leader = three.followers[0], three.leader()
    await gone.stop()
    await until(lambda: len(leader.manager.replication.status.active) == 2)
    stub = log_pb2_grpc.LogStub(leader.local)
    code, text = await code_of(stub.Move(log_pb2.MoveLogRequest(log=etcd.url)))
    assert (code, gone.target in text) == ("FAILED_PRECONDITION", True)
    code, text = await code_of(stub.Move(log_pb2.MoveLogRequest(log="etcd://127.0.0.1:1")))
    assert (code, "connection refused" in text) == ("UNAVAILABLE", True)
    await leader.network("still")
