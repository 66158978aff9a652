"""Handlers for ``/_ping``, ``/version`` and ``/info``, which combine engine and swarm data."""

from __future__ import annotations

import asyncio
import platform
from typing import Final

from swarm import release
from swarm.api.overswarm.v1 import local_pb2
from swarm.docker.convert import Json
from swarm.docker.json_enums import LIFECYCLES
from swarm.identity.origin import USER_KEY
from swarm.linux import capacity
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.specs.objects import cluster_json
from swarmctl.engineapi.transport.responses import Response, answer
from swarmctl.engineapi.upstream.engine_state import EngineDownError, EngineState
from swarmctl.engineapi.versions import MIN_VERSION, text
from swarmctl.warnings.raft_settings import ineffective_settings

PING_TIMEOUT: Final = 3.0
"""Seconds for which a ping, which precedes every ``docker`` command, waits for the daemon."""


async def ping(call: Call) -> Response:
    engine_state = await call.engine.monitor.settled_state()
    try:
        info = await call.daemon.info(limit=PING_TIMEOUT)
    except RefusedError:
        state = "error"
    else:
        state = _state(info)
        if state == "active":
            state += "/manager" if info.manager else "/worker"
    facts = call.engine.monitor.facts
    headers = {"Docker-Experimental": "false", "Swarm": state, "Cache-Control": "no-cache"}
    headers["Api-Version"] = text(facts.offered)
    headers["Overswarm-Engine"] = engine_state
    for name in ("Builder-Version", "Docker-Experimental"):
        if value := facts.headers.get(name):
            headers[name] = value
    headers["Content-Type"] = "text/plain; charset=utf-8"
    # The docker command shows its ping to nobody, and needs it before swarm commands too.
    if engine_state is EngineState.DOWN and not call.from_docker_command:
        error = EngineDownError(call.engine.monitor.reason)
        return Response(status=error.code, body=str(error).encode(), headers=headers)
    return Response(body=b"OK", headers=headers)


async def version(call: Call) -> Response:
    await call.engine.check()
    facts = call.engine.monitor.facts
    info = await _node(call)
    about = facts.about or {
        "Platform": {"Name": "Overswarm"},
        "Components": [],
        "Version": info.version if await call.engine.is_absent() else "",
        "Os": "linux",
        "Arch": _ARCHITECTURES.get(platform.machine(), platform.machine()),
        "KernelVersion": platform.release(),
    }
    component = {"Name": "Overswarm", "Version": info.version, "Details": {}}
    return answer(
        {
            **about,
            "Components": [*about.get("Components", ()), component],
            "ApiVersion": text(facts.offered),
            "MinAPIVersion": text(MIN_VERSION),
        }
    )


async def info(call: Call) -> Response:
    node = await _node(call, await_start=not call.flag("swarm"))
    if call.flag("swarm"):  # our extension, for 'swarm node ls'
        return answer({"Swarm": await _swarm(call, node, local=call.flag("local"))})
    about = asyncio.create_task(_engine_info(call, node))  # slow, so run it concurrently
    try:
        swarm = await _swarm(call, node)
        result = {**await about, "Swarm": swarm}
        raft = swarm.get("Cluster", {}).get("Spec", {}).get("Raft", {})
        texts = (*ineffective_settings(raft), *swarm.get("Warnings", ()))
        if warnings := [f"WARNING: {text}" for text in texts]:
            result["Warnings"] = [*(result.get("Warnings") or ()), *warnings]
        return answer(result)
    finally:
        about.cancel()


def _state(node: local_pb2.InfoResponse) -> str:
    """Return the node's ``LocalNodeState``."""
    return LIFECYCLES.get(node.local_node_state or node.lifecycle, "error")


async def _node(call: Call, *, await_start: bool = False) -> local_pb2.InfoResponse:
    """Describe this node. If the daemon is down, the description has that as its error.

    With ``await_start``, a node that has just started first gets time to reach a manager.
    """
    try:
        node = await call.daemon.info()
        if await_start and node.local_node_state == local_pb2.NODE_LIFECYCLE_PENDING:
            node = await call.daemon.local.Info(local_pb2.InfoRequest(await_start=True))
    except RefusedError as error:
        if await call.needs_daemon():
            raise
        return local_pb2.InfoResponse(
            lifecycle=local_pb2.NODE_LIFECYCLE_ERROR, error=str(error), version=release.version()
        )
    return node


_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}


async def _engine_info(call: Call, node: local_pb2.InfoResponse) -> Json:
    """Return the engine's part of ``/info``, or raise EngineDownError."""
    try:
        async with call.engine.optional():
            # Newer versions lack some fields.
            about: Json | None = await call.engine.get(f"/v{text((await call.gap()).engine)}/info")
    except EngineDownError as error:
        if call.exchange.head.header(USER_KEY):  # 'swarm stack deploy' needs only the swarm's part.
            return {}
        if call.from_docker_command:  # 'docker info --format' exits with 0 after any response.
            raise ConnectionAbortedError from error
        raise
    return _without_engine(node) if about is None else about


def _without_engine(node: local_pb2.InfoResponse) -> Json:
    """Return the engine's part of ``/info`` for a host that has none."""
    return {
        "Name": node.hostname,
        "NCPU": capacity.cores(),
        "MemTotal": capacity.memory_bytes(),
        "KernelVersion": platform.release(),
        "OperatingSystem": "Linux",
        "OSType": "linux",
        "Architecture": platform.machine(),
        "ID": node.node_id,
        "ServerVersion": node.version,
        "Containers": node.containers_total,
        "ContainersRunning": node.containers_running,
        "ContainersPaused": 0,
        "ContainersStopped": node.containers_total - node.containers_running,
        "Images": 0,
        "Driver": "none",
        "Plugins": {"Network": ["overlay"], "Volume": [], "Authorization": None, "Log": []},
        "Warnings": ["WARNING: this host has no container engine, only 'swarm process run'"],
    }


async def _swarm(call: Call, node: local_pb2.InfoResponse, *, local: bool = False) -> Json:
    managers = [{"NodeID": peer.node_id, "Addr": peer.addr} for peer in node.managers]
    result: Json = {
        "NodeID": node.node_id,
        "NodeAddr": node.advertise_addr,
        "LocalNodeState": _state(node),
        "ControlAvailable": False,
        "Error": node.error,
        "RemoteManagers": managers or None,
    }
    if node.warnings:
        result["Warnings"] = [f"{warning.text}: {warning.remedy}" for warning in node.warnings]
    if node.manager and node.lifecycle != local_pb2.NODE_LIFECYCLE_LOCKED:
        if local:
            return {**result, "ControlAvailable": True}
        daemon = call.daemon.optional
        try:
            nodes, cluster = await asyncio.gather(daemon.nodes.list(), daemon.cluster())
        except RefusedError as error:
            return {**result, "ControlAvailable": True, "Error": str(error)}
        result |= {
            "ControlAvailable": True,
            "Nodes": len(nodes),
            "Managers": sum(member.HasField("manager_status") for member in nodes),
            "Cluster": cluster_json(cluster),
        }
    return result
