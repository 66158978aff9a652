"""RPCs that move a service's replicas between nodes, or preview such moves."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from manager.clock import Clock
from manager.cluster.homes import MAX_HOMES, check_not_running, check_slot, release_slot
from manager.cluster.offload import Offloader
from manager.cluster.successors import follow_successor
from manager.rpc.access import MAX_REQUEST_ID, Caller
from manager.rpc.requests import StoreClient, required
from manager.scheduler.drain import rehearse_drain
from manager.scheduler.rebalance import Move, plan_moves, start_rebalance
from manager.scheduler.relocation import Verdict, judge_release, judge_successor
from manager.scheduler.storage_users import Replica
from manager.store import RepeatedError, Transaction, View
from swarm.api.overswarm.v1 import slots_pb2 as pb
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.identity.ids import new_id
from swarm.model import Service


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
            service = tx.services.resolve(name)
            if node_id and not request.force:
                check_slot(tx, service, request.slot)
                together = {
                    Replica(other.spec.annotations.name, slot)
                    for other, slot in _resolve(tx, request.together)
                }
                verdict = judge_release(tx, [(service, request.slot)], node_id, tx.now, together)
                if verdict.objections:
                    raise PreconditionError(
                        f"{verdict.objections[0]}: choose another node, or use --force"
                    )
            release_slot(tx, service, request.slot, node_id, force=request.force)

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

    async def CheckMove(self, request: pb.CheckMoveRequest, caller: Caller) -> pb.CheckMoveResponse:
        if bool(request.slots) == bool(request.lost_node_id):
            raise InvalidArgumentError("either slots or a lost node must be provided")
        view = await self._client.read()
        judge = partial(_judge, request=request, now=self._now())
        verdict = await self._offloader.run(judge, view, len(view.tasks))
        return pb.CheckMoveResponse(objections=verdict.objections, node_ids=verdict.node_ids)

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
        effects, outages = await self._offloader.run(rehearse, view, len(view.tasks))
        return pb.ExplainDrainResponse(
            effects=[pb.DrainEffect(**effect._asdict()) for effect in effects], outages=outages
        )


def _judge(view: View, request: pb.CheckMoveRequest, now: int) -> Verdict:
    if request.lost_node_id:
        lost_id = required(request.lost_node_id, "node ID")
        return judge_successor(view, lost_id, required(request.node_id, "node ID"), now)
    node_id = request.node_id and required(request.node_id, "node ID")
    slots = _resolve(view, request.slots)
    for service, slot in slots:
        check_slot(view, service, slot)
    verdict = judge_release(view, slots, node_id, now)
    # The objections come first, because this error recommends --force, which overrides them too.
    if not (request.force or verdict.objections):
        for service, slot in slots:
            check_not_running(view, service, slot, node_id)
    return verdict


def _resolve(view: View, names: Sequence[pb.SlotName]) -> list[tuple[Service, int]]:
    if len(names) > MAX_HOMES:
        raise InvalidArgumentError(f"at most {MAX_HOMES} slots can move at once")
    return [(view.services.resolve(required(name.service, "service")), name.slot) for name in names]
