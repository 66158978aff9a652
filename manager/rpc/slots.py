"""The calls that move the slots of a service."""

from __future__ import annotations

from manager.cluster.homes import release_slot
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient, required
from manager.store import Transaction
from swarm.api.overswarm.v1 import slots_pb2 as pb


class Slots:
    """Handler of ``overswarm.v1.Slots``."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client

    async def ReleaseSlot(
        self, request: pb.ReleaseSlotRequest, caller: Caller
    ) -> pb.ReleaseSlotResponse:
        name = required(request.service, "service")
        node_id = request.node_id and required(request.node_id, "node ID")

        def build(tx: Transaction) -> None:
            release_slot(tx, tx.services.resolve(name), request.slot, node_id)

        await self._client.write(caller, build)
        return pb.ReleaseSlotResponse()
