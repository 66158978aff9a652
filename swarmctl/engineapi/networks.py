"""``/networks``: those of the swarm, and through the same calls those of the host's engine."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from typing import Any, Final

from aiohttp import web

from swarm.api.docker.swarmkit import control_pb2, objects_pb2, types_pb2
from swarm.api.overswarm.v1 import local_pb2
from swarm.contract import PREDEFINED_LABEL
from swarm.docker.convert import Json, fields
from swarm.lookup import lookup
from swarmctl.engineapi.errors import RefusedError, not_found
from swarmctl.engineapi.objects import network_json, network_spec
from swarmctl.engineapi.request import Call, answer, labels_of

ENGINE_DRIVER: Final = "overswarm"
"""Driver of the networks through which an engine's containers join those of the swarm."""

_WORKER: Final = (
    "Cannot create a multi-host network from a worker node. Please create the network from a manager"
    " node."
)


async def list_(call: Call) -> web.Response:
    names = ("driver", "type", "name", "id", "label", "scope", "dangling")
    filters = call.filters(names)
    networks, others = await asyncio.gather(swarm_networks(call), _engine_networks(call, filters))
    ours = [network_json(each) for each in networks]
    if "dangling" in filters:
        unused = _is_true(filters["dangling"])
        used = await _used_networks(call)
        ours = [each for each in ours if (each["Id"] in used or each["Ingress"]) != unused]
    return answer([*(each for each in ours if _matches(each, filters)), *others])


async def _engine_networks(call: Call, filters: dict[str, list[str]]) -> list[Json]:
    """Return the networks that only the host's engine knows."""
    if filters.get("scope") == ["swarm"]:  # an engine of its own has no such networks
        return []
    found = await call.engine.get("/networks", filters=call.query.get("filters") or "{}")
    return [each for each in found or () if each["Driver"] != ENGINE_DRIVER]


async def inspect(call: Call) -> web.Response:
    network = await _find(call)
    if network is None:
        answered = await _ask_engine(call)
        found = json.loads(answered.body or b"{}") if answered.status == 200 else {}  # type: ignore[arg-type]
        if found.get("Driver") != ENGINE_DRIVER:
            return answered
        # A worker knows a network of the swarm only while it is in use there.
        return answer({**found, "Id": swarm_id(found)})
    endpoints = local_pb2.ListEndpointsResponse()
    request = local_pb2.ListEndpointsRequest(network=network.id)
    try:
        endpoints = await call.daemon.local("ListEndpoints", request)
    except RefusedError as error:
        if error.code != 404:  # no container of this host is on it
            raise
    return answer(network_json(network, endpoints, verbose=call.flag("verbose")))


async def create(call: Call) -> web.Response:
    body = await call.body()
    values = fields(body)
    if values.get("driver") != "overlay" and values.get("scope") != "swarm":
        return await _ask_engine(call, body)
    info = await call.daemon.info()
    if info.node_id and not info.manager:
        raise RefusedError(403, _WORKER)
    request = control_pb2.CreateNetworkRequest(spec=network_spec(values))
    name = request.spec.annotations.name
    if await call.daemon.list("network", names=[name]):
        raise RefusedError(409, f"network with name {name} already exists")
    made = await call.daemon.manager("CreateNetwork", request)
    return answer({"Id": made.network.id, "Warning": ""}, status=201)


async def remove(call: Call) -> web.Response:
    network = await _find(call)
    if network is None:
        return await _ask_engine(call)
    request = control_pb2.RemoveNetworkRequest(network_id=network.id)
    await call.daemon.manager("RemoveNetwork", request)
    return answer(status=204)


async def attach(call: Call) -> web.Response:
    """Connect a container of the engine to a network, or disconnect it. The engine knows only the names of ours."""
    network, body = await _find(call), await call.body()
    if network is not None:
        action = call.path.rpartition("/")[2]
        call = replace(call, path=f"/networks/{network.spec.annotations.name}/{action}")
    return await _ask_engine(call, body)


async def swarm_networks(call: Call) -> list[objects_pb2.Network]:
    """Return the networks of the swarm; on a worker, those in use there; outside of a swarm, none."""
    info = await call.daemon.info()
    if info.manager:
        found = await call.daemon.list("network")
    else:
        answer = await call.daemon.local("ListLocalNetworks", local_pb2.ListLocalNetworksRequest())
        found = [each.network for each in answer.networks]
    return [each for each in found if PREDEFINED_LABEL not in each.spec.annotations.labels]


def find_network(networks: list[objects_pb2.Network], text: str) -> objects_pb2.Network | None:
    """Return the network with this id, else with this name, else whose id begins so."""
    return lookup("network", text, networks, lambda each: (each.id, each.spec.annotations.name))


def swarm_id(network: Json) -> str:
    """Return the id in the swarm of a network that the engine describes."""
    return str((network["IPAM"]["Options"] or {}).get("network") or network["Id"])


async def _find(call: Call) -> objects_pb2.Network | None:
    return find_network(await swarm_networks(call), call.name)


async def _ask_engine(call: Call, body: Json | None = None) -> web.Response:
    """Let the host's engine answer for its own networks."""
    if call.name and (call.engine.find() is None or call.query.get("scope") == "swarm"):
        raise not_found("network", call.name)
    return await call.ask_engine(body)


def _is_true(values: list[str]) -> bool:
    """Return the value of a filter that is true or false."""
    if len(values) != 1 or values[0].lower() not in {"1", "0", "true", "false"}:
        raise RefusedError(400, f"invalid value for 'dangling' filter: {values}")
    return values[0].lower() in {"1", "true"}


async def _used_networks(call: Call) -> set[str]:
    """Return the ids of networks that tasks or services use; on a worker, those with endpoints here."""
    if not (await call.daemon.info()).manager:
        found = await call.daemon.local("ListEndpoints", local_pb2.ListEndpointsRequest())
        return {each.network_id for each in found.local}
    tasks, services = await call.daemon.list("task"), await call.daemon.list("service")
    running = types_pb2.TASK_STATE_RUNNING
    attached = {
        each.network.id
        for task in tasks
        if task.desired_state <= running and task.status.state <= running
        for each in task.networks
    }
    specs = [each.spec for each in services]
    wanted = {each.target for spec in specs for each in (*spec.task.networks, *spec.networks)}
    return attached | wanted


def _matches(network: Json, filters: dict[str, list[str]]) -> bool:
    labels = network["Labels"] or {}
    return (
        _any(filters.get("driver"), lambda text: text == network["Driver"])
        and _any(filters.get("name"), lambda text: text in network["Name"])
        and _any(filters.get("id"), network["Id"].startswith)
        and _any(filters.get("scope"), lambda text: text == "swarm")
        and _any(filters.get("type"), lambda text: text == "custom")
        and all(
            key in labels and value in {"", labels[key]}
            for key, value in labels_of(filters.get("label", ())).items()
        )
    )


def _any(values: list[str] | None, matches: Any) -> bool:
    return not values or any(map(matches, values))
