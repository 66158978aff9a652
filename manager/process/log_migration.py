"""Moves the replicated log from embedded Raft to etcd or back, without losing a write.

1. The leader checks the new log and records the move in the cluster object
   (``manager.rpc.log_access``). This is the last change in the old log, because the store rejects
   all later ones.
2. Every manager then has the same state, with which the next log begins. For etcd, the leader
   writes it there. For Raft, every manager writes it to its own disk.
3. Every manager opens the next log. A manager that was down finds it when it starts.

If etcd fails permanently after step 1, ``swarm init --force-new-cluster`` continues with embedded
Raft.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from manager.cluster.changes import ChangeFeed
from manager.etcd import (
    EtcdAccess,
    EtcdAddress,
    EtcdState,
    check_etcd,
    create_log,
    log_exists,
)
from manager.process.join import get_access
from manager.process.raft_state import restore_raft_state
from manager.raft import RaftMembership
from manager.replication import Log, LogIdentity, LogMember, SavedState
from manager.store import Store, state_for_next_log
from swarm.contract import ETCD_STATE
from swarm.errors import InvariantError, SwarmError
from swarm.model import Cluster, LogMove
from swarm.net.dialer import TlsDialer
from swarm.util.files import sync_directory

RAFT: Final = "raft"
"""Name of the embedded log in ``swarm update --log``."""

LINGER_SECONDS: Final = 0.5
"""Seconds that a manager keeps the old log open, so that the others receive its last entry."""

RETRY_SECONDS: Final = 0.2
LOST_SECONDS: Final = 5.0
"""Seconds between checks for a missed migration to etcd while Raft has no leader."""

log = structlog.get_logger(__name__)


class LogMovedError(SwarmError):
    """The managers have moved to another replicated log, so this manager must restart.

    Attributes:
        replace_files: switches to the new log's files. Call it after closing the old log. If a
            crash prevents that, the manager reopens the old log and raises this error again.
        unlock_key: the key that encrypts the new files.
    """

    def __init__(self, replace_files: Callable[[], None], unlock_key: bytes | None) -> None:
        super().__init__("The managers use another log now.")
        self.replace_files = replace_files
        self.unlock_key = unlock_key


async def prepare_log(address: str, certificates: Sequence[str], current: bytes) -> bytes | None:
    """Check the destination of a log move and return its encoded connection settings.

    Return None if ``current`` already refers to that destination. New certificates also
    require a move, because every manager must receive them.

    Raises:
        SwarmError: the address is invalid, or no log can be created there.
    """
    if address == RAFT:
        return b"" if current else None
    target = str(EtcdAddress.parse(address))
    access = EtcdAccess.create(target, certificates)
    if current:
        known = EtcdAccess.decode(current)
        same = replace(access, log_key=known.log_key) == known
        if same or (not certificates and known.address == target):
            return None
    await check_etcd(access)
    return access.encode()


class LogFollower:
    """Detects that the managers have moved to another replicated log.

    :meth:`follow` and :meth:`search` then raise LogMovedError. With ``alone``, this manager forms a
    new group by itself, which always uses embedded Raft.
    """

    def __init__(
        self,
        directory: Path,
        store: Store,
        replication: Log,
        identity: LogIdentity,
        unlock_key: Callable[[], bytes | None],
        *,
        alone: bool,
    ) -> None:
        self._alone = alone
        self._directory = directory
        self._store = store
        self._replication = replication
        self._identity = identity
        self._unlock_key = unlock_key

    async def follow(self) -> None:
        """Wait until the current log is closed for a move, then raise LogMovedError."""
        changes = ChangeFeed(self._store, Cluster)
        while True:
            await changes.next()
            for cluster in self._store.view.clusters.all():
                if cluster.log_move is not None:
                    replace_files = await self._enter(cluster.log_move)
                    log.info("log.moved")
                    await asyncio.sleep(LINGER_SECONDS)
                    raise LogMovedError(replace_files, self._unlock_key())

    async def _enter(self, move: LogMove) -> Callable[[], None]:
        """Wait until the new log is usable, and return a function that switches to its files."""
        state = state_for_next_log(self._store)
        members = {
            manager.raft_id: LogMember(
                raft_id=manager.raft_id, node_id=manager.node_id, addr=manager.addr
            )
            for manager in move.managers
        }
        if self._alone or not move.access:
            membership = RaftMembership(members=members)
            if self._alone:
                # The other managers may also move, but must not be members of this group.
                membership = membership.reduced_to(members[self._identity.raft_id])
            return partial(self._enter_raft, membership, state, self._unlock_key())
        etcd = EtcdState(identity=self._identity, access=EtcdAccess.decode(move.access))
        await self._await_etcd(etcd, tuple(members.values()), state)
        return partial(etcd.save, self._directory, self._unlock_key())

    async def _await_etcd(
        self, etcd: EtcdState, members: Sequence[LogMember], state: SavedState
    ) -> None:
        """Wait until the new log exists in etcd, creating it if this manager is the leader."""
        while True:
            try:
                if await log_exists(etcd):
                    return None
                status = self._replication.status
                if status.leader_id == status.id:
                    return await create_log(etcd, members, state)
            except InvariantError:
                raise
            except SwarmError as error:
                log.warning("log.move_delayed", detail=str(error))
            await asyncio.sleep(RETRY_SECONDS)

    def _enter_raft(
        self, membership: RaftMembership, state: SavedState, unlock_key: bytes | None
    ) -> None:
        restore_raft_state(self._directory, self._identity, state, membership, unlock_key).close()
        # While this file exists, a restarted manager opens etcd and repeats the move.
        (self._directory / ETCD_STATE).unlink(missing_ok=True)
        sync_directory(self._directory)

    async def search(self, dialer: TlsDialer) -> None:
        """Check whether the other managers have moved to etcd whenever Raft has no leader.

        They may have moved while this manager was down. A log in etcd needs no such check, because
        its last entry stays readable.
        """
        while not self._replication.access:
            await asyncio.sleep(LOST_SECONDS)
            status = self._replication.status
            if status.leader_id is not None:
                continue
            for member in status.members.values():
                if member.raft_id == status.id:
                    continue
                access = await _try_get_access(dialer, member.addr)
                if access:
                    etcd = EtcdState(identity=self._identity, access=EtcdAccess.decode(access))
                    log.info("log.found", manager=member.addr)
                    key = self._unlock_key()
                    raise LogMovedError(partial(etcd.save, self._directory, key), key)


async def _try_get_access(dialer: TlsDialer, addr: str) -> bytes:
    """Return another manager's etcd settings, or empty bytes if it uses Raft or is unreachable."""
    try:
        return await get_access(dialer, addr)
    except SwarmError:
        return b""
