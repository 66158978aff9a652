"""The RPCs that report how far services are from their specs, and that limit their rollbacks."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final, NamedTuple

import structlog

from manager.clock import Clock
from manager.cluster.offload import Offloader, is_large
from manager.cluster.rollback_targets import has_older_target, supersede_target
from manager.rpc.access import Caller
from manager.rpc.filters import bounded
from manager.rpc.requests import StoreClient
from manager.scheduler.planner import plan_size
from manager.scheduler.report import report_rollout
from manager.store import View
from swarm.api import codec
from swarm.api.overswarm.v1 import rollouts_pb2 as pb
from swarm.errors import InvariantError, SwarmError
from swarm.identity.ids import new_id
from swarm.util.durations import SECOND

MAX_REPORT_AGE: Final = SECOND
"""How long the report of a large service is reused while nothing changes, in nanoseconds."""

log = structlog.get_logger(__name__)


class _Report(NamedTuple):
    """An encoded report, with the log index and the time that it describes."""

    message: pb.RolloutReport
    log_index: int
    time: int


class Rollouts:
    """Reports the rollouts of services, and limits their rollbacks (``overswarm.v1.Rollouts``)."""

    def __init__(self, client: StoreClient, clock: Clock) -> None:
        self._now = clock.wall
        self._client = client
        self._offloader = Offloader()
        self._turn = asyncio.Lock()
        self._recent: dict[str, _Report] = {}
        """The latest reports of large services, by service ID."""

    async def ListRollouts(
        self, request: pb.ListRolloutsRequest, caller: Caller
    ) -> pb.ListRolloutsResponse:
        requested = dict.fromkeys(bounded(request.service_ids))
        view = await self._client.read()
        response = pb.ListRolloutsResponse()
        for service_id in requested or [service.id for service in view.services]:
            try:
                report = await self._shared_report(service_id)
            except SwarmError as error:
                if requested or isinstance(error, InvariantError):
                    raise
                # A spec that the scheduler cannot plan must not hide the other services.
                log.warning("rollout.unknown", service=service_id, detail=str(error))
                continue
            if report is not None:
                response.reports.append(report.message)
            await asyncio.sleep(0)  # a report costs as much as a plan
        return response

    async def SupersedeRollbackTargets(
        self, request: pb.SupersedeRollbackTargetsRequest, caller: Caller
    ) -> pb.SupersedeRollbackTargetsResponse:
        view = await self._client.read()
        for service_id, seen in bounded(request.versions.items()):
            # Each service gets its own transaction, because a stack's specs may not fit into one.
            if has_older_target(view, service_id, seen):
                build = partial(supersede_target, service_id=service_id, seen=seen)
                await self._client.transact(caller, build, request_key=new_id())
        return pb.SupersedeRollbackTargetsResponse()

    async def _shared_report(self, service_id: str) -> _Report | None:
        """Return a report that includes all commits so far, or None if the service is gone.

        Clients poll, so those that wait for the same large service share one report.
        """
        store = self._client.store
        service = store.view.services.get(service_id)
        if service is None or not is_large(store.view, plan_size(store.view, service)):
            return await self._new_report(service_id)
        log_index, oldest = store.index, self._now() - MAX_REPORT_AGE
        async with self._turn:
            self._recent = {
                key: report
                for key, report in self._recent.items()
                if report.log_index >= log_index and oldest < report.time <= self._now()
            }
            report = self._recent.get(service_id) or await self._new_report(service_id)
            if report is not None:
                self._recent[service_id] = report
            return report

    async def _new_report(self, service_id: str) -> _Report | None:
        store = self._client.store
        log_index, now = store.index, self._now()
        service = store.view.services.get(service_id)
        if service is None:
            return None

        def build(view: View) -> _Report:
            return _Report(codec.encode(report_rollout(view, service, now)), log_index, now)

        return await self._offloader.run(build, store.view, plan_size(store.view, service))
