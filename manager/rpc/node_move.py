"""RPCs that ``swarm migrate`` uses to move a node between Docker and Overswarm."""

from __future__ import annotations

from manager.cluster.node_move import (
    drain_step,
    never_replaced,
    resume,
    rewind_keys,
    running_counts,
    stranded_data,
)
from manager.dispatcher.dispatcher import Dispatcher
from manager.rpc.access import Caller
from manager.rpc.node_workload import node_workload
from manager.rpc.requests import StoreClient
from manager.store import Transaction
from swarm.api import codec
from swarm.api.overswarm.v1 import migration_pb2 as pb
from swarm.contract import FORMER_MANAGER_LABEL
from swarm.model import EncryptionKey, NodeRole


class NodeMove:
    """Serves the steps of a node's migration (``overswarm.v1.NodeMove``)."""

    def __init__(self, client: StoreClient, dispatcher: Dispatcher) -> None:
        self._client = client
        self._dispatcher = dispatcher

    async def InspectSelf(
        self, request: pb.InspectSelfRequest, caller: Caller
    ) -> pb.InspectSelfResponse:
        view = await self._client.read()
        node_id = caller.node_id
        spec = view.nodes.require(node_id).spec
        is_promoted = spec.desired_role is NodeRole.MANAGER
        return pb.InspectSelfResponse(
            awaits_promotion=FORMER_MANAGER_LABEL in spec.annotations.labels and not is_promoted,
            is_promoted=is_promoted,
            running=running_counts(view, node_id, request.service_ids),
            drain_risks=[*stranded_data(view, node_id), *never_replaced(view, node_id)],
        )

    async def GetWorkload(self, _: pb.GetWorkloadRequest, caller: Caller) -> pb.NodeWorkload:
        return node_workload(await self._client.read(), caller.node_id)

    async def HoldSelf(self, _: pb.HoldSelfRequest, caller: Caller) -> pb.HoldSelfResponse:
        self._dispatcher.hold(caller.node_id)
        return pb.HoldSelfResponse()

    async def DrainSelf(self, request: pb.DrainSelfRequest, caller: Caller) -> pb.DrainSelfResponse:
        pending: list[str] = []

        def build(tx: Transaction) -> None:
            pending[:] = drain_step(tx, caller.node_id, force=request.force)

        await self._client.transact(caller, build)
        return pb.DrainSelfResponse(pending=pending)

    async def ResumeSelf(
        self, request: pb.ResumeSelfRequest, caller: Caller
    ) -> pb.ResumeSelfResponse:
        await self._client.write(caller, lambda tx: resume(tx, caller.node_id))
        return pb.ResumeSelfResponse()

    async def RewindKeys(
        self, request: pb.RewindKeysRequest, caller: Caller
    ) -> pb.RewindKeysResponse:
        keys = [codec.decode(EncryptionKey, key) for key in request.keys]
        changed = await self._client.transact(caller, lambda tx: rewind_keys(tx, keys))
        return pb.RewindKeysResponse(changed=changed)
