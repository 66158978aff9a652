"""Handlers for ``/swarm``: create, join, leave, configure and unlock a swarm."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Iterable
from typing import Any, Final

import structlog

from swarm.api.docker.swarmkit import ca_pb2, control_pb2, specs_pb2, types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import NOT_IN_SWARM, NOT_LOCKED, WRONG_UNLOCK_KEY
from swarm.docker.convert import fields, to_json
from swarm.identity.unlock import format_unlock_key
from swarm.timing import LEAVE_CALL_TIMEOUT
from swarm.util.backoff import Backoff
from swarmctl.engineapi.errors import IN_SWARM, RefusedError, require_manager
from swarmctl.engineapi.request import Call, read_spec, warn_of_other_keys
from swarmctl.engineapi.specs.objects import cluster_json, tokens_json
from swarmctl.engineapi.transport.responses import Response, answer
from swarmctl.engineapi.upstream.daemon import CALL_TIMEOUT, JOIN_TIMEOUT
from swarmctl.warnings.raft_settings import ineffective_settings

_NODE_KEYS: Final = ("listenaddr", "advertiseaddr", "datapathaddr", "availability")
_JOIN_KEYS: Final = (*_NODE_KEYS, "remoteaddrs", "jointoken")
_INIT_KEYS: Final = (
    *_NODE_KEYS,
    "spec",
    "forcenewcluster",
    "autolockmanagers",
    "datapathport",
    "defaultaddrpool",
    "subnetsize",
)

_UNLOCK_STATUSES: Final = {NOT_LOCKED: 409, WRONG_UNLOCK_KEY: 401}
_NAME: Final = "default"
_DEFAULT_SUBNET_SIZE: Final = 24
"""The size that clients send even if the user gave none."""

log = structlog.get_logger(component="engineapi")


async def inspect(call: Call) -> Response:
    cluster = await call.daemon.cluster()
    return answer({**cluster_json(cluster), "JoinTokens": tokens_json(cluster)})


async def init(call: Call) -> Response:
    values = fields(await call.body())
    warn_of_other_keys("InitRequest", values, _INIT_KEYS)
    force = bool(values.get("forcenewcluster"))
    info = await call.daemon.info()
    if info.node_id:
        if not force:
            raise RefusedError(503, IN_SWARM)
        require_manager(info)
    spec, _ = read_spec(specs_pb2.ClusterSpec, values.get("spec") or {})
    if spec.annotations.name not in {"", _NAME}:
        raise RefusedError(400, f'swarm spec must be named "{_NAME}"')
    if spec.ca_config.external_cas:
        raise RefusedError(501, "external certificate authorities are not supported")
    orchestration = fields(fields(values.get("spec")).get("orchestration"))
    if orchestration.get("taskhistoryretentionlimit") is None:
        spec.ClearField("orchestration")  # otherwise it would mean a limit of 0
    pools = values.get("defaultaddrpool") or []
    subnet_size = values.get("subnetsize") or 0
    request = _build(
        local_pb2.InitRequest,
        **_addresses(values),
        has_availability=bool(values.get("availability")),
        data_path_port=values.get("datapathport") or 0,
        default_addr_pools=pools,
        default_addr_pool_mask_length=subnet_size if pools else 0,
        cert_expiry_ns=spec.ca_config.node_cert_expiry.ToNanoseconds(),
        dispatcher_heartbeat_ns=spec.dispatcher.heartbeat_period.ToNanoseconds(),
        task_history_limit=spec.orchestration.task_history_retention_limit,
        autolock=bool(values.get("autolockmanagers") or spec.encryption_config.auto_lock_managers),
        force_new_cluster=force,
        spec=spec,
        snapshot_interval=spec.raft.snapshot_interval,
        max_snapshots=spec.raft.keep_old_snapshots,
    )
    response = await call.daemon.local.Init(request, timeout=JOIN_TIMEOUT)
    warnings = list(response.warnings)
    if not pools and subnet_size not in (0, _DEFAULT_SUBNET_SIZE):  # It may be unhashable.
        warnings.append("SubnetSize has no effect without DefaultAddrPool")
    _log_ineffective(spec, warnings)
    if force:
        await _await_manager(call)
    return answer(response.node_id)


def _log_ineffective(spec: specs_pb2.ClusterSpec, others: Iterable[str]) -> None:
    """Log the Raft settings that have no effect, and other warnings about a request.

    The response has no field for warnings. ``docker info`` also shows those about Raft.
    """
    for warning in (*ineffective_settings(to_json(spec.raft)), *others):
        log.warning("swarm.setting.ignored", detail=warning)


async def _await_manager(call: Call) -> None:
    """Wait for the restarted manager, because clients request the join token immediately."""
    deadline = time.monotonic() + CALL_TIMEOUT
    backoff = Backoff(0.05, 0.5)
    while time.monotonic() < deadline:
        try:
            await call.daemon.cluster()
        except RefusedError:
            await asyncio.sleep(backoff.failed())
        else:
            return


async def join(call: Call) -> Response:
    values = fields(await call.body())
    if (await call.daemon.info()).node_id:
        raise RefusedError(503, IN_SWARM)
    warn_of_other_keys("JoinRequest", values, _JOIN_KEYS)
    if not values.get("remoteaddrs"):
        raise RefusedError(400, "at least 1 RemoteAddr is required to join")
    request = _build(
        local_pb2.JoinRequest,
        **_addresses(values),
        remote_addrs=values["remoteaddrs"],
        token=values.get("jointoken") or "",
    )
    await call.daemon.local.Join(request, timeout=JOIN_TIMEOUT)
    return answer()


async def leave(call: Call) -> Response:
    if (await call.daemon.info()).lifecycle == local_pb2.NODE_LIFECYCLE_INACTIVE:
        raise RefusedError(503, NOT_IN_SWARM)
    request = local_pb2.LeaveRequest(force=call.flag("force"))
    await _unavailable(call.daemon.local.Leave(request, timeout=LEAVE_CALL_TIMEOUT))
    return answer()


async def update(call: Call) -> Response:
    cluster = await call.daemon.cluster()
    spec, _ = read_spec(specs_pb2.ClusterSpec, await call.body())
    spec.annotations.name = spec.annotations.name or _NAME
    if spec.annotations.name != _NAME:
        raise RefusedError(400, f'swarm spec must be named "{_NAME}"')
    await call.daemon.control.UpdateCluster(
        control_pb2.UpdateClusterRequest(
            cluster_id=cluster.id,
            cluster_version=types_pb2.Version(index=call.object_version()),
            spec=spec,
            rotation=control_pb2.KeyRotation(
                worker_join_token=call.flag("rotateWorkerToken"),
                manager_join_token=call.flag("rotateManagerToken"),
                manager_unlock_key=call.flag("rotateManagerUnlockKey"),
            ),
        ),
    )
    warnings = []
    if call.flag("rotateManagerUnlockKey") and not spec.encryption_config.auto_lock_managers:
        warnings.append("rotateManagerUnlockKey has no effect, because autolock is off")
    _log_ineffective(spec, warnings)
    return answer()


async def unlock_key(call: Call) -> Response:
    response = await call.daemon.ca.GetUnlockKey(ca_pb2.GetUnlockKeyRequest())
    return answer(
        {"UnlockKey": format_unlock_key(response.unlock_key) if response.unlock_key else ""}
    )


async def unlock(call: Call) -> Response:
    key = fields(await call.body()).get("unlockkey")
    info = await call.daemon.info()
    if info.lifecycle != local_pb2.NODE_LIFECYCLE_LOCKED:
        require_manager(info)
    request = _build(local_pb2.UnlockRequest, unlock_key=key or "")
    try:
        await call.daemon.local.Unlock(request, timeout=JOIN_TIMEOUT)
    except RefusedError as error:
        if status := _UNLOCK_STATUSES.get(str(error)):
            raise RefusedError(status, str(error)) from error
        raise
    return answer()


def _addresses(values: dict[str, Any]) -> dict[str, Any]:
    availability = str(values.get("availability") or "active")
    try:
        number = types_pb2.NodeAvailability.Value(f"NODE_AVAILABILITY_{availability.upper()}")
    except ValueError as error:
        raise RefusedError(400, f'invalid Availability: "{availability}"') from error
    return {
        "listen_addr": values.get("listenaddr") or "",
        "advertise_addr": values.get("advertiseaddr") or "",
        "data_path_addr": values.get("datapathaddr") or "",
        "availability": number,
    }


def _build(kind: Any, **values: Any) -> Any:
    try:
        return kind(**values)
    except (TypeError, ValueError) as error:
        raise RefusedError(400, f"invalid request: {error}") from error


async def _unavailable(attempt: Awaitable[Any]) -> None:
    """Await a call, changing status 400 to the 503 that dockerd returns for state conflicts."""
    try:
        await attempt
    except RefusedError as error:
        raise RefusedError(503 if error.code == 400 else error.code, str(error)) from error
