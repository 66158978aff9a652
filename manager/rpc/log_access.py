"""RPCs that give new managers access to the replicated log, and move it between Raft and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import TypeAlias

import structlog

from manager.replication import Log
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from manager.store import Transaction, View
from swarm.api.overswarm.v1 import log_pb2 as pb
from swarm.errors import PreconditionError, UnavailableError
from swarm.model import LogManager, LogMove

PrepareLog: TypeAlias = Callable[[str, Sequence[str], bytes], Awaitable[bytes | None]]
"""The signature of :func:`manager.process.log_migration.prepare_log`."""

log = structlog.get_logger(__name__)


class LogService:
    """Shares the replicated log's settings and moves the log (``overswarm.v1.Log``)."""

    def __init__(
        self,
        client: StoreClient,
        replication: Log,
        prepare: PrepareLog,
        log_changes: asyncio.Lock,
    ) -> None:
        self._client = client
        self._replication = replication
        self._prepare = prepare
        self._log_changes = log_changes

    async def GetAccess(self, request: pb.GetAccessRequest, caller: Caller) -> pb.GetAccessResponse:
        return pb.GetAccessResponse(access=self._replication.access)

    async def Move(self, request: pb.MoveLogRequest, caller: Caller) -> pb.MoveLogResponse:
        """Close the current replicated log, so that all managers switch to the requested one.

        See :mod:`manager.process.log_migration`.
        """
        async with self._log_changes:  # Keep managers from joining during the move.
            return await self._move(request, caller)

    async def _move(self, request: pb.MoveLogRequest, caller: Caller) -> pb.MoveLogResponse:
        check_not_moving(await self._client.read())
        access = await self._prepare(request.log, request.certificates, self._replication.access)
        if access is None:
            return pb.MoveLogResponse(done=True)
        status = self._replication.status
        missing = []
        for raft_id, member in status.members.items():
            if member.learner or raft_id not in status.active:
                missing.append(member.addr)
        if missing:
            raise PreconditionError(
                f"all managers must take part, but these are not responding: {', '.join(missing)}."
                " Start them, or demote them first"
            )
        managers = tuple(
            LogManager(raft_id=member.raft_id, node_id=member.node_id, addr=member.addr)
            for member in status.members.values()
        )

        def build(tx: Transaction) -> None:
            move = LogMove(access=access, managers=managers)
            tx.update(replace(tx.clusters.only(), log_move=move))

        await self._client.write(caller, build)
        log.info("log.closed", next=request.log)
        return pb.MoveLogResponse()


def check_not_moving(view: View) -> None:
    """Raise UnavailableError if the managers are moving to another replicated log."""
    if any(cluster.log_move is not None for cluster in view.clusters.all()):
        raise UnavailableError("the managers are moving to another log; try again")
