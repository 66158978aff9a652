"""Several managers in one process: forwarding, membership, roles, locks, addresses."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc.aio
import pytest
from support.store.manager_groups import Group, SwarmMaker, names, status
from support.waiting import until

from manager.clock import Clock
from manager.dispatcher.dispatcher import Dispatcher
from manager.process.manager import first_cause
from manager.process.raft_state import mark_unusable
from manager.raft import (
    RaftLockedError,
    RaftThread,
    RaftTransport,
    StateLostError,
    StorageError,
    is_locked,
)
from manager.replication import RemovedError
from manager.rpc import forwarding
from manager.rpc.leader import LeaderTracker
from manager.rpc.membership import NEW_MEMBER, RAFT_ID_KEY
from manager.scheduler import Scheduler
from manager.store import Store
from manager.store.recovery import MIN_FIRST_VERSION
from swarm.api.docker.swarmkit import (
    ca_pb2,
    ca_pb2_grpc,
    control_pb2,
    control_pb2_grpc,
    membership_pb2,
    membership_pb2_grpc,
    types_pb2,
)
from swarm.contract import OPTIONAL_KEY, REQUEST_ID_KEY, RETRY_AFTER_KEY, VERSION_KEY
from swarm.errors import UnavailableError
from swarm.identity.certs import Credentials, certificates_untrusted
from swarm.identity.keystore import KeyStore, LockedError
from swarm.model import NodeRole, NodeState, Reachability
from swarm.net.tls import RAFT_PROTOCOL

only_raft = pytest.mark.parametrize("log_settings", ["raft"], indirect=True)
"""For what only embedded Raft has."""

Code = Callable[[Awaitable[Any]], Awaitable[tuple[str, str]]]
DEADLINE = 15.0


def node_id(manager: Any) -> str:
    mine = status(manager)
    return str(mine.members[mine.id].node_id)


@pytest.fixture
async def group(short_dir: Path, make_swarm: SwarmMaker) -> AsyncIterator[Group]:
    made = Group(short_dir, make_swarm)
    try:
        await made.found()
        yield made
    finally:
        await made.close()


@pytest.fixture
async def three(group: Group) -> Group:
    await group.add()
    await group.add()
    return group


async def set_role(manager: Any, node: str, role: NodeRole) -> None:
    shown = (await manager.control.GetNode(control_pb2.GetNodeRequest(node_id=node))).node
    shown.spec.desired_role = int(role)
    await manager.control.UpdateNode(
        control_pb2.UpdateNodeRequest(
            node_id=node, node_version=shown.meta.version, spec=shown.spec
        ),
        timeout=DEADLINE,
    )


def stall(monkeypatch: pytest.MonkeyPatch, store: Any, part: str) -> asyncio.Event:
    """Make a loop that works on ``store`` hang once. Return an event that is set when it does."""
    kind, name = {
        "scheduler": (Scheduler, "_follow_clock"),
        "dispatcher": (Dispatcher, "_store_expired"),
        "allocator": (Store, "_commit"),
    }[part]
    original = getattr(kind, name)
    hangs = asyncio.Event()

    async def step(self: Any, *args: Any) -> None:
        if getattr(self, "_store", self) is store and not hangs.is_set():
            hangs.set()
            await asyncio.Event().wait()
        await original(self, *args)

    monkeypatch.setattr(kind, name, step)
    monkeypatch.setattr("manager.process.watchdog.PROGRESS_TIMEOUT", 3)
    return hangs


@pytest.mark.long
@pytest.mark.parametrize("part", ["scheduler", "dispatcher", "allocator"])
async def test_a_leader_without_progress_hands_over(three: Group, monkeypatch, part) -> None:
    (leader,) = [each for each in three.running if status(each).leader_id == status(each).id]
    other = next(each for each in three.running if each is not leader)
    hangs = stall(monkeypatch, leader.manager.store, part)
    await other.network("during")
    await until(hangs.is_set)
    await until(lambda: status(other).leader_id not in {None, status(leader).id})
    await leader.network("after")
    assert {"during", "after"} <= set(await names(other))


@pytest.mark.long
async def test_the_only_manager_restarts_a_stalled_scheduler(group: Group, monkeypatch) -> None:
    (only,) = group.running
    progress = only.manager.store.progress
    stall(monkeypatch, only.manager.store, "scheduler")
    await only.network("during")
    await until(lambda: "scheduler" in progress.stalled(1))
    await until(lambda: "scheduler" not in progress.stalled(0))
    await only.network("after")


async def test_every_manager_answers_every_call(three: Group) -> None:
    """A write through one manager is visible on all others at once."""
    for number, manager in enumerate(three.running):
        await manager.network(f"n{number}")
        for other in three.running:
            assert f"n{number}" in await names(other)
    for manager in three.running:
        shown = (await manager.control.ListNodes(control_pb2.ListNodesRequest())).nodes
        statuses = {each.id: each.manager_status for each in shown}
        assert sum(each.leader for each in statuses.values()) == 1
        reachable = int(Reachability.REACHABLE)
        assert {each.reachability for each in statuses.values()} == {reachable}


@pytest.mark.long
async def test_a_worker_can_use_a_follower(three: Group) -> None:
    """Certificates, sessions, heartbeats and attachments are forwarded in the worker's name."""
    follower = three.followers[0]
    network = await three.leader().network("web")
    engine = follower.engine("w1", ours=True)
    await engine.join(follower.cluster.root_ca.join_tokens.worker)
    session = await engine.register()
    task = await engine.attach("web")
    await session.assignments.until(lambda _: task in session.known())
    assert session.known()[task].networks[0].network.id == network.id
    stored = three.leader().view.nodes.require(engine.node_id)
    assert stored.status.state is NodeState.READY
    assert stored.status.addr == "127.0.0.1"
    told = {peer.peer.addr for peer in session.session.messages[-1].managers}
    assert told == {each.target for each in three.managers}
    await engine.detach(task)
    await session.close()


