"""Managers' logs in a real etcd, with a state machine that keeps all commands."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from manager.etcd import EtcdAccess, EtcdLog, EtcdState, create_log
from manager.replication import LogIdentity, LogMember, NotLeaderError
from support.store.etcd import Etcd
from swarm.errors import SwarmError

DEADLINE = 20.0


@dataclass(slots=True)
class Commands:
    """A state machine: all commands, in the order in which they were applied."""

    applied: list[bytes] = field(default_factory=list)
    index: int = 0

    def apply(self, index: int, data: bytes) -> int:
        assert index > self.index
        self.index = index
        self.applied.append(data)
        return index

    def capture(self) -> Callable[[], bytes]:
        return partial(b"\n".join, tuple(self.applied))

    def restore(self, index: int, data: bytes) -> None:
        self.index, self.applied = index, data.split(b"\n") if data else []


@dataclass(slots=True, eq=False)
class Manager:
    """A log and its state machine."""

    log: EtcdLog
    machine: Commands
    task: asyncio.Task[None]

    @property
    def leads(self) -> bool:
        return self.log.status.leader_id == self.log.status.id

    async def stop(self) -> None:
        self.task.cancel()
        with contextlib.suppress(asyncio.CancelledError, SwarmError):
            await self.task


class Group:
    """The managers of one swarm."""

    def __init__(self, etcd: Etcd, directory: Path, snapshot_entries: int) -> None:
        self.etcd = etcd
        self.managers: list[Manager] = []
        self.access = EtcdAccess.create(etcd.url)
        self._directory = directory
        self._snapshot_entries = snapshot_entries

    async def start(self, raft_id: int) -> Manager:
        """Start a manager; the first one creates the log."""
        identity = LogIdentity(
            cluster_id=self._directory.name, raft_id=raft_id, node_id=f"n{raft_id}"
        )
        state = EtcdState(identity=identity, access=self.access)
        if not self.managers:
            first = LogMember(raft_id=raft_id, node_id=f"n{raft_id}", addr=f"host{raft_id}:1")
            await create_log(state, [first])
        elif all(raft_id not in each.log.status.members for each in self.managers):
            await self.through_leader(
                lambda log: log.add_member(
                    raft_id=raft_id, node_id=f"n{raft_id}", addr=f"host{raft_id}:1"
                )
            )
        machine = Commands()
        directory = self._directory / identity.node_id
        directory.mkdir(parents=True, exist_ok=True)
        log = EtcdLog(
            state=state,
            directory=directory,
            addr=f"host{raft_id}:1",
            machine=machine,
            new_history=new_history,
            has_ended=_never,
            snapshot_entries=self._snapshot_entries,
        )
        manager = Manager(log, machine, asyncio.create_task(log.run()))
        self.managers.append(manager)
        async with asyncio.timeout(DEADLINE):
            await log.ready()
        return manager

    async def through_leader(self, call: Callable[[EtcdLog], Awaitable[object]]) -> None:
        """Make a call to whoever leads; a short lease may end at any time."""
        async with asyncio.timeout(DEADLINE):
            while True:
                with contextlib.suppress(NotLeaderError, StopIteration):
                    await call(self.leader.log)
                    return
                await asyncio.sleep(0.01)

    async def stop(self) -> None:
        """Stop all managers."""
        for each in self.managers:
            await each.stop()

    @property
    def leader(self) -> Manager:
        return next(each for each in self.managers if not each.task.done() and each.leads)


def new_history(index: int, snapshot: bytes) -> tuple[int, bytes]:
    return index + 1000, snapshot


async def _never(_: str) -> bool:
    """No process ends here; leases do."""
    await asyncio.Event().wait()
    return False
