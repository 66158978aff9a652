"""``/containers``: the engine creates and describes containers, but it knows the networks of the swarm under other ids.

Engines before version 25 connect a new container to one network only, but clients expect more if we report a later
version.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import quote, urlencode

from aiohttp import web

from swarm.docker.convert import Json, fields
from swarmctl.engineapi.errors import RefusedError
from swarmctl.engineapi.networks import (
    drop_swarm_id,
    find_network,
    names_by_id,
    shown_ids,
    swarm_networks,
)
from swarmctl.engineapi.request import Call
from swarmctl.engineapi.versions import translate_container
from swarmctl.spec_warnings import container_warnings

NETWORK_SECONDS: Final = 5.0
"""How long to wait for a new network. The agent of each host creates it in the engine, which takes a moment."""

SEVERAL_NETWORKS: Final = (1, 44)
"""The version of the API since when an engine connects a new container to several networks."""

_PAUSE: Final = 0.1
_MODES: Final = frozenset({"", "default", "bridge", "host", "none"})
_TASK_LABEL: Final = "com.docker.swarm.task.id"
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
_LIMIT: Final = re.compile(r"[1-9][0-9]{0,18}")


async def create(call: Call) -> web.Response:
    body = await call.body()
    warnings = translate_container(await call.gap(), body)
    for endpoint in _endpoints(body).values():
        drop_swarm_id(endpoint)
    names = {name for name in _networks(body) if name not in _MODES and ":" not in name}
    missing = [name for name in names if not await _is_known(call, name)]
    if missing:
        known = await names_by_id(call, missing)
        _rename_networks(body, known)
        await _wait_for_networks(call, [known.get(text, text) for text in missing])
    is_old = (await call.engine.facts()).newest < SEVERAL_NETWORKS
    others = _take_others(body) if is_old else {}
    answer = await call.ask_engine(body)
    if answer.status != 201:
        return answer
    created = json.loads(answer.body)  # type: ignore[arg-type]  # these are bytes
    for name, endpoint in others.items():
        request = {"Container": created["Id"], "EndpointConfig": endpoint}
        path = f"/networks/{quote(name, safe='')}/connect"
        status, kind, data = await call.engine.forward("POST", path, request)
        if status >= 400:
            await call.engine.forward("DELETE", f"/containers/{created['Id']}?force=1", None)
            return web.Response(status=status, body=data, headers={"Content-Type": kind})
        if fields(endpoint).get("macaddress"):
            reason = (await call.gap()).explain(f"the MAC address on {name}", SEVERAL_NETWORKS)
            warnings.append(f"{reason}; it has no effect")
    if isinstance(labels := fields(body).get("labels"), dict):
        texts = {key: str(value or "") for key, value in labels.items()}
        warnings += container_warnings(call.query.get("name") or created["Id"], texts)
    if warnings:
        created["Warnings"] = [*(created.get("Warnings") or ()), *warnings]
        answer.body = json.dumps(created).encode() + b"\n"
    return answer


async def describe(call: Call) -> web.Response:
    """Answer one or all containers, with the ids that their networks have in ``/networks``.

    Docker Compose creates a container anew if they differ.
    """
    answer = await (call.ask_engine() if call.name else _list(call))
    if answer.status != 200:
        return answer
    found = json.loads(answer.body)  # type: ignore[arg-type]  # these are bytes
    endpoints = [
        endpoint
        for container in (found if isinstance(found, list) else [found])
        for endpoint in ((container.get("NetworkSettings") or {}).get("Networks") or {}).values()
        if endpoint[
            "NetworkID"
        ]  # Podman leaves out the settings, and Docker the ids of unused networks
    ]
    shown = await shown_ids(call, (each["NetworkID"] for each in endpoints))
    for endpoint in endpoints:
        endpoint["NetworkID"] = shown.get(endpoint["NetworkID"], endpoint["NetworkID"])
    answer.body = json.dumps(found, separators=(",", ":")).encode() + b"\n"
    return answer


async def _list(call: Call) -> web.Response:
    """Pass a request on. The engine knows neither the swarm's ids of networks, nor which containers are tasks."""
    if not any(name in call.query.get("filters", "") for name in ('"network"', '"is-task"')):
        return await call.ask_engine()
    query, filters = dict(call.query), call.filters(None)
    if texts := filters.get("network"):
        names = await names_by_id(call, texts)
        filters["network"] = [names.get(text, text) for text in texts]
    wants_tasks = _take_is_task(filters)
    limit = None
    if wants_tasks is not None and _LIMIT.fullmatch(query.get("limit", "")):
        limit, query["all"] = int(query.pop("limit")), "1"  # a limit includes stopped containers
    answer = await call.ask_engine(query=urlencode({**query, "filters": json.dumps(filters)}))
    if wants_tasks is not None and answer.status == 200:
        found = json.loads(answer.body)  # type: ignore[arg-type]  # these are bytes
        kept = [each for each in found if (_TASK_LABEL in (each["Labels"] or ())) == wants_tasks]
        answer.body = json.dumps(kept[:limit]).encode()
    return answer