async def back(engine: Any, session_id: str) -> Any:
    """Register again until there is a leader, as agents do."""
    async with asyncio.timeout(DEADLINE):
        while True:
            try:
                return await engine.register(session_id)
            except grpc.aio.AioRpcError as error:
                if error.code().name not in {"ABORTED", "UNAVAILABLE"}:
                    raise
                await asyncio.sleep(0.05)


@pytest.mark.long
async def test_a_session_moves_to_the_new_leader(
    three: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a large swarm the node is told when to return, and the new leader sends the same tasks."""
    monkeypatch.setattr("manager.dispatcher.admission.MANY_NODES", 1)
    leader, follower = three.leader(), three.followers[0]
    await leader.network("web")
    engine = follower.engine("w1", ours=True)
    await engine.join(follower.cluster.root_ca.join_tokens.worker)
    session = await engine.register()
    task = await engine.attach("web")
    await leader.stop()
    await session.session.until(lambda j: j.end)
    assert session.session.end.code().name in {"ABORTED", "UNAVAILABLE"}
    assert 0 <= float(session.session.end.trailing_metadata()[RETRY_AFTER_KEY]) < 1
    again = await back(engine, session.id)
    await again.assignments.until(lambda _: task in again.known())
    await again.close()
    await session.close()


async def test_calls_continue_while_leadership_is_transferred(three: Group) -> None:
    """A client of a follower gets no error when the leader is stopped normally."""
    leader, follower = three.leader(), three.followers[0]
    stopping = asyncio.create_task(leader.stop())
    for number in range(30):
        await follower.network(f"n{number}")
    await stopping
    assert {f"n{number}" for number in range(30)} <= await names(follower)


@pytest.mark.long
@only_raft
async def test_without_a_majority_every_call_fails(
    three: Group, code_of: Code, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With Docker's message. Calls work again when the majority is back."""
    last, *others = three.running
    for other in others:
        await other.stop()
    code, text = await code_of(last.network("web"))
    assert code == "UNAVAILABLE"
    assert text.startswith("The swarm does not have a leader.")
    code, text = await code_of(last.control.ListNodes(control_pb2.ListNodesRequest()))
    assert (code, "does not have a leader" in text) == ("UNAVAILABLE", True)

    # A client that can do without the answer does not wait for a leader any more.
    waits, wait = [], LeaderTracker.wait_for_leader

    async def record_wait(tracker: LeaderTracker, max_wait: float) -> Any:
        waits.append(max_wait)
        return await wait(tracker, max_wait)

    monkeypatch.setattr(LeaderTracker, "wait_for_leader", record_wait)
    await until(lambda: last.manager._leader.outage_seconds >= forwarding.LEADER_WAIT)
    call = last.control.ListNodes(control_pb2.ListNodesRequest(), metadata=[(OPTIONAL_KEY, "true")])
    assert await code_of(call) == (code, text)
    assert min(waits) <= 0
    await others[0].start()
    await last.network("after")  # what was refused above may take effect now, too


@pytest.mark.long
async def test_a_repeated_request_is_carried_out_once(three: Group) -> None:
    """The same request id returns the same network on every manager."""
    request = control_pb2.CreateNetworkRequest()
    request.spec.annotations.name = "web"
    made = set()
    for manager in three.running:
        answer = await manager.control.CreateNetwork(request, metadata=((REQUEST_ID_KEY, "one"),))
        # Each manager's root is a caller of its own; the first one's request, however it is
        # retried:
        made.add(answer.network.id)
        again = await manager.control.CreateNetwork(request, metadata=((REQUEST_ID_KEY, "one"),))
        assert again.network.id == answer.network.id
        await manager.control.RemoveNetwork(
            control_pb2.RemoveNetworkRequest(network_id=answer.network.id),
            metadata=((REQUEST_ID_KEY, "two"),),
        )
        await manager.control.RemoveNetwork(
            control_pb2.RemoveNetworkRequest(network_id=answer.network.id),
            metadata=((REQUEST_ID_KEY, "two"),),
        )
    assert len(made) == 3


@pytest.fixture
def old_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raft accepts a demoted manager only while its certificate is new.

    That is rare outside of tests.
    """
    monkeypatch.setattr("manager.rpc.access.CLOCK_SKEW", 0)


@pytest.mark.usefixtures("old_certificates")
class TestRoles:
    async def test_a_demoted_manager_leaves_the_raft_group_and_exits(self, three: Group) -> None:
        demoted = three.followers[0]
        node = node_id(demoted)
        await set_role(three.followers[1], node, NodeRole.WORKER)
        assert isinstance(await demoted.failure(), RemovedError)
        leader = three.leader()
        await until(lambda: leader.view.nodes.require(node).role is NodeRole.WORKER)
        assert node not in leader.manager.managers()

    @pytest.mark.long
    async def test_managers_that_are_demoted_together_both_exit(self, three: Group) -> None:
        leader, demoted = three.leader(), three.followers
        nodes = [node_id(each) for each in demoted]
        await asyncio.gather(*(set_role(leader, node, NodeRole.WORKER) for node in nodes))
        for each in demoted:
            assert isinstance(await each.failure(), RemovedError)

    @pytest.mark.long
    async def test_a_demoted_leader_transfers_its_leadership_first(self, three: Group) -> None:
        leader = three.leader()
        node = node_id(leader)
        await set_role(leader, node, NodeRole.WORKER)
        assert isinstance(await leader.failure(), RemovedError)
        rest = three.running[0]
        await until(lambda: rest.view.nodes.require(node).role is NodeRole.WORKER)
        await rest.network("web")

    @pytest.mark.long
    async def test_a_worker_is_promoted_at_once(self, group: Group) -> None:
        """Its next certificate is a manager's."""
        first = group.managers[0]
        engine = await first.worker("w1", ours=True)
        session = await engine.register()
        await set_role(first, engine.node_id, NodeRole.MANAGER)
        await until(lambda: first.view.nodes.require(engine.node_id).role is NodeRole.MANAGER)
        await session.session.until(
            lambda j: j.messages[-1].node.spec.desired_role == types_pb2.NODE_ROLE_MANAGER
        )
        await engine.renew()
        assert engine.credentials.identity.role.value == "swarm-manager"
        await session.close()

    @pytest.mark.long
    @only_raft
    async def test_a_demotion_that_loses_the_quorum_is_refused(
        self, three: Group, code_of: Code
    ) -> None:
        gone, kept = three.followers
        leader = three.leader()
        await gone.stop()
        unreachable = lambda: (  # noqa: E731
            leader.manager.managers()[kept_id].reachability is Reachability.REACHABLE
            and leader.manager.managers()[gone_id].reachability is Reachability.UNREACHABLE
        )
        kept_id, gone_id = (
            node_id(kept),
            next(
                each
                for each in leader.manager.managers()
                if each not in {node_id(kept), node_id(leader)}
            ),
        )
        await until(unreachable)
        code, text = await code_of(set_role(leader, kept_id, NodeRole.WORKER))
        assert (code, "loss of quorum" in text) == ("FAILED_PRECONDITION", True)
        await set_role(leader, gone_id, NodeRole.WORKER)
        await until(lambda: gone_id not in leader.manager.managers())

    @pytest.mark.long
    async def test_a_manager_cannot_be_removed_as_a_node(self, three: Group, code_of: Code) -> None:
        request = control_pb2.RemoveNodeRequest(node_id=node_id(three.followers[0]), force=True)
        code, text = await code_of(three.leader().control.RemoveNode(request))
        assert (code, "demoted to worker" in text) == ("FAILED_PRECONDITION", True)


class TestMembership:
    @pytest.mark.long
    async def test_a_leader_that_leaves_transfers_its_leadership_first(self, three: Group) -> None:
        for leaving in (three.leader(), three.followers[0]):
            stub = membership_pb2_grpc.RaftMembershipStub(leaving.local)
            await stub.Leave(membership_pb2.LeaveRequest(), timeout=DEADLINE)
            assert isinstance(await leaving.failure(), RemovedError)
        last = three.running[0]
        assert len(last.manager.managers()) == 1
        await last.network("web")

    @pytest.mark.long
    async def test_no_manager_removes_another(self, three: Group, code_of: Code) -> None:
        one, other = three.running[:2]
        stub = membership_pb2_grpc.RaftMembershipStub(one.local)
        request = membership_pb2.LeaveRequest(
            node=membership_pb2.RaftMember(raft_id=status(other).id)
        )
        assert (await code_of(stub.Leave(request)))[0] == "PERMISSION_DENIED"

    @pytest.mark.long
    async def test_a_manager_that_lost_its_disk_comes_back_as_another_member(
        self, three: Group
    ) -> None:
        """It may have acknowledged entries that it has lost, so its old id must not vote again."""
        lost = three.followers[0]
        old = status(lost).id
        await lost.stop()
        for file in (lost.state_dir / "raft").iterdir():
            file.unlink()
        await lost.start()
        assert status(lost).id != old
        members = status(three.leader()).members
        assert old not in members
        assert len(members) == 3

    @pytest.mark.long
    async def test_an_unreachable_manager_cannot_join(self, group: Group, code_of: Code) -> None:
        made = await group.admit()
        first = group.managers[0]
        stub = membership_pb2_grpc.RaftMembershipStub(made.engines[0].connect())
        join = stub.Join(
            membership_pb2.JoinRequest(addr=made.target), metadata=((RAFT_ID_KEY, NEW_MEMBER),)
        )
        code, text = await code_of(join)
        assert (code, made.target in text) == ("FAILED_PRECONDITION", True)
        assert len(first.manager.managers()) == 1

    async def test_another_engines_manager_is_refused(self, group: Group, code_of: Code) -> None:
        made = await group.admit()
        stub = membership_pb2_grpc.RaftMembershipStub(made.engines[0].connect())
        code, text = await code_of(stub.Join(membership_pb2.JoinRequest(addr=made.target)))
        assert (code, "worker token" in text) == ("FAILED_PRECONDITION", True)

    @pytest.mark.long
    async def test_a_manager_of_a_distant_release_is_refused(
        self, group: Group, code_of: Code
    ) -> None:
        made = await group.admit()
        stub = membership_pb2_grpc.RaftMembershipStub(made.engines[0].connect())
        join = stub.Join(
            membership_pb2.JoinRequest(addr=made.target),
            metadata=((RAFT_ID_KEY, NEW_MEMBER), (VERSION_KEY, "0.99.0")),
        )
        code, text = await code_of(join)
        assert (code, "does not work with" in text) == ("FAILED_PRECONDITION", True)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("addr", "claim", "wanted"),
        [
            ("somewhere", NEW_MEMBER, "INVALID_ARGUMENT"),
            ("name:2377", NEW_MEMBER, "INVALID_ARGUMENT"),
            ("x" * 4096 + ":1", NEW_MEMBER, "INVALID_ARGUMENT"),
            ("192.0.2.1:2377", "zzz", "INVALID_ARGUMENT"),
            ("192.0.2.1:2377", "1234", "NOT_FOUND"),
        ],
    )
    async def test_bad_requests_change_nothing(
        self, group: Group, code_of: Code, addr: str, claim: str, wanted: str
    ) -> None:
        made = await group.admit()
        stub = membership_pb2_grpc.RaftMembershipStub(made.engines[0].connect())
        call = stub.Join(membership_pb2.JoinRequest(addr=addr), metadata=((RAFT_ID_KEY, claim),))
        assert (await code_of(call))[0] == wanted
        assert len(group.managers[0].manager.managers()) == 1

    @pytest.mark.long
    async def test_a_manager_can_restart_with_another_address(
        self, three: Group, other_port: Callable[[], int]
    ) -> None:
        """It tells the other managers, and they tell the nodes."""
        moved = three.followers[0]
        await moved.stop()
        moved.port = other_port()
        await moved.start()
        mine = status(moved).id
        for manager in three.running:
            await until(lambda m=manager: status(m).members[mine].addr == moved.target)
        await moved.network("web")


