"""The RPC that reports how far services are from running their current specs."""

from __future__ import annotations

import asyncio

import structlog

from manager.clock import Clock
from manager.rpc.access import Caller
from manager.rpc.filters import bounded
from manager.rpc.requests import StoreClient
from manager.scheduler.report import report_rollout
from swarm.api import codec
from swarm.api.overswarm.v1 import rollouts_pb2 as pb
from swarm.errors import InvariantError, SwarmError

log = structlog.get_logger(__name__)


class Rollouts:
    """Reports the rollouts of services (``overswarm.v1.Rollouts``)."""

    def __init__(self, client: StoreClient, clock: Clock) -> None:
        self._now = clock.wall
        self._client = client

    async def ListRollouts(
        self, request: pb.ListRolloutsRequest, caller: Caller
    ) -> pb.ListRolloutsResponse:
        requested = dict.fromkeys(bounded(request.service_ids))
        view = await self._client.read()
        response = pb.ListRolloutsResponse()
        for service_id in requested or [service.id for service in view.services]:
            view = self._client.store.view
            service = view.services.get(service_id)
            if service is None:
                continue
            try:
                report = report_rollout(view, service, self._now())
            except SwarmError as error:
                if requested or isinstance(error, InvariantError):
                    raise
                # A spec that the scheduler cannot plan must not hide the other services.
                log.warning("rollout.unknown", service=service_id, detail=str(error))
                continue
            codec.fill(response.reports.add(), report)
            await asyncio.sleep(0)  # a report costs as much as a plan
        return response
