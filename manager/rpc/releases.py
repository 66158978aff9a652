"""The RPCs that keep the releases of projects, and their locks."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from manager.clock import Clock
from manager.releases import history
from manager.rpc import audit
from manager.rpc.access import Caller
from manager.rpc.requests import StoreClient
from manager.store import Transaction
from swarm.api.overswarm.v1 import releases_pb2 as pb

T = TypeVar("T")


class Releases:
    """Implements ``overswarm.v1.Releases``."""

    def __init__(self, client: StoreClient, clock: Clock) -> None:
        self._client = client
        self._now = clock.wall

    async def LockProject(
        self, request: pb.LockProjectRequest, caller: Caller
    ) -> pb.LockProjectResponse:
        if not request.renew:
            await self._client.read()
        return await self._write(lambda tx: history.lock_project(tx, request))

    async def BeginRelease(
        self, request: pb.BeginReleaseRequest, caller: Caller
    ) -> pb.BeginReleaseResponse:
        kept = await self._write(lambda tx: history.begin_release(tx, request))
        change = f"begin release {kept[-1].number} of {request.project} for {request.user}"
        audit.record(caller, [change], self._client.store.view)
        return pb.BeginReleaseResponse(releases=kept)

    async def EndRelease(
        self, request: pb.EndReleaseRequest, caller: Caller
    ) -> pb.EndReleaseResponse:
        kept = await self._write(lambda tx: history.end_release(tx, request))
        return pb.EndReleaseResponse(releases=kept)

    async def UnlockProject(
        self, request: pb.UnlockProjectRequest, caller: Caller
    ) -> pb.UnlockProjectResponse:
        await self._write(lambda tx: history.unlock_project(tx, request.project, request.token))
        return pb.UnlockProjectResponse()

    async def ListReleases(
        self, request: pb.ListReleasesRequest, caller: Caller
    ) -> pb.ListReleasesResponse:
        kept = history.list_releases(await self._client.read(), request.project, self._now())
        return pb.ListReleasesResponse(releases=kept)

    async def GetRelease(self, request: pb.GetReleaseRequest, caller: Caller) -> pb.ReleaseContent:
        view = await self._client.read()
        return history.get_release(view, request.project, request.number, self._now())

    async def _write(self, build: Callable[[Transaction], T]) -> T:
        """Commit a change without an audit line, because a lock is renewed every few seconds."""
        return await self._client.store.transact(build)