def _take_is_task(filters: dict[str, list[str]]) -> bool | None:
    """Remove the filter ``is-task``, and return its value."""
    values = {_BOOLEANS.get(text) for text in filters.pop("is-task", ())}
    if None in values or len(values) > 1:
        raise RefusedError(400, "invalid filter 'is-task': give either true or false")
    return next(iter(values), None)


def _take_others(body: Json) -> Json:
    """Remove from a request all endpoints except the first; return them by the name of their network."""
    endpoints = _endpoints(body)
    if not endpoints:
        return {}
    mode = next(_networks(body))
    first = mode if mode in endpoints else next(iter(endpoints))
    if mac := fields(endpoints[first]).get("macaddress"):
        body["MacAddress"] = mac  # where those engines look for it
    others = {name: endpoint for name, endpoint in endpoints.items() if name != first}
    for name in others:
        del endpoints[name]
    return others


def _networks(body: Json) -> Iterator[str]:
    """Yield the networks that a container is to be connected to."""
    yield str(fields(fields(body).get("hostconfig"), "HostConfig").get("networkmode") or "")
    yield from _endpoints(body)


def _endpoints(body: Json) -> Json:
    networking = fields(fields(body).get("networkingconfig"), "NetworkingConfig")
    endpoints = networking.get("endpointsconfig") or {}
    fields(endpoints, "EndpointsConfig")  # checks the type
    return endpoints


def _rename_networks(body: Json, names: dict[str, str]) -> None:
    """Replace ids by names, because the engine has other ids for these networks."""
    for part in body.values():
        for key, value in part.items() if isinstance(part, dict) else ():
            if key.lower() == "networkmode":
                part[key] = names.get(value, value)
            elif key.lower() == "endpointsconfig" and value:
                part[key] = {names.get(each, each): value[each] for each in value}


async def _is_known(call: Call, name: str) -> bool:
    status, _, _ = await call.engine.forward("GET", f"/networks/{quote(name, safe='')}", None)
    return status != 404


async def _wait_for_networks(call: Call, names: list[str]) -> None:
    """Wait until the engine knows networks, unless the swarm has no such network.

    Raises:
        RefusedError: only services may use a network.
    """
    if (await call.daemon.info()).manager:
        networks = await swarm_networks(call, names)
        for name in names:
            found = find_network(networks, name)
            if found is None:
                return  # the engine refuses to start it; after a 404 here, clients would pull the image
            if not found.spec.attachable:
                raise RefusedError(
                    403,
                    f"Could not attach to network {name}: rpc error: code = PermissionDenied desc ="
                    f" network {name} not manually attachable",
                )
    deadline = asyncio.get_running_loop().time() + NETWORK_SECONDS
    for name in names:
        while not await _is_known(call, name) and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110  # the engine has no event for it
            await asyncio.sleep(_PAUSE)
