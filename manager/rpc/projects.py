"""The RPCs that stop, start and restart services, and that remove a project's data."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace

from manager.cluster.homes import forget_homes
from manager.rpc import audit
from manager.rpc.access import MAX_REQUEST_ID, Caller
from manager.rpc.diagnostics import Diagnostics
from manager.rpc.filters import bounded
from manager.rpc.requests import StoreClient, required
from manager.scheduler.lifecycle import restart_service, start_service, stop_service
from manager.store import Transaction, name_of
from swarm.api.overswarm.v1 import projects_pb2 as pb
from swarm.api.overswarm.v1.diagnostics_pb2 import AskRequest, Question
from swarm.errors import InvalidArgumentError, PreconditionError
from swarm.model import Service
from swarm.reports.volumes import MAX_REMOVED, REMOVAL_SECONDS


class Projects:
    """Implements ``overswarm.v1.Projects``."""

    def __init__(self, client: StoreClient, diagnostics: Diagnostics) -> None:
        self._client = client
        self._diagnostics = diagnostics

    async def StopService(
        self, request: pb.StopServiceRequest, caller: Caller
    ) -> pb.StopServiceResponse:
        await self._change(caller, request.service_id, stop_service)
        return pb.StopServiceResponse()

    async def StartService(
        self, request: pb.StartServiceRequest, caller: Caller
    ) -> pb.StartServiceResponse:
        await self._change(caller, request.service_id, start_service)
        return pb.StartServiceResponse()

    async def RestartService(
        self, request: pb.RestartServiceRequest, caller: Caller
    ) -> pb.RestartServiceResponse:
        if len(request.request_id) > MAX_REQUEST_ID:
            raise InvalidArgumentError(f"request ID is longer than {MAX_REQUEST_ID} characters")
        caller = replace(caller, request_id=request.request_id or caller.request_id)
        await self._change(caller, request.service_id, restart_service)
        return pb.RestartServiceResponse()

    async def RemoveVolumes(
        self, request: pb.RemoveVolumesRequest, caller: Caller
    ) -> pb.RemoveVolumesResponse:
        project = required(request.removal.project, "project")
        if len(request.removal.names) > MAX_REMOVED:
            raise InvalidArgumentError(f"at most {MAX_REMOVED} volumes can be removed at once")
        view = await self._client.read()
        node = view.nodes.require(required(request.node_id, "node ID"))
        # The line comes first, because the node may act although its answer is lost.
        place = f"of {project} on {name_of(node) or node.id}"
        changes = [f"remove volume {name} {place}" for name in request.removal.names]
        audit.record(caller, changes, view)
        question = Question(volume_removal=request.removal)
        ask = AskRequest(node_ids=[node.id], question=question, timeout=REMOVAL_SECONDS)
        async with aclosing(self._diagnostics.relay(ask)) as answers:
            answer = await anext(answers)
        if answer.error:
            raise PreconditionError(answer.error)
        return pb.RemoveVolumesResponse(remaining=answer.facts.remaining_volumes)

    async def ForgetHomes(
        self, request: pb.ForgetHomesRequest, caller: Caller
    ) -> pb.ForgetHomesResponse:
        names = set(bounded(request.services))
        kept = set(bounded(request.kept_node_ids))
        await self._client.write(caller, lambda tx: forget_homes(tx, names, kept))
        return pb.ForgetHomesResponse()

    async def _change(
        self, caller: Caller, service_id: str, change: Callable[[Transaction, Service], None]
    ) -> None:
        required(service_id, "service ID")
        await self._client.write(caller, lambda tx: change(tx, tx.services.require(service_id)))
