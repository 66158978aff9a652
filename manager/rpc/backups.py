"""Exports the state of the cluster for a backup."""

from __future__ import annotations

import asyncio

from manager.rpc import audit
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from swarm.api.overswarm.v1 import backup_pb2 as pb
from swarm.errors import PermissionDeniedError


class Backups:
    """Exports the cluster's state for backups (``overswarm.v1.Backups``)."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    async def ExportState(self, _: pb.ExportStateRequest, caller: Caller) -> pb.ClusterState:
        if not caller.local:
            raise PermissionDeniedError("a manager exports its state only to its own host")
        await self._client.read_barrier()
        store = self._client.store
        audit.record(caller, ["export all keys and the state"], store.view)
        index = store.index
        encode = store.capture()
        return pb.ClusterState(index=index, snapshot=await asyncio.to_thread(encode))
