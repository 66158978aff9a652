"""The RPC that tries the changes of a deployment in a transaction that is never committed."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

from manager.cluster.networks import create_network
from manager.cluster.removed_networks import RemovalPendingError
from manager.cluster.secrets import File, check_file, create_file
from manager.cluster.services import remove_service
from manager.rpc.access import Caller
from manager.rpc.requests import MAX_ID, StoreClient, retry_during_removal
from manager.rpc.service_requests import apply_create, apply_update, read_service_spec
from manager.rpc.volume_options import VolumeOptions
from manager.store import Transaction
from swarm.api import codec
from swarm.api.docker.swarmkit import specs_pb2
from swarm.api.overswarm.v1 import plans_pb2 as pb
from swarm.errors import ExhaustedError, InvalidArgumentError, InvariantError, SwarmError
from swarm.identity.ids import new_id
from swarm.model import Config, ConfigSpec, NetworkSpec, Secret, SecretSpec

MAX_CHANGES: Final = 256
"""Maximum number of changes in a plan. The leader tries them without yielding."""


class Plans:
    """Validates the plans of deployments (``overswarm.v1.Plans``)."""

    def __init__(self, client: StoreClient, volume_options: VolumeOptions) -> None:
        self._client = client
        self._volume_options = volume_options

    async def CheckPlan(self, request: pb.CheckPlanRequest, caller: Caller) -> pb.CheckPlanResponse:
        if len(request.changes) > MAX_CHANGES:
            raise ExhaustedError(f"it has more than {MAX_CHANGES} changes")
        build = partial(_try_all, changes=request.changes)
        refusals = await retry_during_removal(lambda: self._client.store.transact(build))
        if not refusals:
            specs = (change.service for change in request.changes if change.HasField("service"))
            refusals = list(filter(None, await asyncio.gather(*map(self._check_volumes, specs))))
        return pb.CheckPlanResponse(refusals=refusals)

    async def _check_volumes(self, message: specs_pb2.ServiceSpec) -> str:
        """Return why a valid spec's volume settings are refused, or an empty string."""
        name = message.annotations.name
        current = self._client.store.view.services.find(name)
        try:
            await self._volume_options.check(read_service_spec(message), current)
        except SwarmError as error:
            return f"service {name}: {error}"
        return ""


def _try_all(tx: Transaction, changes: Sequence[pb.PlannedChange]) -> list[str]:
    refusals = []
    lacks_prerequisite = False
    for change in changes:
        kind = change.WhichOneof("change")
        if kind is None:
            raise InvalidArgumentError("a change is empty, or of an unknown kind")
        if kind == "removed_service":
            if service := tx.services.find(change.removed_service):
                remove_service(tx, service.id, at_once=0)
            continue
        if kind == "service" and lacks_prerequisite:
            continue
        try:
            with tx.part():
                _apply(tx, change)
        except (InvariantError, RemovalPendingError):
            raise
        except SwarmError as error:
            refusals.append(f"{kind} {getattr(change, kind).annotations.name[:MAX_ID]}: {error}")
            lacks_prerequisite |= kind != "service"
    tx.discard()
    return refusals


def _apply(tx: Transaction, change: pb.PlannedChange) -> None:
    if change.HasField("network"):
        create_network(tx, codec.decode(NetworkSpec, change.network), network_id=new_id())
    elif change.HasField("service"):
        spec = read_service_spec(change.service)
        if service := tx.services.find(spec.annotations.name):
            apply_update(tx, service, spec)
        else:
            apply_create(tx, spec, new_id())
    else:
        file = _file_of(change)
        check_file(file.spec)
        create_file(tx, file)


def _file_of(change: pb.PlannedChange) -> File:
    if change.HasField("secret"):
        return Secret(
            id=change.secret.annotations.name, spec=codec.decode(SecretSpec, change.secret)
        )
    return Config(id=change.config.annotations.name, spec=codec.decode(ConfigSpec, change.config))