@only_raft
@pytest.mark.parametrize("role", ["manager", "worker", "stranger"])
async def test_only_managers_reach_raft(group: Group, role: str) -> None:
    """Raft closes a malformed stream silently; gRPC servers send their settings first."""
    first = group.managers[0]
    engine = first.engine("other", ours=True)
    tokens = first.cluster.root_ca.join_tokens
    await engine.join(tokens.manager if role == "manager" else tokens.worker)
    credentials = engine.credentials
    if role == "stranger":
        credentials = Credentials(root_pem=credentials.root_pem)
    connection = await engine.dialer(credentials).connect(first.target, RAFT_PROTOCOL)
    connection.expect_nothing()
    connection.write(bytes(4) if role == "manager" else b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
    await connection.closed
    assert (connection.received == 0) is (role == "manager")


@pytest.mark.long
@only_raft
async def test_a_demoted_manager_does_not_reach_raft(three: Group, old_certificates: None) -> None:
    leader, demoted = three.leader(), three.followers[0]
    node = node_id(demoted)
    credentials = KeyStore(demoted.state_dir / "certificates").load()
    dialer = leader.engine("other", ours=True).dialer(credentials)

    async def reaches_raft() -> bool:
        """Send an empty message, after which Raft closes the connection."""
        with patch.object(
            RaftTransport, "receive", autospec=True, side_effect=RaftTransport.receive
        ) as receive:
            connection = await dialer.connect(leader.target, RAFT_PROTOCOL)
            connection.expect_nothing()
            connection.write(bytes(4))
            await connection.closed
        return any(call.args[1].ByteSize() == 0 for call in receive.call_args_list)

    assert await reaches_raft()
    await set_role(leader, node, NodeRole.WORKER)
    await until(lambda: leader.view.nodes.require(node).role is NodeRole.WORKER)
    assert not await reaches_raft()
    assert isinstance(await demoted.failure(), RemovedError)


class TestLock:
    @only_raft
    async def test_switching_on_locks_every_manager_under_new_data_keys(self, three: Group) -> None:
        """The old keys were on disk unencrypted."""
        before = {m: data_keys(m) for m in three.running}
        assert all(before.values())
        key = await autolock(three.followers[0], True)
        for manager in three.running:
            await until(lambda m=manager: is_locked(m.state_dir / "raft" / "raft.key"))
            store = manager.manager.replication._node._storage
            await until(lambda s=store: len(s._keys.keys) == 1)
            assert before[manager].isdisjoint(store._keys.keys.values())
            await until(lambda m=manager: certificate_locked(m))
        restarted = three.followers[0]
        await restarted.stop()
        await restarted.start(unlock_key=key)
        await restarted.network("web")

    @pytest.mark.long
    @only_raft
    async def test_a_new_manager_ignores_the_time_before_autolock(
        self, group: Group, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """It replays the log, but never writes its keys unencrypted."""
        for number in range(20):
            await group.managers[0].network(f"n{number}")
        await autolock(group.managers[0], True)
        monkeypatch.setattr("manager.raft.core.MAX_APPLY_ENTRIES", 1)
        keys, lock = [], RaftThread.lock

        async def record(raft: RaftThread, old: bytes | None, new: bytes | None) -> None:
            keys.append(new)
            await lock(raft, old, new)

        monkeypatch.setattr(RaftThread, "lock", record)
        await group.add()
        await until(lambda: keys)
        assert None not in keys

    @pytest.mark.long
    async def test_a_manager_joins_a_locked_swarm_locked(self, group: Group) -> None:
        key = await autolock(group.managers[0], True)
        made = await group.add()
        assert certificate_locked(made)
        await made.stop()
        with pytest.raises((LockedError, RaftLockedError)):
            await made.start()
        await made.start(unlock_key=key)


def data_keys(manager: Any) -> set[bytes]:
    return set(manager.manager.replication._node._storage._keys.keys.values())


def certificate_locked(manager: Any) -> bool:
    """Return whether the private key is encrypted."""
    try:
        KeyStore(manager.state_dir / "certificates").load()
    except LockedError:
        return True
    return False


async def autolock(manager: Any, wanted: bool) -> bytes:
    """Enable or disable autolock; return the unlock key."""
    shown = (await manager.control.ListClusters(control_pb2.ListClustersRequest())).clusters[0]
    shown.spec.encryption_config.auto_lock_managers = wanted
    await manager.control.UpdateCluster(
        control_pb2.UpdateClusterRequest(
            cluster_id=shown.id, cluster_version=shown.meta.version, spec=shown.spec
        )
    )
    stub = ca_pb2_grpc.CAStub(manager.local)
    return bytes((await stub.GetUnlockKey(ca_pb2.GetUnlockKeyRequest())).unlock_key)


@pytest.mark.long
async def test_a_follower_renews_its_certificate_at_the_leader(three: Group) -> None:
    follower = three.followers[0]
    node = node_id(follower)
    before = three.leader().view.nodes.require(node).certificate.certificate
    await follower.stop()
    # Not beyond its end: only then it would help itself first.
    follower.clock = Clock(wall=lambda: time.time_ns() + 80 * 86400 * 10**9)
    await follower.start()
    stored = lambda: three.leader().view.nodes.require(node).certificate.certificate  # noqa: E731
    await until(lambda: stored() != before)
    kept = KeyStore(follower.state_dir / "certificates").load
    await until(lambda: kept().cert_pem == stored())
    assert certificates_untrusted(stored())


@pytest.mark.long
async def test_a_forced_new_cluster_keeps_the_state(three: Group) -> None:
    """The other managers become workers."""
    await three.leader().network("web")
    last, *others = three.running
    gone = [node_id(other) for other in others]
    for other in others:
        await other.stop()
    await last.stop()
    last.settings = {**last.settings, "force_new_cluster": True}
    await last.start()
    assert "web" in await names(last)
    assert last.manager.store.index > MIN_FIRST_VERSION
    assert len(last.manager.managers()) == 1
    await until(lambda: {last.view.nodes.require(n).role for n in gone} == {NodeRole.WORKER})
    last.settings = {**last.settings, "force_new_cluster": False}
    await last.stop()
    await last.start()
    await last.network("after")
    three.managers[1:] = [m for m in three.managers[1:] if m is last or m._task is not None]


def test_the_exit_error_is_the_cause_not_a_consequence() -> None:
    cause = StorageError("the disk is full")
    later = [UnavailableError("raft does not run"), asyncio.CancelledError(), cause]
    for order in itertools.permutations(later):
        group = BaseExceptionGroup("", [order[0], BaseExceptionGroup("", list(order[1:]))])
        assert first_cause(group) is cause
    assert first_cause(BaseExceptionGroup("", later[:2])) is later[0]


@only_raft
async def test_a_state_marked_as_unusable_stays_unusable(stopped_swarm: Any) -> None:
    """A restart must not reset this."""
    await stopped_swarm.start()
    await stopped_swarm.stop()
    mark_unusable(stopped_swarm.state_dir / "raft", "restored from an old copy")
    for _ in range(2):
        with pytest.raises(StateLostError, match="old copy"):
            await stopped_swarm.start()
        stopped_swarm._task = None


@pytest.mark.long
@only_raft
async def test_a_follower_without_state_rejects_requests(group: Group, code_of: Code) -> None:
    """It has a Raft state but no log entries yet."""
    made = await group.admit()
    config = {"listen_addr": made.target, "advertise_addr": made.target, "mode": "join"}
    (made.state_dir / "manager.json").write_text(json.dumps({**config, "join_addrs": ["x:1"]}))
    from manager.raft import RaftStorage
    from manager.replication import LogIdentity

    identity = LogIdentity(
        cluster_id=group.managers[0].cluster.id, raft_id=77, node_id=made.engines[0].node_id
    )
    RaftStorage.create(made.state_dir / "raft", identity).close()
    await made.start()
    channel = grpc.aio.insecure_channel(f"unix:{made.run_dir}/manager/control.sock")
    code, text = await code_of(
        control_pb2_grpc.ControlStub(channel).ListNodes(control_pb2.ListNodesRequest())
    )
    assert (code, "does not have a leader" in text) == ("UNAVAILABLE", True)
    key = ca_pb2_grpc.CAStub(channel).GetUnlockKey(ca_pb2.GetUnlockKeyRequest())
    assert (await code_of(key))[0] == "UNAVAILABLE"
    await channel.close()
