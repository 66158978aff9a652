"""The etcd implementation of the managers' log."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, Final

import structlog

from manager.etcd.access import EtcdAccess, EtcdAddress, EtcdState, is_locked
from manager.etcd.client import EtcdClient, EtcdRefusedError, EtcdUnavailableError
from manager.etcd.group import SILENCE_SECONDS, WORKS, Group
from manager.etcd.highest_index import SAVE_SECONDS, HighestIndexFile
from manager.etcd.layout import LOG, Layout, Position
from manager.etcd.replica import MAX_SNAPSHOT_BYTES, Replica, write_parts
from manager.etcd.sealing import TAG_BYTES
from manager.replication import (
    LogIdentity,
    LogMember,
    LogStatus,
    NewHistory,
    NotLeaderError,
    QuorumLostError,
    SavedState,
    StateMachine,
    first_exception,
)
from swarm.errors import InvariantError, PreconditionError, SwarmError, UnavailableError
from swarm.util.disk import on_disk

CREATE_SECONDS: Final = 8.0
"""Seconds to keep trying to reach etcd when a log is checked or created."""

RETRY_SECONDS: Final = 0.1

log = structlog.get_logger(__name__)


class EtcdLog:
    """A :class:`manager.replication.Log` that stores its entries in etcd.

    Args:
        state: this manager's identity and etcd settings, which :meth:`lock` writes to
            ``directory``.
        directory: where the state is stored.
        addr: ``host:port`` of this manager.
        machine: applies the entries.
        new_history: continues the state if etcd has lost entries.
        has_ended: see :class:`manager.etcd.group.Group`.
        snapshot_entries: the number of applied entries that triggers a snapshot, or a function that
            returns it.
        force_new_group: whether to remove all other managers, for disaster recovery.
    """

    def __init__(
        self,
        *,
        state: EtcdState,
        directory: Path,
        addr: str,
        machine: StateMachine,
        new_history: NewHistory,
        has_ended: Callable[[str], Awaitable[bool]],
        snapshot_entries: int | Callable[[], int],
        force_new_group: bool = False,
    ) -> None:
        self._state = state
        self._directory = directory
        identity = state.identity
        self._member = LogMember(raft_id=identity.raft_id, node_id=identity.node_id, addr=addr)
        self._snapshot_entries = (
            snapshot_entries if callable(snapshot_entries) else lambda: snapshot_entries
        )
        self._force_new_group = force_new_group
        self._client = EtcdClient(state.access)
        self._layout = layout_of(state.access, identity)
        self._replica = Replica(self._client, self._layout, state.access.key, machine, new_history)
        self._highest_index = HighestIndexFile(directory, state.access.log_id)
        self._group = Group(
            self._client,
            self._layout,
            identity.raft_id,
            catch_up=self._read,
            has_ended=has_ended,
            changed=self._status_changed,
        )
        self._readers: list[asyncio.Future[int]] = []
        self._read_wanted = asyncio.Event()
        self._appending = asyncio.Lock()
        self._snapshot_due = asyncio.Event()
        self._caught_up = False
        self._ready = asyncio.Event()
        self._stopped: BaseException | None = None
        self._callbacks: dict[Callable[[LogStatus], None], None] = {}
        self._reported: LogStatus | None = None

    # Running

    async def run(self) -> None:
        """Follow the log in etcd and take part in leader elections until cancelled."""
        try:
            self._replica.highest_index = await self._highest_index.load()
            if self._force_new_group:
                await self._client.transact(self._layout.found_anew(self._member), CREATE_SECONDS)
                # Assume that entries were lost: this disk may have been restored along with etcd.
                self._replica.highest_index = await self._replica.catch_up(CREATE_SECONDS) + 1
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._serve_reads())
                tasks.create_task(self._watch())
                tasks.create_task(self._take_snapshots())
                tasks.create_task(self._save_highest_index())
                tasks.create_task(self._group.run())
        except BaseExceptionGroup as group:
            self._stopped = first_exception(group)
            raise self._stopped from group
        except BaseException as cause:
            self._stopped = cause
            raise
        finally:
            for reader in self._readers:
                _resolve(reader, UnavailableError("The manager stopped before the read."))
            self._ready.set()
            await self._group.leave()
            await self._client.close()

    async def ready(self) -> None:
        """Wait until this manager has caught up with the log. A sole manager also waits to lead."""
        await self._ready.wait()
        if self._stopped is not None:
            raise UnavailableError("The log is no longer open.") from self._stopped

    async def stop_gracefully(self) -> None:
        """Transfer leadership before stopping, if this manager leads and another one is alive."""
        if self._group.term is not None and len(self._group.control.leases) > 1:
            try:
                await self.transfer_leadership()
            except SwarmError as error:
                log.info("leader.not_transferred", detail=str(error))
        await self._highest_index.save(self._replica.highest_index)

    async def _save_highest_index(self) -> None:
        while True:
            await asyncio.sleep(SAVE_SECONDS)
            await self._highest_index.save(self._replica.highest_index)

    async def _watch(self) -> None:
        """Watch etcd and apply new log entries as they arrive."""
        while True:
            try:
                response = await self._client.transact(self._layout.control(), SILENCE_SECONDS)
            except (EtcdUnavailableError, EtcdRefusedError):  # Group reports the outage.
                await asyncio.sleep(RETRY_SECONDS)
                continue
            # Catch up on the changes that precede the watch.
            self._read_wanted.set()
            self._group.refresh()
            async for changes in self._client.watch(
                self._layout.root, response.header.revision + 1
            ):
                for event in changes.events:
                    key = event.kv.key.removeprefix(self._layout.root)
                    if key.startswith(b"ctl/"):
                        self._group.refresh()
                    elif key.startswith(LOG) and event.type == event.PUT:
                        if not self._replica.take(event.kv):
                            self._read_wanted.set()
                        self._check_snapshot()
            await asyncio.sleep(RETRY_SECONDS)

    def _check_snapshot(self) -> None:
        replica = self._replica
        if replica.entries >= self._snapshot_entries() or replica.bytes >= MAX_SNAPSHOT_BYTES:
            self._snapshot_due.set()

    async def _take_snapshots(self) -> None:
        while True:
            await self._snapshot_due.wait()
            self._snapshot_due.clear()
            if self._group.term is not None:
                try:
                    await self._replica.snapshot(self._group.term, SILENCE_SECONDS, self._appending)
                except InvariantError:
                    raise
                except SwarmError as error:
                    log.warning("log.no_snapshot", detail=str(error))

    # Reading and writing

    async def propose(self, data: bytes) -> Any:
        """Append a command to the log and return the result of applying it.

        See :meth:`manager.replication.ReplicatedLog.propose`.
        """
        async with self._appending:
            term = self._group.require_term()
            try:
                return await self._replica.append(term, data, SILENCE_SECONDS)
            except (NotLeaderError, QuorumLostError):
                self._group.refresh()
                self._read_wanted.set()
                raise
            finally:
                self._check_snapshot()

    async def read_barrier(self) -> int:
        """Wait until all previously committed entries are applied, and return the last index."""
        try:
            return await self._read()
        except (EtcdUnavailableError, EtcdRefusedError) as error:
            raise QuorumLostError(f"{error}. {WORKS}") from error

    async def _read(self) -> int:
        self._check_running()
        reader: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._readers.append(reader)
        self._read_wanted.set()
        return await reader

    async def settled(self) -> None:
        """Return immediately, because with etcd a manager catches up before it starts to lead."""

    async def _serve_reads(self) -> None:
        """Serve read barriers, batching all pending ones into one request to etcd."""
        while True:
            await self._read_wanted.wait()
            self._read_wanted.clear()
            readers = self._readers
            self._readers = []
            try:
                index = await self._replica.catch_up(SILENCE_SECONDS)
            except (EtcdUnavailableError, EtcdRefusedError, UnavailableError) as error:
                for reader in readers:
                    _resolve(reader, error)
            else:
                self._caught_up = True
                for reader in readers:
                    _resolve(reader, index)
                self._status_changed()

    # Managers

    @property
    def status(self) -> LogStatus:
        """This manager's current view of the leader and the members."""
        group = self._group
        reason = group.trouble or "an election is in progress"
        term = group.control.leader.term if group.control.leader else 0
        return LogStatus(
            id=self._member.raft_id,
            term=term,
            leader_id=group.leader_id,
            members=group.control.members,
            active=frozenset(group.control.leases),
            outage=f"The swarm does not have a leader: {reason}. {WORKS}",
        )

    @property
    def write_seconds(self) -> float:
        return 0.0  # only etcd's own members write the log to a disk

    def on_status(self, callback: Callable[[LogStatus], None]) -> Callable[[], None]:
        """Register a callback for status changes, and return a function that unregisters it."""
        self._callbacks[callback] = None

        def unsubscribe() -> None:
            self._callbacks.pop(callback, None)

        return unsubscribe

    def _status_changed(self) -> None:
        status = self.status
        if self._caught_up and (status.leader_id == status.id or len(status.members) > 1):
            self._ready.set()
        if status != self._reported:
            self._reported = status
            for callback in tuple(self._callbacks):
                callback(status)

    async def add_member(self, *, raft_id: int, node_id: str, addr: str) -> None:
        """Add a manager to the group. Only the leader can change the membership."""
        member = LogMember(raft_id=raft_id, node_id=node_id, addr=addr)
        await self._group.change(self._layout.put_member(member))

    async def update_member(self, *, raft_id: int, addr: str) -> None:
        """Change a manager's address."""
        member = self._group.control.members[raft_id]
        await self.add_member(raft_id=raft_id, node_id=member.node_id, addr=addr)

    async def remove(self, raft_id: int) -> None:
        """Remove a manager from the group."""
        await self._group.change(self._layout.delete_member(raft_id))

    async def transfer_leadership(self) -> int:
        """Transfer leadership to another live manager, and return its Raft ID."""
        return await self._group.transfer()

    def quorum(self, managers: int) -> int:  # noqa: ARG002
        """Return the number of managers needed for writes, which is always 1 with etcd."""
        return 1

    # This manager

    @property
    def access(self) -> bytes:
        """The encoded etcd settings that another manager needs to use this log."""
        return self._state.access.encode()

    async def lock(self, old: bytes | None, new: bytes | None) -> None:
        """Change the unlock key. See :meth:`manager.replication.Log.lock`."""
        current = old if await on_disk(is_locked, self._directory) else None
        if current != new:
            await on_disk(self._state.save, self._directory, new)

    def _check_running(self) -> None:
        if self._stopped is not None:
            raise UnavailableError("The log is no longer open.") from self._stopped


