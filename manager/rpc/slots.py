"""RPCs that move a service's replicas between nodes, or preview such moves."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from manager.clock import Clock
from manager.cluster.homes import release_slot
from manager.cluster.offload import Offloader
from manager.cluster.successors import follow_successor
from manager.rpc.access import MAX_REQUEST_ID, Caller
from manager.rpc.requests import StoreClient, required
from manager.scheduler.drain import rehearse_drain
from manager.scheduler.rebalance import Move, plan_moves, start_rebalance
from manager.store import RepeatedError, Transaction
from swarm.api.overswarm.v1 import slots_pb2 as pb
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.identity.ids import new_id


class Slots:
    """Moves a service's replicas between nodes (``overswarm.v1.Slots``)."""

    def __init__(self, client: StoreClient, clock: Clock) -> None:
        self._now = clock.wall
        self._client = client
        self._offloader = Offloader()

    async def ReleaseSlot(
        self, request: pb.ReleaseSlotRequest, caller: Caller
    ) -> pb.ReleaseSlotResponse:
        name = required(request.service, "service")
        node_id = request.node_id and required(request.node_id, "node ID")
        if len(request.request_id) > MAX_REQUEST_ID:
            raise InvalidArgumentError(f"request ID is longer than {MAX_REQUEST_ID} characters")
        if request.request_id:
            caller = replace(caller, request_id=request.request_id)

        def build(tx: Transaction) -> None:
            release_slot(tx, tx.services.resolve(name), request.slot, node_id, force=request.force)

        await self._client.write(caller, build)
        return pb.ReleaseSlotResponse()

    async def FollowSuccessor(
        self, request: pb.FollowSuccessorRequest, caller: Caller
    ) -> pb.FollowSuccessorResponse:
        name = required(request.service, "service")
        old = required(request.lost_node_id, "node ID")
        new = required(request.successor_id, "node ID")
        await self._client.write(caller, partial(follow_successor, name=name, old=old, new=new))
        return pb.FollowSuccessorResponse()

    async def Rebalance(self, request: pb.RebalanceRequest, caller: Caller) -> pb.RebalanceResponse:
        name = required(request.service, "service")

        def build(tx: Transaction) -> list[Move]:
            return start_rebalance(tx, tx.services.resolve(name))

        if request.dry_run:
            view = await self._client.read()
            service = view.services.resolve(name)
            plan = partial(plan_moves, service=service, now=self._now())
            moves = await self._offloader.run(plan, view, view.tasks.count_of_service(service.id))
        else:
            try:
                moves = await self._client.transact(caller, build)
            except RepeatedError as error:
                raise PreconditionError(
                    f"the rebalance of service {name} has already begun: see 'swarm service ps'"
                ) from error
        return pb.RebalanceResponse(
            moves=[
                pb.SlotMove(slot=task.slot, from_node_id=task.node_id, to_node_id=node_id)
                for task, _, node_id in moves
            ]
        )

    async def ExplainDrain(
        self, request: pb.ExplainDrainRequest, caller: Caller
    ) -> pb.ExplainDrainResponse:
        node_id = required(request.node_id, "node ID")
        view = await self._client.read()
        rehearse = partial(rehearse_drain, node_id=node_id, now=self._now(), new_id=new_id)
        effects = await self._offloader.run(rehearse, view, len(view.tasks))
        return pb.ExplainDrainResponse(
            effects=[pb.DrainEffect(**effect._asdict()) for effect in effects]
        )
