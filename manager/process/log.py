"""Opens the manager's replicated log, and hides whether the backend is Raft or etcd."""

from __future__ import annotations

import random
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from manager.config import ManagerConfig, Mode
from manager.etcd import EtcdAccess, EtcdLog, EtcdState, check_etcd, create_log
from manager.process.join import JoinedGroup, has_ended
from manager.process.leadership import Duty
from manager.process.learners import promote_learners
from manager.process.raft_links import RaftReceiver, open_stream
from manager.process.raft_state import (
    create_raft_state,
    new_identity,
    open_raft_state,
    remove_raft_state,
    restore_raft_state,
)
from manager.raft import (
    RaftMembership,
    RaftNode,
    RaftNodeConfig,
    RaftStorage,
    RaftThread,
    RaftTransport,
    force_new_group,
)
from manager.replication import Log, LogIdentity, LogMember, SavedState, StateMachine
from manager.store import Store, begin_new_history
from swarm.contract import ETCD_CERTIFICATES, ETCD_STATE
from swarm.net.dialer import TlsDialer
from swarm.util.disk import on_disk
from swarm.util.files import private_directory, read_texts


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenedLog:
    """An open log, with the supporting objects that its backend needs."""

    log: Log
    identity: LogIdentity
    receiver: RaftReceiver | None = None
    """The receiver of Raft messages from other managers, or None with etcd."""
    duties: tuple[Duty, ...] = field(default=())
    """Background tasks that the log's backend needs the leader to run."""


class LogOpener:
    """Opens the replicated log in ``directory``, or creates it on the first start."""

    def __init__(
        self,
        directory: Path,
        config: ManagerConfig,
        machine: StateMachine,
        dialer: TlsDialer,
        rng: random.Random,
    ) -> None:
        self._directory = directory
        self._config = config
        self._machine = machine
        self._dialer = dialer
        self._rng = rng
        self.snapshot_interval = config.snapshot_interval
        """Number of log entries between snapshots.

        The manager keeps it in sync with the cluster's setting.
        """

    async def open(self, unlock_key: bytes | None) -> OpenedLog | None:
        """Open the existing replicated log, or return None if there is none."""
        await on_disk(private_directory, self._directory)
        if await on_disk((self._directory / ETCD_STATE).exists):
            # Left over from before the move to etcd.
            await on_disk(remove_raft_state, self._directory)
            return self._etcd(await on_disk(self._load_etcd, unlock_key))
        if not await on_disk(RaftStorage.exists, self._directory):
            return None
        return self._raft(await on_disk(self._open_raft, unlock_key))

    def _open_raft(self, unlock_key: bytes | None) -> RaftStorage:
        if self._config.force_new_cluster:
            with closing(open_raft_state(self._directory, unlock_key)) as storage:
                member = self._member(storage.identity)
                force_new_group(storage, member, Store(clock_ns=time.time_ns), _new_history)
        return open_raft_state(self._directory, unlock_key)

    async def create(self) -> OpenedLog:
        """Create the log of a new swarm."""
        if self._config.log:
            return await self._create_etcd(new_identity(), None)
        return self._raft(await on_disk(create_raft_state, self._directory))

    async def restore(self, state: SavedState) -> OpenedLog:
        """Create a replicated log from a saved state, with this manager as its only member."""
        identity = new_identity(state.cluster_id, state.node_id)
        if self._config.log:
            return await self._create_etcd(identity, state)
        members = RaftMembership(members={identity.raft_id: self._member(identity)})
        return self._raft(
            await on_disk(restore_raft_state, self._directory, identity, state, members)
        )

    async def join(self, joined: JoinedGroup) -> OpenedLog:
        """Create the local replica of the log for a swarm that this manager has just joined."""
        if joined.access:
            access = EtcdAccess.decode(joined.access)
            state = EtcdState(identity=joined.identity, access=access)
            return await self._save_etcd(state, joined.unlock_key)
        storage = await on_disk(
            RaftStorage.create, self._directory, joined.identity, unlock_key=joined.unlock_key
        )
        return self._raft(storage, joined.addresses)

    def _raft(self, storage: RaftStorage, addresses: Mapping[int, str] | None = None) -> OpenedLog:
        identity = storage.identity
        config = self._config
        transport = RaftTransport(
            raft_id=identity.raft_id,
            addr=config.advertise_addr,
            connect=partial(open_stream, self._dialer),
            addresses=addresses or {},
            seeds=config.join_addrs,
        )
        create_node = partial(
            RaftNode,
            config=RaftNodeConfig(
                cluster_id=identity.cluster_id,
                raft_id=identity.raft_id,
                node_id=identity.node_id,
                addr=config.advertise_addr,
                bootstrap=config.mode is Mode.INIT,
            ),
            storage=storage,
            transport=transport,
            rng=self._rng,
            snapshot_entries=lambda: self.snapshot_interval,
        )
        raft = RaftThread(self._machine, lambda machine: create_node(machine=machine))
        return OpenedLog(
            log=raft,
            identity=identity,
            receiver=RaftReceiver(raft, transport, self._dialer),
            duties=(partial(promote_learners, raft),),
        )

    def _load_etcd(self, unlock_key: bytes | None) -> EtcdState:
        state = EtcdState.load(self._directory, unlock_key)
        if self._config.log_cert:  # This setting lets users replace expired certificates.
            certificates = read_texts(Path(self._config.log_cert), ETCD_CERTIFICATES)
            state = replace(state, access=state.access.with_certificates(certificates))
            state.save(self._directory, unlock_key)
        return state

    async def _create_etcd(self, identity: LogIdentity, saved: SavedState | None) -> OpenedLog:
        config = self._config
        certificates: tuple[str, ...] = ()
        if config.log_cert:
            certificates = await on_disk(read_texts, Path(config.log_cert), ETCD_CERTIFICATES)
        access = EtcdAccess.create(config.log, certificates)
        state = EtcdState(identity=identity, access=access)
        await check_etcd(access)
        await create_log(state, [self._member(identity)], saved)
        return await self._save_etcd(state, None)

    def _member(self, identity: LogIdentity) -> LogMember:
        return LogMember(
            raft_id=identity.raft_id, node_id=identity.node_id, addr=self._config.advertise_addr
        )

    async def _save_etcd(self, state: EtcdState, unlock_key: bytes | None) -> OpenedLog:
        await on_disk(state.save, self._directory, unlock_key)
        return self._etcd(state)

    def _etcd(self, state: EtcdState) -> OpenedLog:
        log = EtcdLog(
            state=state,
            directory=self._directory,
            addr=self._config.advertise_addr,
            machine=self._machine,
            new_history=_new_history,
            has_ended=partial(has_ended, self._dialer),
            snapshot_entries=lambda: self.snapshot_interval,
            force_new_group=self._config.force_new_cluster,
        )
        return OpenedLog(log=log, identity=state.identity)


def _new_history(index: int, snapshot: bytes) -> tuple[int, bytes]:
    return begin_new_history(index, snapshot, time.time_ns())