async def check_etcd(access: EtcdAccess) -> None:
    """Check that a log can be created in etcd.

    Raises:
        UnavailableError: etcd is not responding.
        PreconditionError: it is too old, refuses access, or only imitates etcd.
    """
    client = EtcdClient(access)
    layout = Layout(f"{EtcdAddress.parse(access.address).prefix}/check/{access.log_id}/")
    try:
        await client.check_version(CREATE_SECONDS)
        lease, _ = await client.grant(60, CREATE_SECONDS)
        await client.transact(layout.put_alive(1, lease), CREATE_SECONDS)
        await client.revoke(lease, CREATE_SECONDS)
    finally:
        await client.close()


async def log_exists(state: EtcdState) -> bool:
    """Return whether this swarm's log exists in etcd.

    The errors are those of :func:`check_etcd`.
    """
    client = EtcdClient(state.access)
    layout = layout_of(state.access, state.identity)
    try:
        response = await client.transact(layout.control(), CREATE_SECONDS)
        return bool(layout.parse_control(response).members)
    finally:
        await client.close()


async def create_log(
    state: EtcdState, members: Iterable[LogMember], saved: SavedState | None = None
) -> None:
    """Create a log in etcd with the given members, optionally starting from a saved state.

    The errors of :func:`check_etcd` also apply.

    Raises:
        PreconditionError: it exists already.
    """
    client = EtcdClient(state.access)
    layout = layout_of(state.access, state.identity)
    position = Position()
    manifest = b""
    try:
        if saved is not None:
            position = Position(index=saved.index, tag=secrets.token_bytes(TAG_BYTES))
            manifest = await write_parts(
                client,
                layout,
                state.access.key,
                layout.is_new(),
                position,
                saved.snapshot,
                within=CREATE_SECONDS,
            )
        # The request also fails if the client has repeated it, and the first attempt took effect.
        nonce = secrets.token_bytes(TAG_BYTES)
        await client.transact(layout.create(members, position, manifest, nonce), CREATE_SECONDS)
        created = (await client.transact(layout.is_created_with(nonce), CREATE_SECONDS)).succeeded
    except NotLeaderError:
        created = False
    finally:
        await client.close()
    if not created:
        raise PreconditionError(f"etcd already has the log {layout.root.decode()}")


def layout_of(access: EtcdAccess, identity: LogIdentity) -> Layout:
    """Return the etcd key layout of a swarm's log."""
    prefix = EtcdAddress.parse(access.address).prefix
    return Layout(f"{prefix}/{identity.cluster_id}/{access.log_id}/")


def _resolve(reader: asyncio.Future[int], result: int | SwarmError) -> None:
    if reader.done():
        return  # cancelled
    if isinstance(result, int):
        reader.set_result(result)
    else:
        reader.set_exception(result)
